"""Settings that need a restart, changed while twenty clients write through PgBouncer: they see no errors."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.lab.conftest import DB, Lab
from tests.lab.faults import psql
from tests.lab.load import Load

pytestmark = [pytest.mark.lab, pytest.mark.faults]


@pytest.fixture(scope="module")
def inventory(converged: Lab) -> Iterator[Path]:
    """A copy of the lab's inventory that kbpg may edit."""
    path = converged.directory / "config-load.yaml"
    path.write_bytes(converged.inventory.read_bytes())
    yield path
    path.unlink()


@pytest.mark.parametrize(
    "setting",
    [
        "shared_buffers=320MB",
        "max_connections=400",
        "max_connections=360",
        "shared_buffers=256MB",
    ],
)
def test_clients_wait_and_see_no_error(converged: Lab, inventory: Path, load: Load, setting: str) -> None:
    lab = converged
    lab.await_streaming(60)
    load.reset()
    ran = lab.kbpg("config", "set", setting, inventory=inventory)
    load.keep_writing_for(1)
    seen = load.stop()
    print(f"{setting}: {ran.seconds:.1f} s, {seen}")
    assert ran.code == 0, ran.output
    assert "the cluster matches the inventory: apply-all would change nothing" in ran.out
    name, _, value = setting.partition("=")
    assert {psql(lab, host, f"show {name}") for host in DB} == {value}
    assert not [host for host in DB if lab.rest(host).get("pending_restart")]
    assert not seen.errors, seen
    assert seen.lost == 0
