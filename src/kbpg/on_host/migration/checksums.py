"""Compare the rows of tables on both servers. Only sums leave the servers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kbpg.on_host.migration import owners
from kbpg.on_host.migration.catalog import Table
from kbpg.on_host.migration.comparison_progress import RemainingBytes
from kbpg.on_host.migration.server import SqlConnection, on_each

SMALL_TABLE = 4 << 20
"""Bytes up to which tables are first compared many at a time."""
TABLES_PER_QUERY = 50
BLOCKS_PER_QUERY = 32768
TID_RANGE_SCANS_SINCE = 14
SUMS = "number bigint, count bigint, hashes numeric"
"""The columns of a query that sums up the hashes of groups of rows."""
LARGE_OBJECTS = Table(
    "pg_largeobject_metadata",
    0,
    """oid, (with recursive parts (n, data) as (
      select 1::bigint, lo_get(oid, 0, 1 << 20)
      union all select n + 1, lo_get(oid, n << 20, 1 << 20) from parts where length(data) = 1 << 20
    ) select md5(string_agg(md5(data), '' order by n)) from parts)""",
)


def row_hash(sessions: Sequence[SqlConnection], table: Table) -> str:
    """Return SQL for a 64-bit hash of a row, which is the same in each of the sessions."""
    text = f"row({table.columns})::text"
    if len({each.connection.info.parameter_status("server_encoding") for each in sessions}) > 1:
        text = f"encode(convert_to({text}, 'UTF8'), 'hex')"
    return f'hashtextextended({text} collate "C", 0)'


def _sum_tables(session: SqlConnection, queries: Mapping[str, str]) -> list[Any]:
    rows = []
    for names in owners.by_owner(session, list(queries)).values():
        rows += owners.read(session, names, " union all ".join(queries[name] for name in names), SUMS)
    return sorted(rows)


def unequal(sessions: Sequence[SqlConnection], tables: Sequence[Table]) -> list[Table]:
    """Return the tables that differ now, which they also do while a change is on its way."""
    queries = {
        each.name: f"select {number}, count(*), sum({row_hash(sessions, each)}) from only {each.name}"
        for number, each in enumerate(tables)
    }
    ours, theirs = on_each(sessions, _sum_tables, queries)
    return [table for table, one, other in zip(tables, ours, theirs, strict=True) if one != other]


def _checksum(
    session: SqlConnection, table: Table, hashed: str, remaining: RemainingBytes
) -> tuple[int, int]:
    """Return the number of rows and the sum of their hashes. The table is read in parts, to report progress."""
    blocks = session.value("select pg_relation_size({}) / current_setting('block_size')::int", table.name)
    parts = ["true"]
    if blocks > BLOCKS_PER_QUERY and session.major >= TID_RANGE_SCANS_SINCE:
        starts = range(0, blocks, BLOCKS_PER_QUERY)
        parts = [f"ctid >= '({each},0)' and ctid < '({each + BLOCKS_PER_QUERY},0)'" for each in starts]
        session.run("set local enable_seqscan = off")
    rows = total = 0
    for part in parts:
        query = f"select count(*), sum({hashed}) from only {table.name} where {part}"
        ((count, hashes),) = owners.read(session, [table.name], query, "count bigint, hashes numeric")
        rows, total = rows + count, total + int(hashes or 0)
        remaining.subtract(table.size // len(parts) // 2)  # the other half is the other server's
    return rows, total


def equal_small_tables(
    sessions: Sequence[SqlConnection], tables: Sequence[Table], remaining: RemainingBytes
) -> Iterator[Table]:
    small = [each for each in tables if each.size <= SMALL_TABLE]
    for start in range(0, len(small), TABLES_PER_QUERY):
        batch = small[start : start + TABLES_PER_QUERY]
        differing = unequal(sessions, batch)
        equal = [each for each in batch if each not in differing]
        remaining.subtract(sum(each.size for each in equal))
        yield from equal


def difference(sessions: Sequence[SqlConnection], table: Table, remaining: RemainingBytes) -> str | None:
    """Describe how a table differs between the source's session and the target's. Both must be in a transaction."""
    ours, theirs = on_each(sessions, _checksum, table, row_hash(sessions, table), remaining)
    if ours == theirs:
        return None
    return (
        f"table {table.name} in database {sessions[0].database}: {ours[0]} rows on the source, "
        f"{theirs[0]} on the target{', with different values' if ours[0] == theirs[0] else ''}"
    )
