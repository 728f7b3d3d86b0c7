"""Every broken inventory under `broken/` gives exactly the text next to it, as a user would see it.

Run it as a script to regenerate the expected texts, and review the diff before committing it.
"""

import os
from pathlib import Path

import pytest

from kbpg.common.errors import Exit, InventoryError
from kbpg.inventory.load import load

FOLDER = Path(__file__).with_name("broken")
BROKEN = sorted(path.stem for path in FOLDER.glob("*.yaml"))


def outcome(name: str) -> str:
    """Return the error text for `NAME.yaml`, which must be invalid and in the current directory."""
    with pytest.raises(InventoryError) as caught:
        load(f"{name}.yaml")
    assert caught.value.exit_code is Exit.INPUT
    return "\n".join(caught.value.lines()) + "\n"


@pytest.mark.parametrize("name", BROKEN)
def test_complete_output(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(FOLDER)
    assert outcome(name) == (FOLDER / f"{name}.expected").read_text(encoding="utf-8")


def test_every_expected_text_has_its_inventory() -> None:
    assert sorted(path.stem for path in FOLDER.glob("*.expected")) == BROKEN
    assert len(BROKEN) >= 10


if __name__ == "__main__":
    os.chdir(FOLDER)
    for broken in BROKEN:
        Path(f"{broken}.expected").write_text(outcome(broken), encoding="utf-8")
