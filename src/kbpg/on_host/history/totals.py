"""Sum the selected periods on the host, so that a reply is small whatever its time range."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from dataclasses import replace

from kbpg.on_host.history.messages import Contents, PrimarySighting, Selection
from kbpg.on_host.history.minute import Counters
from kbpg.on_host.history.model import (
    Blocker,
    BlockerShare,
    Blocking,
    Breakdown,
    LoadPoint,
    Period,
    PeriodBreakdown,
    Statement,
    StatementPoint,
    StatementTotal,
    TimeRange,
    Usage,
    WaitShare,
    WaitTotal,
)
from kbpg.on_host.history.scrub import ELLIPSIS
from kbpg.on_host.history.shape import find_shape
from kbpg.on_host.history.variants import as_shape, group_variants

MAX_ROWS = 20_000
"""The totals in a reply; those with the most time are kept."""
TEXT_BUDGET = 16_000_000
"""Characters. In the second half, lists lose their repetitions."""
SHORT_TEXT = 200
"""Characters. Once a reply has used its budget, further texts are shortened to this."""
BREAKDOWN_WAITS = 12
BREAKDOWN_BLOCKERS = 3
BREAKDOWN_TEXT = 240
"""Rows per period, and characters per statement. They bound the size of the status page."""
BREAKDOWN_VARIANTS = 1000
"""Variants are searched among this many statements, those with the most time."""

_FILL_MATCHING = """
insert into matching select id from statement
 where (:queryid is null or queryid = :queryid or queryid in (select value from json_each(:variants)))
   and (:role is null or role = :role)
   and (:database is null or database = :database)
"""
_SELECTED = (
    "create temporary table selected as select * from period where id in (select value from json_each(?))"
)
# In this join order, SQLite groups the rows without sorting them all in memory
_STATEMENTS = """
select matching.id, sum(calls), sum(microseconds), sum(rows), sum(blocks_hit), sum(blocks_read), sum(temporary_bytes)
  from matching cross join usage on statement = matching.id and period in (select id from selected where node = ?)
 group by matching.id order by sum(microseconds) desc limit ?
"""
_PERIOD_USAGE = """
select sum(calls), sum(microseconds), sum(rows), sum(blocks_hit), sum(blocks_read), sum(temporary_bytes)
  from usage where period = ? and statement in matching group by period
"""
# The plus makes SQLite scan the few waits of a period, instead of searching them for every statement
_PERIOD_LOAD = (
    "select wait_type, sum(seconds) from wait where period = ? and +statement in matching group by 1"
)
_WAITS = """
select node, statement, wait_type, wait_event, sum(seconds)
  from selected cross join wait on period = selected.id where +statement in matching
 group by 1, 2, 3, 4 order by sum(seconds) desc limit ?
"""
_BLOCKING = """
select node, statement, blocker_statement, pid, application, state, min(since), max(until), sum(seconds)
  from selected cross join lock_wait on period = selected.id where +statement in matching
 group by 1, 2, 3, 4, 5, 6 order by sum(seconds) desc limit ?
"""
_MOST_WAITING = """
select id, role, database, queryid, text from statement join (
    select statement as id, sum(seconds) as seconds from selected cross join wait on period = selected.id
     group by 1 order by 2 desc limit ?
) using (id) order by seconds desc
"""
_PERIOD_WAITS = """
select coalesce(shown_as, statement), wait_type, wait_event, sum(seconds)
  from wait left join variant on variant.id = statement where period = ? and +statement in matching
 group by 1, 2, 3 order by sum(seconds) desc limit ?
"""
_PERIOD_BLOCKERS = """
select blocker_statement, pid, application, state, sum(seconds)
  from lock_wait where period = ? and +statement in matching
 group by 1, 2, 3, 4 order by sum(seconds) desc limit ?
"""


def list_contents(connection: sqlite3.Connection) -> Contents:
    periods = connection.execute("select id, node, start, length, recorded_seconds from period")
    sightings = connection.execute("select at, node from primary_sighting")
    return Contents(
        [Period(*row) for row in periods],
        [PrimarySighting(*row) for row in sightings],
        _evictions(connection),
    )


def _evictions(connection: sqlite3.Connection) -> dict[str, int]:
    """An older file lacks the table until the collector has reached a node."""
    if not connection.execute("pragma table_info(eviction)").fetchall():
        return {}
    return dict(connection.execute("select cast(period as text), count from eviction"))


class Totals:
    def __init__(self, connection: sqlite3.Connection, selection: Selection) -> None:
        self._connection = connection
        self._text_budget = TEXT_BUDGET
        connection.execute("create temporary table matching (id integer primary key)")
        only = selection.statements
        connection.execute(_FILL_MATCHING, vars(only) | {"variants": json.dumps(only.variants)})
        connection.execute(_SELECTED, [json.dumps(selection.period_ids)])
        rows = connection.execute("select id, node, start, length, recorded_seconds from selected")
        self._periods = [Period(*row) for row in rows]

    def statements(self) -> list[StatementTotal]:
        return [
            StatementTotal(node, self._statement(statement), _usage(counters))
            for node in sorted({period.node for period in self._periods})
            for statement, *counters in self._connection.execute(_STATEMENTS, [node, MAX_ROWS])
        ]

    def series(self) -> list[StatementPoint]:
        points = []
        for period in self._periods:
            counters = self._connection.execute(_PERIOD_USAGE, [period.id]).fetchone()
            usage = _usage(counters) if counters else Usage()
            points.append(StatementPoint(period.node, period.range, period.recorded_seconds, usage))
        return points

    def load(self) -> list[LoadPoint]:
        points = []
        for period in self._periods:
            seconds = dict(self._connection.execute(_PERIOD_LOAD, [period.id]))
            points.append(LoadPoint(period.node, period.range, period.recorded_seconds, seconds))
        return points

    def waits(self) -> list[WaitTotal]:
        return [
            WaitTotal(node, self._statement(statement), wait_type, wait_event, seconds)
            for node, statement, wait_type, wait_event, seconds in self._connection.execute(
                _WAITS, [MAX_ROWS]
            )
        ]

    def blocking(self) -> list[Blocking]:
        totals = []
        for row in self._connection.execute(_BLOCKING, [MAX_ROWS]):
            node, waiting, blocker_statement, pid, application, state, since, until, seconds = row
            blocker = Blocker(pid, application, state, self._statement(blocker_statement))
            totals.append(Blocking(node, blocker, self._statement(waiting), TimeRange(since, until), seconds))
        return totals

    def breakdown(self) -> Breakdown:
        grouped = self._group_waiting_statements()
        positions: dict[int, int] = {}

        def position_of(statement_id: int) -> int:
            return positions.setdefault(statement_id, len(positions))

        periods = []
        for period, load in zip(self._periods, self.load(), strict=True):
            rows = self._connection.execute(_PERIOD_WAITS, [period.id, BREAKDOWN_WAITS])
            waits = [WaitShare(position_of(statement), *rest) for statement, *rest in rows]
            rows = self._connection.execute(_PERIOD_BLOCKERS, [period.id, BREAKDOWN_BLOCKERS])
            blockers = [BlockerShare(position_of(statement), *rest) for statement, *rest in rows]
            periods.append(PeriodBreakdown(load, waits, blockers))
        statements = [
            grouped.get(statement_id) or self._statement(statement_id) for statement_id in positions
        ]
        shape_ids = [as_shape(statement).queryid for statement in statements]
        return Breakdown([_shortened(statement) for statement in statements], periods, shape_ids)

    def _group_waiting_statements(self) -> dict[int, Statement]:
        """Fill the table `variant`, and return the statement for each `shown_as`."""
        rows = self._connection.execute(_MOST_WAITING, [BREAKDOWN_VARIANTS])
        statements = {statement_id: Statement(*columns) for statement_id, *columns in rows}
        groups = group_variants(statements.values())
        self._connection.execute("create temporary table variant (id integer primary key, shown_as integer)")
        first_ids: dict[Statement, int] = {}
        for statement_id, statement in statements.items():
            shown_as = first_ids.setdefault(groups[statement.key].statement, statement_id)
            self._connection.execute("insert into variant values (?, ?)", [statement_id, shown_as])
        return {statement_id: statement for statement, statement_id in first_ids.items()}

    def _statement(self, statement_id: int) -> Statement:
        query = "select role, database, queryid, text from statement where id = ?"
        role, database, queryid, text = self._connection.execute(query, [statement_id]).fetchone()
        if text and len(text) > SHORT_TEXT:
            if 0 < self._text_budget < TEXT_BUDGET / 2 and (shape := find_shape(text)):
                text = shape.text
            self._text_budget -= len(text)
            if self._text_budget < 0:
                text = text[:SHORT_TEXT] + ELLIPSIS
        return Statement(role, database, queryid, text)


def _shortened(statement: Statement) -> Statement:
    """Keep the end too: generated statements begin with long lists of columns."""
    text = " ".join((statement.text or "").split())
    if len(text) > BREAKDOWN_TEXT:
        half = BREAKDOWN_TEXT // 2
        text = f"{text[:half]} {ELLIPSIS} {text[-half:]}"
    return replace(statement, text=text or None)


def _usage(values: Sequence[int]) -> Usage:
    counters = Counters(*values)
    return Usage(
        calls=counters.calls,
        total_seconds=counters.microseconds / 1_000_000,
        rows=counters.rows,
        blocks_hit=counters.blocks_hit,
        blocks_read=counters.blocks_read,
        temporary_bytes=counters.temporary_bytes,
    )
