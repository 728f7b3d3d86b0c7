"""apply-all rolls back a change that passes inventory validation but breaks writes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.lab.conftest import Lab
from tests.lab.faults import psql

pytestmark = [pytest.mark.lab, pytest.mark.faults]


def misspell(settings: dict[str, Any]) -> None:
    """Preload a library that the image lacks. New sessions fail, while Patroni's existing one keeps working."""
    settings["postgresql"]["parameters"] = {"session_preload_libraries": "auto_explian"}


@pytest.fixture
def misspelt(converged: Lab) -> Iterator[Path]:
    path = converged.edited(converged.directory / "misspelt.yaml", misspell)
    yield path
    path.unlink()


def written(lab: Lab) -> Any:
    return lab.one("haproxy-01", 5432, "select pg_current_xact_id() is not null")


@pytest.mark.timeout(300)
def test_change_that_breaks_writes_is_rolled_back(converged: Lab, misspelt: Path) -> None:
    lab, started = converged, converged.started()
    assert lab.kbpg("plan", inventory=misspelt).code == 3
    ran = lab.kbpg("apply-all", "--json", inventory=misspelt)
    print(f"{ran.seconds:.1f} s\n{ran.output}")
    assert ran.code == 1
    (failed,) = (each for each in json.loads(ran.out)["outcomes"] if each["status"] == "failed")
    assert failed["resource"] == "writes"
    assert written(lab)
    assert psql(lab, lab.leader(), "show session_preload_libraries") == ""
    assert lab.started() == started
    assert lab.kbpg("plan").code == 0
