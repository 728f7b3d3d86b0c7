"""Rename all db hosts in the inventory, and rename them back, while twenty clients write."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.lab.conftest import DB, Lab
from tests.lab.load import Load

pytestmark = [pytest.mark.lab, pytest.mark.faults]

NAMES = dict(zip(DB, ("pg-blue", "pg-green", "pg-red"), strict=True))


def rename(settings: dict[str, Any]) -> None:
    for host in settings["db"]:
        host["name"] = NAMES[host["name"]]


@pytest.fixture
def renamed(converged: Lab) -> Iterator[Path]:
    path = converged.edited(converged.directory / "renamed.yaml", rename)
    yield path
    path.unlink()


def members(lab: Lab) -> set[str]:
    """The names that the primary reports for itself and its streaming replicas."""
    status = lab.rest(lab.leader())
    return {status["patroni"]["name"], *(each["application_name"] for each in status["replication"])}


@pytest.mark.timeout(600)
def test_renaming_all_db_hosts_causes_no_client_errors(converged: Lab, renamed: Path, load: Load) -> None:
    lab = converged
    for inventory, names in ((renamed, set(NAMES.values())), (lab.inventory, set(DB))):
        planned = lab.kbpg("plan", "--json", inventory=inventory)
        assert planned.code == 3, planned.output
        assert "switchover" in {each["impact"] for each in json.loads(planned.out)["changes"]}
        assert lab.kbpg("step", "00", inventory=inventory).code == 0
        part = lab.kbpg("step", "03", inventory=inventory)
        assert "a single step would apply only part of the rename" in part.err, part.output
        load.reset()
        applied = lab.kbpg("apply-all", inventory=inventory)
        load.keep_writing_for(1)
        seen = load.seen()
        print(f"{applied.seconds:.1f} s, {seen}")
        assert applied.code == 0, applied.output
        assert not seen.errors, seen
        assert members(lab) == names
        assert lab.kbpg("plan", inventory=inventory).code == 0
    assert load.stop().lost == 0
