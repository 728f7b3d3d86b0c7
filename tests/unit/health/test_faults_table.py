"""tests/lab/faults.md matches what the lab tests recorded, and they recorded every fault."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from tests.lab import faults_table
from tests.lab.test_findings import FAULTS

from kbpg.health import diagnose

LAB = Path(faults_table.__file__).parent
DOCUMENT = LAB / "faults.md"


def test_the_document_is_current() -> None:
    wanted = faults_table.markdown()
    assert DOCUMENT.read_text() == wanted, "python -m tests.lab.faults_table > tests/lab/faults.md"


def test_every_fault_was_recorded() -> None:
    known = json.loads(faults_table.RECORD.read_text())
    assert {how: each["id"] for how, each in known.items()} == {f.how: f.id for f in FAULTS}


def test_every_finding_is_in_the_table_or_named_above_it() -> None:
    rows = {each["id"] for each in json.loads(faults_table.RECORD.read_text()).values()}
    named = [*rows, *faults_table.ELSEWHERE, *faults_table.UNITS]
    assert sorted(named) == sorted(check.id for check in diagnose.ALL_CHECKS)


@pytest.mark.parametrize("id_", faults_table.ELSEWHERE)
def test_lab_test_listed_for_a_finding_checks_for_it(id_: str) -> None:
    shown = {"pause-unfinished": "the guard let the clients of pgbouncer resume"}
    text = (LAB / faults_table.ELSEWHERE[id_]).read_text()
    assert shown.get(id_, f'"{id_}"') in text or f": {id_}" in text


def test_record_contains_no_local_paths() -> None:
    text = faults_table.RECORD.read_text()
    assert "/home/" not in text
    assert "inventory.yaml" not in text
