"""Plan a statement as its role, without running it. See docs/adr/0044-checked-advice.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import psycopg
from psycopg.sql import SQL, Identifier

from kbpg.advice.services.plans import PlannedStatement
from kbpg.advice.services.workload import Statement

_EXPLAIN_FUNCTION = SQL("""
create function {function}(statement text) returns json language plpgsql security definer
set search_path = "$user", public as $$
declare
  plan pg_catalog.json;
begin
  for plan in execute statement loop
    return plan;
  end loop;
end $$;
alter function {function} owner to {role}
""")


class Planner:
    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        self._functions: dict[str, Identifier] = {}

    def plan(self, statement: Statement, settings: Mapping[str, str] | None = None) -> PlannedStatement:
        """Return the generic plan, with these additional settings. Raises `psycopg.Error`."""
        call = SQL("select {}(%s)").format(self._function_of(statement.role))
        explain = f"EXPLAIN (GENERIC_PLAN, VERBOSE, FORMAT JSON) {statement.text}"
        with self._connection.transaction(force_rollback=True):
            for setting in (settings or {}).items():
                self._connection.execute("select set_config(%s, %s, true)", setting)
            [(document,)] = self._connection.execute(call, [explain])
        return PlannedStatement(statement, document[0]["Plan"])

    def _function_of(self, role: str) -> Identifier:
        if role not in self._functions:
            function = Identifier("pg_temp", f"kbpg_explain_{len(self._functions)}")
            with self._connection.transaction():
                self._connection.execute("set transaction read write")
                self._connection.execute(_EXPLAIN_FUNCTION.format(function=function, role=Identifier(role)))
            self._functions[role] = function
        return self._functions[role]
