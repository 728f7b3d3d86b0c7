"""Compare the rows of tables on both servers, while clients keep writing. Only sums leave the servers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial

import psycopg

from kbpg.agent.protocol import AgentError, report_progress
from kbpg.migration.agent.catalog import Table
from kbpg.migration.agent.replication import LOCK_TIMEOUT_MS, Link, lock_attempts
from kbpg.migration.agent.server import SqlConnection, on_each

SMALL_TABLE = 4 << 20
"""Bytes up to which a table is first compared without a lock, which suffices unless it changes meanwhile."""
TABLES_PER_QUERY = 50
BLOCKS_PER_QUERY = 32768
TID_RANGE_SCANS_SINCE = 14
APPLY_TIMEOUT = 0.2
"""Seconds for the target to catch up while a table's writers wait."""
REPORT_INTERVAL = 10.0
LARGE_OBJECTS = Table(
    "pg_largeobject_metadata",
    0,
    """oid, (with recursive parts (n, data) as (
      select 1::bigint, lo_get(oid, 0, 1 << 20)
      union all select n + 1, lo_get(oid, n << 20, 1 << 20) from parts where length(data) = 1 << 20
    ) select md5(string_agg(md5(data), '' order by n)) from parts)""",
)


class Meter:
    """Reports how much of the tables has been compared."""

    def __init__(self, tables: Sequence[Table]) -> None:
        self._total, self._done = sum(each.size for each in tables) or 1, 0.0
        self._percent, self._reported = 0, time.monotonic()

    def add(self, size: float) -> None:
        self._done += size
        percent = int(100 * self._done / self._total)
        if percent > self._percent and time.monotonic() >= self._reported + REPORT_INTERVAL:
            self._percent, self._reported = percent, time.monotonic()
            report_progress(f"compared {percent}% of {self._total >> 20:,} MB")


def row_hash(sessions: Sequence[SqlConnection], table: Table) -> str:
    """Return SQL for a 64-bit hash of a row, which is the same in each of the sessions."""
    text = f"row({table.columns})::text"
    if len({each.connection.info.parameter_status("server_encoding") for each in sessions}) > 1:
        text = f"encode(convert_to({text}, 'UTF8'), 'hex')"
    return f'hashtextextended({text} collate "C", 0)'


def unequal(sessions: Sequence[SqlConnection], tables: Sequence[Table]) -> list[Table]:
    """Return the tables that differ now, which they also do while a change is on its way."""
    query = " union all ".join(
        f"select {number}, count(*), sum({row_hash(sessions, each)}) from only {each.name}"
        for number, each in enumerate(tables)
    )
    ours, theirs = map(sorted, on_each(sessions, SqlConnection.rows, query))
    return [table for table, one, other in zip(tables, ours, theirs, strict=True) if one != other]


def _checksum(session: SqlConnection, table: Table, hashed: str, meter: Meter) -> tuple[int, int]:
    """Return the number of rows and the sum of their hashes. The table is read in parts, to report progress."""
    blocks = session.value("select pg_relation_size({}) / current_setting('block_size')::int", table.name)
    parts = ["true"]
    if blocks > BLOCKS_PER_QUERY and session.major >= TID_RANGE_SCANS_SINCE:
        starts = range(0, blocks, BLOCKS_PER_QUERY)
        parts = [f"ctid >= '({each},0)' and ctid < '({each + BLOCKS_PER_QUERY},0)'" for each in starts]
        session.run("set local enable_seqscan = off")
    rows = total = 0
    for part in parts:
        ((count, hashes),) = session.rows(
            f"select count(*), sum({hashed}) from only {table.name} where {part}"
        )
        rows, total = rows + count, total + int(hashes or 0)
        meter.add(table.size / len(parts) / 2)
    return rows, total


@contextmanager
def _at_common_lsn(
    link: Link, locker: SqlConnection, sessions: Sequence[SqlConnection], table: Table
) -> Iterator[None]:
    """Give each session a snapshot with the same commits to `table`, by blocking its writers briefly."""
    lock = f"lock table only {table.name} in"
    begin, briefly = "begin isolation level repeatable read", f"set local lock_timeout = {LOCK_TIMEOUT_MS}"
    for _ in lock_attempts():
        with suppress(psycopg.errors.LockNotAvailable), locker.connection.transaction():
            locker.run(f"{lock} share update exclusive mode")  # cancels autovacuum
            link.catch_up()
            # TRUNCATE would empty the snapshot too
            sessions[0].run(f"{begin}; {briefly}; {lock} access share mode")
            locker.run(f"{briefly}; {lock} share mode")
            if link.catch_up(APPLY_TIMEOUT):
                sessions[0].run("set local lock_timeout = 0; select")
                sessions[1].run(f"{begin}; select")
                break
        sessions[0].run("rollback")
    else:
        raise AgentError(
            f"could not compare table {table.name}: it is in a long transaction, or the target cannot keep up",
            hint="try again when there are fewer writes",
        )
    yield
    for session in sessions:
        session.run("commit")


def differences(
    sessions: Sequence[SqlConnection],
    tables: Sequence[Table],
    meter: Meter,
    snapshots: Callable[[Table], AbstractContextManager[object]],
) -> Iterator[str]:
    """Describe each table that differs between the source's session and the target's, inside `snapshots`."""
    small = [each for each in tables if each.size <= SMALL_TABLE]
    unsure = [each for each in tables if each.size > SMALL_TABLE]
    for start in range(0, len(small), TABLES_PER_QUERY):
        batch = small[start : start + TABLES_PER_QUERY]
        unsure += (changing := unequal(sessions, batch))
        meter.add(sum(each.size for each in batch if each not in changing))
    for table in unsure:
        with snapshots(table):
            ours, theirs = on_each(sessions, _checksum, table, row_hash(sessions, table), meter)
        if ours != theirs:
            yield (
                f"table {table.name} in database {sessions[0].database}: {ours[0]} rows on the source, "
                f"{theirs[0]} on the target{', with different values' if ours[0] == theirs[0] else ''}"
            )


def live_differences(link: Link, database: str, tables: Sequence[Table], meter: Meter) -> Iterator[str]:
    # Sessions of their own, because `catch_up` uses the shared ones
    locker = link.source.open(database)
    sessions = link.source.open(database), link.target.open(link.databases[database])
    with locker.connection, sessions[0].connection, sessions[1].connection:
        yield from differences(sessions, tables, meter, partial(_at_common_lsn, link, locker, sessions))
