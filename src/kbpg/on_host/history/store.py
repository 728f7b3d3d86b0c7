"""Write minutes to a host's history file, within its size limit."""

from __future__ import annotations

import shutil
import sqlite3
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from kbpg.common.units import MB, MINUTE
from kbpg.on_host.history import database, retention
from kbpg.on_host.history.minute import Minute
from kbpg.on_host.history.model import OTHER_QUERYID, PERIOD_LENGTHS, Statement
from kbpg.on_host.protocol import AgentError

WAL_ALLOWANCE = 16 * MB
"""The part of `max_size` that is left for SQLite's WAL."""
HEADROOM = 6 * MB
"""Kept free within the limit, for the next minute."""
MIN_FREE_FRACTION = 0.05
MAX_MIN_FREE = 2048 * MB
"""The history leaves the smaller of these two free on its disk."""
SIZE_ON_FULL_DISK = 16 * MB
"""What it keeps even then, because it may show what filled the disk."""
MANY_STATEMENTS = 20_000
NEW_STATEMENTS_PER_MINUTE = 5
"""With `MANY_STATEMENTS`, only the most expensive new ones are stored singly. Temporary tables, for example, produce
new queryids without end, which would displace everything else."""
LOCK_WAITS_PER_MINUTE = 20

_ADD_PERIOD = """
insert into period (node, start, length, recorded_seconds) values (?, ?, ?, ?)
on conflict do update set recorded_seconds = recorded_seconds + excluded.recorded_seconds
returning id
"""
_ADD_USAGE = """
insert into usage values (?, ?, ?, ?, ?, ?, ?, ?)
on conflict do update set
    calls = calls + excluded.calls,
    microseconds = microseconds + excluded.microseconds,
    rows = rows + excluded.rows,
    blocks_hit = blocks_hit + excluded.blocks_hit,
    blocks_read = blocks_read + excluded.blocks_read,
    temporary_bytes = temporary_bytes + excluded.temporary_bytes
"""
_ADD_WAIT = (
    "insert into wait values (?, ?, ?, ?, ?) on conflict do update set seconds = seconds + excluded.seconds"
)
_ADD_LOCK_WAIT = """
insert into lock_wait values (?, ?, ?, ?, ?, ?, ?, ?, ?)
on conflict do update set until = max(until, excluded.until), seconds = seconds + excluded.seconds
"""
_ADD_EVICTIONS = "insert into eviction values (?, ?) on conflict do update set count = count + excluded.count"
_FIND_CALLS = """
select 1 from period join usage on usage.period = period.id join statement on statement.id = usage.statement
 where (length, start, node, role) = (?, ?, ?, ?) limit 1
"""
_FIND_STATEMENT = "select id, has_final_text from statement where (identity, role, database) = (?, ?, ?)"
_ADD_STATEMENT = """
insert into statement (identity, role, database, queryid, text, has_final_text) values (?, ?, ?, ?, ?, ?)
returning id, has_final_text
"""
_SET_MISSING_TEXT = "update statement set text = ? where id = ? and text is null"
_SET_TEXT = (
    "update statement set text = ?, has_final_text = true where (identity, role, database) = (?, ?, ?)"
)


@dataclass(frozen=True, slots=True)
class _StatementRow:
    id: int
    has_final_text: bool


class Store:
    """It is shared by the recorders' threads. Methods raise `AgentError`."""

    def __init__(self, path: Path, keep: int, max_size: int) -> None:
        self._path = path
        self._keep = keep
        self._max_file_size = max_size - WAL_ALLOWANCE
        self._lock = threading.Lock()
        self._connection: sqlite3.Connection | None = None

    def make_space(self) -> None:
        """Create the file if necessary, and apply the limits. Raises `AgentError` if the disk is nearly full."""
        with self._connected() as connection:
            retention.expire(connection, self._keep)
            fits_disk = max(SIZE_ON_FULL_DISK, retention.database_size(connection) + self._spare_disk_space())
            retention.shrink(connection, min(self._max_file_size, fits_disk) - HEADROOM)
            (page_size,) = connection.execute("pragma page_size").fetchone()
            connection.execute(f"pragma max_page_count = {self._max_file_size // page_size}").fetchall()
            connection.execute("pragma wal_checkpoint").fetchall()  # returns the space to the file system
            if self._spare_disk_space() < 0:
                raise AgentError("the disk is nearly full")

    def add(self, minute: Minute) -> list[Statement]:
        """Add a minute to every period that contains it. Return its statements that need `set_texts`."""
        self.make_space()
        with self._connected() as connection, connection:
            rows = _find_or_add_statements(connection, _by_descending_cost(minute))
            sampled_texts = [(statement.text, row.id) for statement, row in rows.items() if statement.text]
            connection.executemany(_SET_MISSING_TEXT, sampled_texts)
            _add_to_periods(connection, minute, {statement: row.id for statement, row in rows.items()})
            if minute.became_primary_at is not None:
                sighting = [minute.became_primary_at, minute.node]
                connection.execute("insert into primary_sighting values (?, ?)", sighting)
        return [
            statement
            for statement in minute.usage
            if not statement.text and not rows[statement].has_final_text
        ]

    def set_texts(self, statements: Iterable[Statement]) -> None:
        self.make_space()
        with self._connected() as connection, connection:
            connection.executemany(
                _SET_TEXT, [(statement.text, *_identity(statement)) for statement in statements]
            )

    def has_calls(self, minute: Minute, role: str) -> bool:
        """Open the file as `kbpg queries` does, and look for the role's statements in that minute."""
        with database.open_for_reading(self._path) as connection:
            return bool(connection.execute(_FIND_CALLS, [MINUTE, minute.start, minute.node, role]).fetchall())

    def close(self) -> None:
        if self._connection:
            self._connection.close()
        self._connection = None

    @contextmanager
    def _connected(self) -> Iterator[sqlite3.Connection]:
        """The connection stays open, so that readers need not create SQLite's other files on a full disk."""
        with self._lock, database.handling_errors(self._path):
            if not self._path.exists():
                self.close()
            self._connection = self._connection or database.open_for_writing(self._path)
            yield self._connection

    def _spare_disk_space(self) -> int:
        disk = shutil.disk_usage(self._path.parent)
        return disk.free - min(int(disk.total * MIN_FREE_FRACTION), MAX_MIN_FREE)


def _by_descending_cost(minute: Minute) -> list[Statement]:
    microseconds = Counter({statement: counters.microseconds for statement, counters in minute.usage.items()})
    for wait, seconds in minute.waits.items():
        microseconds[wait.statement] += seconds * 1_000_000
    for lock_wait, seconds in minute.lock_waits.most_common(LOCK_WAITS_PER_MINUTE):
        microseconds[lock_wait.blocker.statement] += seconds * 1_000_000
    return [statement for statement, _ in microseconds.most_common()]


def _find_or_add_statements(
    connection: sqlite3.Connection, statements: Iterable[Statement]
) -> dict[Statement, _StatementRow]:
    (count,) = connection.execute("select count(*) from statement").fetchone()
    allowance = max(MANY_STATEMENTS - count, NEW_STATEMENTS_PER_MINUTE)
    rows = {}
    for statement in statements:
        if row := _find_statement(connection, statement):
            rows[statement] = row
        elif allowance:
            allowance -= 1
            rows[statement] = _add_statement(connection, statement)
        else:
            other = replace(statement, queryid=OTHER_QUERYID, text="(other statements)")
            rows[statement] = _find_statement(connection, other) or _add_statement(connection, other)
    return rows


def _identity(statement: Statement) -> list[str | int]:
    identity = (statement.text or "") if statement.queryid is None else statement.queryid
    return [identity, statement.role, statement.database]


def _find_statement(connection: sqlite3.Connection, statement: Statement) -> _StatementRow | None:
    row = connection.execute(_FIND_STATEMENT, _identity(statement)).fetchone()
    return _StatementRow(*row) if row else None


def _add_statement(connection: sqlite3.Connection, statement: Statement) -> _StatementRow:
    has_final_text = statement.queryid == OTHER_QUERYID
    values = [*_identity(statement), statement.queryid, statement.text, has_final_text]
    return _StatementRow(*connection.execute(_ADD_STATEMENT, values).fetchone())


def _add_to_periods(connection: sqlite3.Connection, minute: Minute, ids: Mapping[Statement, int]) -> None:
    # Rows that are inserted in key order fill their pages
    usage = sorted((ids[statement], *counters) for statement, counters in minute.usage.items())
    waits = sorted(
        (ids[wait.statement], wait.wait_type, wait.wait_event, seconds)
        for wait, seconds in minute.waits.items()
    )
    lock_waits = []
    for lock_wait, seconds in minute.lock_waits.most_common(LOCK_WAITS_PER_MINUTE):
        blocker = lock_wait.blocker
        session = (ids[blocker.statement], blocker.pid, blocker.application, blocker.state)
        lock_waits.append((ids[lock_wait.waiting], *session, minute.start, minute.end, seconds))
    for length in PERIOD_LENGTHS:
        start = minute.start - minute.start % length
        (period,) = connection.execute(
            _ADD_PERIOD, [minute.node, start, length, minute.recorded_seconds]
        ).fetchone()
        connection.executemany(_ADD_USAGE, ((period, *row) for row in usage))
        connection.executemany(_ADD_WAIT, ((period, *row) for row in waits))
        connection.executemany(_ADD_LOCK_WAIT, ((period, *row) for row in lock_waits))
        if minute.evictions:
            connection.execute(_ADD_EVICTIONS, [period, minute.evictions])
