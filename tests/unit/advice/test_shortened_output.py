"""Advice shortens long statements and repeated notes."""

# ruff: noqa: S608

from kbpg.capabilities.advice.health.model import Note
from kbpg.capabilities.advice.output import format_notes
from kbpg.capabilities.advice.services.workload import ELLIPSIS, Statement


def test_a_long_statement_loses_its_columns_and_keeps_its_condition():
    columns = ", ".join(["extract(year from created)"] * 20)
    statement = Statement("app", "owner", 1, f"SELECT {columns}\nFROM orders WHERE id = $1", 1, 1.0, 1, 1)
    assert statement.excerpt == f"SELECT {ELLIPSIS} FROM orders WHERE id = $1"


def test_a_note_that_databases_share_is_printed_once():
    notes = [
        *(Note(name, "not analyzed") for name in "abcd"),
        *(Note(name, "not planned", "select 1") for name in "ab"),
        Note(None, "db-2 is down"),
    ]
    assert [line.text.strip() for line in format_notes(notes)] == [
        "4 databases: not analyzed",
        "a, b: not planned",
        "such as: select 1",
        "db-2 is down",
    ]
