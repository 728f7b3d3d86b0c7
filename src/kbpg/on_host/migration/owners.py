"""Read tables as their owner, because even planning a query runs the functions in a table's indexes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg

from kbpg.on_host.migration.server import SqlConnection

_OWNERS = """
select relowner::regrole::text, array_agg(name) from unnest({}::text[]) name join pg_class on oid = name::regclass
 group by 1"""
# A table with forced row security is an obstacle unless it is partitioned, so no comparison takes this lock
_LIFT_RESTRICTIONS = """
select format(statement, oid::regclass, relowner::regrole) from pg_class, lateral (values
         ('alter table only %s no force row level security', relrowsecurity and relforcerowsecurity),
         ('grant select on %s to %s', not has_table_privilege(relowner, oid, 'select'))) fixes (statement, is_needed)
 where oid = any({}::text[]::regclass[]) and is_needed"""


def by_owner(session: SqlConnection, tables: Sequence[str]) -> dict[str, list[str]]:
    return dict(session.rows(_OWNERS, list(tables)))


@contextmanager
def _confined(session: SqlConnection, tables: Sequence[str], query: str, columns: str) -> Iterator[str]:
    """Yield the call of a function that runs the query as the one owner of `tables`, and returns these columns.

    No code can reset the role inside a SECURITY DEFINER function. Whatever else it sets is rolled back.
    """
    [owner] = by_owner(session, tables)
    with session.connection.transaction(force_rollback=True):
        for statement in session.column(_LIFT_RESTRICTIONS, list(tables)):
            session.run(statement)
        session.run(
            f"create function pg_temp.kbpg_read() returns table ({columns}) language sql stable security definer"
            f" begin atomic {query}; end; alter function pg_temp.kbpg_read owner to {owner};"
            " set transaction read only"
        )
        yield "pg_temp.kbpg_read()"


def read(session: SqlConnection, tables: Sequence[str], query: str, columns: str) -> list[Any]:
    if session.is_external:
        return session.rows(query)
    with _confined(session, tables, query, columns) as call:
        return session.rows(f"select * from {call}")


@contextmanager
def copy_out(session: SqlConnection, table: str, query: str) -> Iterator[psycopg.Copy]:
    """Yield the output of COPY for a query with one text column."""
    with ExitStack() as stack:
        if not session.is_external:
            # In FROM, the function's rows would be written to a temporary file first
            query = "select " + stack.enter_context(_confined(session, [table], query, "line text"))
        yield stack.enter_context(session.connection.cursor().copy(f"copy ({query}) to stdout"))
