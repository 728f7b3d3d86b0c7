"""A transaction that holds temporary functions, and is never committed."""

import time
from collections.abc import Mapping
from typing import Any

import psycopg
from psycopg.sql import SQL, Composable, Identifier

TIME_LIMIT = 60
"""Seconds after which a transaction accepts no further statement to plan, because it holds back vacuum."""

# The idle timeout ends the transaction if kbpg is suspended or cut off
_BEGIN = """
begin isolation level read committed, read write;
set local idle_in_transaction_session_timeout = '60s';
set local statement_timeout = '10s';
set local lock_timeout = '200ms'
"""
# As a replica, the session fires no ordinary event triggers
_DEFINE = SQL("set local session_replication_role = replica; {}; reset session_replication_role")
# Even planning runs an application's functions. After SET ROLE they could reset the role, but not inside a SECURITY
# DEFINER function. There is only one, so that no role can call another's.
# The loop opens a cursor, which PostgreSQL refuses for a text with several statements.
_QUERY_FUNCTION = SQL("""
create or replace function pg_temp.kbpg_query(statement text) returns setof json
  language plpgsql security definer as $$
declare
  document pg_catalog.json;
begin
  for document in execute statement loop
    return next document;
  end loop;
end $$;
alter function pg_temp.kbpg_query owner to {}
""")


class OutOfTime(psycopg.Error):
    """The transaction has reached `TIME_LIMIT`."""


class ScratchTransaction:
    """It begins when it is first used. Tables are locked only during each query. Methods raise `psycopg.Error`."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        self._deadline: float | None = None
        self._definitions: dict[str, Composable] = {}

    def define(self, subject: str, definition: Composable) -> None:
        """Create temporary functions, unless that is this transaction's latest definition of `subject`."""
        if self._definitions.get(subject) == definition:
            return
        self._begin()
        try:
            self._connection.execute(_DEFINE.format(definition))
        except psycopg.Error:
            self.roll_back()
            raise
        self._definitions[subject] = definition

    def query(self, query: Composable, settings: Mapping[str, str] | None = None) -> list[Any]:
        """Return the rows of a read-only query. Whatever it has set or locked is then released."""
        self._begin()
        assignments = [
            SQL("select pg_catalog.set_config({}, {}, true)").format(name, value)
            for name, value in (settings or {}).items()
        ]
        script = [SQL("savepoint step; set transaction read only"), *assignments, query]
        try:
            cursor = self._connection.execute(SQL("; ").join(script))
            return cursor.set_result(-1).fetchall()
        finally:
            if not self._connection.closed:
                self._connection.execute("rollback to step; release step")

    def query_as(self, role: str, statement: str, settings: Mapping[str, str]) -> list[Any]:
        """Return the values of a read-only statement with one JSON column. It has only this role's privileges."""
        self.define("role", _QUERY_FUNCTION.format(Identifier(role)))
        call = SQL("select pg_temp.kbpg_query({})").format(statement)
        return [value for (value,) in self.query(call, settings)]

    def require_time(self) -> None:
        if self._deadline is not None and time.monotonic() > self._deadline:
            raise OutOfTime(f"the time limit of {TIME_LIMIT} s was reached")

    def roll_back(self) -> None:
        self._deadline = None
        self._definitions.clear()
        if not self._connection.closed:
            self._connection.rollback()

    def _begin(self) -> None:
        if self._deadline is None:
            self._connection.execute(_BEGIN)
            self._deadline = time.monotonic() + TIME_LIMIT
