"""Infer the lookups that foreign keys add to deletes and updates.

pg_stat_statements counts their time and pages as those of the statement that causes them. Only a check that is
deferred to the commit has an entry of its own.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

import psycopg

from kbpg.capabilities.advice.health.model import Database
from kbpg.capabilities.advice.health.skipped import SkippedStatements
from kbpg.capabilities.advice.services.foreign_keys import Change, ForeignKey, ForeignKeys
from kbpg.capabilities.advice.services.plans import PlannedStatement, table_scans, walk
from kbpg.capabilities.advice.services.tables import Tables
from kbpg.capabilities.advice.services.workload import Statement

MIN_SHARE_READ = 0.25
"""Of the referencing table, for each updated row. Assigning a key its old value causes no lookup."""

_MERGE_DELETES = re.compile(r"\bthen\s+delete\b", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class KeyLookup(Statement):
    """It has a call for each row that its causes changed, and all their pages. `cause` is the most time-consuming."""

    foreign_key: str
    cause: Statement


def infer_key_lookups(database: Database, tables: Tables, skipped: SkippedStatements) -> list[Statement]:
    """Return a `KeyLookup` for each foreign key that the workload triggers. Raises `psycopg.Error`."""
    foreign_keys = ForeignKeys(database.primary)
    lookups: dict[ForeignKey, Statement] = {}
    for planned in database.workload:
        if not planned.statement.rows:
            continue
        try:
            for key in dict.fromkeys(_triggered_keys(planned, foreign_keys, tables)):
                lookup = _lookup(key, planned.statement)
                lookups[key] = lookups[key].plus(lookup) if key in lookups else lookup
        except psycopg.Error as error:
            skipped.add_error(planned.statement, error)
    return list(lookups.values())


def _triggered_keys(
    planned: PlannedStatement, foreign_keys: ForeignKeys, tables: Tables
) -> Iterator[ForeignKey]:
    text = planned.statement.text
    for node in walk(planned.plan):
        if node["Node Type"] != "ModifyTable" or not (table := tables.scanned_by(node)):
            continue
        if node["Operation"] == "Delete" or _MERGE_DELETES.search(text):
            yield from foreign_keys.triggered_by(Change(table.name))
        assigned = frozenset(
            each for each in foreign_keys.referenced_columns(table.name) if _assigns(text, each)
        )
        for key in foreign_keys.triggered_by(Change(table.name, assigned)):
            if _unexplained_pages_per_row(planned, tables) >= MIN_SHARE_READ * key.child_pages:
                yield key


def _assigns(text: str, column: str) -> bool:
    """Look for `SET column =` and `SET (…, column) =`, because a plan does not name the columns that it updates."""
    name = '"?' + re.escape(column.replace('"', '""')) + '"?'
    in_list = rf"\((?:[^()]*,)?\s*{name}\s*(?:,[^()]*)?\)"
    return bool(re.search(rf"(?:\bset\b|,)\s*(?:{name}|{in_list})\s*=", text, re.IGNORECASE))


def _unexplained_pages_per_row(planned: PlannedStatement, tables: Tables) -> float:
    scanned = {
        tables.scanned_by(node) for node in table_scans(planned.plan) if node["Node Type"] == "Seq Scan"
    }
    own_pages = sum(table.pages for table in scanned if table)
    return (planned.statement.pages_per_call - own_pages) / planned.statement.rows_per_call


def _lookup(key: ForeignKey, cause: Statement) -> KeyLookup:
    return KeyLookup(
        database=cause.database,
        role=key.child_owner,
        queryid=cause.queryid,
        text=key.lookup,
        calls=cause.rows,
        seconds=cause.seconds,
        rows=0,
        pages=cause.pages,
        foreign_key=key.name,
        cause=cause,
    )
