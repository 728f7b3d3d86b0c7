"""Make the target's rows equal to the source's again, whatever made them differ."""

from __future__ import annotations

import re

import psycopg

from kbpg.on_host.as_owner import as_owner
from kbpg.on_host.migration import owners, replication
from kbpg.on_host.migration.catalog import QUOTED_COLUMN, Table, list_relations
from kbpg.on_host.migration.checksums import SUMS, row_hash
from kbpg.on_host.migration.comparison_progress import RemainingBytes
from kbpg.on_host.migration.replication import Link
from kbpg.on_host.migration.server import SqlConnection, on_each
from kbpg.on_host.protocol import AgentError, report_progress

BUCKETS = 1 << 16
_WRITABLE_COLUMNS = f"""
select coalesce(string_agg({QUOTED_COLUMN}, ', '), '') from pg_attribute
 where attrelid = {{}}::regclass and attnum > 0 and not attisdropped and attgenerated = ''"""


def copy_differences(
    source: SqlConnection, target: SqlConnection, table: Table, condition: str = "true"
) -> bool:
    """Group the rows by their hash, and replace the groups that differ. Return whether there were any."""
    hashed = row_hash((source, target), table)
    bucket, rows = f"{hashed} & {BUCKETS - 1}", f"from only {table.name} where ({condition})"
    sums = f"select {bucket}, count(*), sum({hashed}) {rows} group by 1"
    ours, theirs = on_each((source, target), owners.read, [table.name], sums, SUMS)
    differing = {str(row[0]) for row in set(ours) ^ set(theirs)}
    if not differing:
        return False
    rows += f" and {bucket} = any('{{{','.join(differing)}}}'::bigint[])"
    columns = source.value(_WRITABLE_COLUMNS, table.name)
    # COPY cannot run as the owner, so the rows arrive as text. The view only provides their type.
    target.run(
        "create temporary table if not exists kbpg_lines (line text);"
        f" create temporary view kbpg_row as select {columns} from {table.name}"
    )
    with (
        target.without_send_timeout(),
        owners.copy_out(source, table.name, f"select row({columns})::text {rows}") as reader,
        target.connection.cursor().copy("copy kbpg_lines from stdin") as writer,
    ):
        for data in reader:
            writer.write(data)
    insert = (
        f"insert into {table.name} {columns and f'({columns})'} overriding system value"
        " select (parsed).* from (select line::kbpg_row as parsed from kbpg_lines offset 0) lines"
    )
    [owner] = owners.by_owner(target, [table.name])
    target.run("grant select on kbpg_lines to public")
    target.run(as_owner(owner, f"begin atomic delete {rows}; {insert}; end"))
    target.run("truncate kbpg_lines; drop view kbpg_row")
    return True


def _repair(source: SqlConnection, target: SqlConnection, table: Table) -> bool:
    try:
        return copy_differences(source, target, table)
    except psycopg.ProgrammingError as error:  # its context may have a row's values
        functions = re.findall(r"^\S+ function [^\s]+", error.diag.context or "", re.MULTILINE)
        raise AgentError(
            f"could not copy table {table.name} in database {source.database}: {error.diag.message_primary}",
            [each for each in functions if each != 'SQL function "run"'],
            "if a function needs the search path, run ALTER FUNCTION … SET search_path FROM CURRENT, and try again",
        ) from error


def resync(link: Link) -> int:
    """Bring each database to a new snapshot of the source, and follow from there. Return how many tables differed.

    A database is changed in one transaction, and its subscription stays disabled if that fails.
    """
    tables = {source: list_relations(source) for source, _ in link.pairs}
    remaining = RemainingBytes(table for each in tables.values() for table in each)
    count = 0
    for source, target in link.pairs:
        replication.disable(target, link.name)
        with link.source.connect(source.database, replication="database") as holder:
            position, snapshot = replication.create_slot(
                holder, f"kbpg_resync_{holder.info.backend_pid}", "TEMPORARY"
            )
            source.run("begin isolation level repeatable read; set transaction snapshot {}", snapshot)
        with target.connection.transaction():
            for table in tables[source]:
                if _repair(source, target, table):
                    report_progress(
                        f"copied the differing rows of {table.name} in database {source.database}"
                    )
                    count += 1
                remaining.subtract(table.size)
        source.run("commit")
        replication.enable(target, link.name, position)
    return count
