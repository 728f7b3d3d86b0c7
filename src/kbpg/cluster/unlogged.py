"""Unlogged tables and sequences. They are not replicated, so even a planned switchover resets them."""

from collections.abc import Sequence
from typing import Any

from kbpg.cluster.catalog import query_all_databases
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import Refused
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime

# Unlike pg_relation_size(), this takes no lock, so it does not wait for a TRUNCATE or a bulk load. A sequence that
# belongs to a table is omitted: it is reset together with the table.
UNLOGGED_QUERY = """
select current_database()::text, c.oid::regclass::text, c.relkind = 'S'
  from pg_catalog.pg_class c
 where c.relpersistence = 'u' and case c.relkind
       when 'r' then (pg_stat_file(pg_relation_filepath(c.oid), true)).size > 0
       when 'S' then not exists (
         select from pg_catalog.pg_depend d join pg_catalog.pg_class t on t.oid = d.refobjid
          where d.classid = 'pg_catalog.pg_class'::regclass and d.objid = c.oid
            and d.refclassid = d.classid and t.relpersistence = 'u')
       end
 order by 2
"""
"""The unlogged relations that are not empty: database, qualified name, and whether it is a sequence."""
MAX_LISTED = 12


def describe_unlogged_relations(rows: Sequence[tuple[Any, ...]]) -> list[str]:
    """Return one line for each of the first rows of `UNLOGGED_QUERY`, and the number of the others."""
    lines = [
        f"{'sequence' if sequence else 'table'} {name} in {database}" for database, name, sequence in rows
    ]
    more = [f"… and {len(lines) - MAX_LISTED} more"] if len(lines) > MAX_LISTED else []
    return [*lines[:MAX_LISTED], *more]


def switchover_warning(runtime: Runtime) -> list[str]:
    """Return the lines that warn of the data that a switchover would lose; none if there is no such data."""
    try:
        primary = find_primary(runtime)
    except Refused:
        return []  # no switchover is possible, and the caller reports that
    try:
        rows = query_all_databases(runtime, primary, "unlogged relations", UNLOGGED_QUERY)
    except NotKnown as error:
        return [f"warning: could not check for unlogged tables, which a switchover empties: {error.reason}"]
    if not rows:
        return []
    cause = "a switchover" if runtime.context.inventory.has_failover else "a restart of Patroni's container"
    return [
        f"warning: {cause} empties unlogged tables and resets unlogged sequences:",
        *(f"  {line}" for line in describe_unlogged_relations(rows)),
        "hint: to keep the data, first run ALTER TABLE … SET LOGGED",
    ]
