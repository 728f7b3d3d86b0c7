"""The statements that the applications run, on any node."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

import psycopg

# Utility statements have no plan, and may contain a password
_STATEMENTS_QUERY = r"""
select d.datname, r.rolname, s.queryid, s.query, s.calls, s.total_exec_time / 1000, s.rows,
       s.shared_blks_hit + s.shared_blks_read
  from public.pg_stat_statements s
  join pg_roles r on r.oid = s.userid
  join pg_database d on d.oid = s.dbid
 where s.calls > 0 and s.query ~* '^[\s(]*(select|with|insert|update|delete|merge)\M'
"""


@dataclass(frozen=True)
class Statement:
    """A normalized statement. `seconds`, `rows` and `pages` are the totals of all calls on all `nodes`."""

    database: str
    role: str
    queryid: int
    text: str
    calls: int
    seconds: float
    rows: int
    pages: int
    nodes: tuple[str, ...] = ()

    @property
    def key(self) -> tuple[str, str, int]:
        return self.database, self.role, self.queryid

    def plus(self, other: Statement) -> Statement:
        return replace(
            self,
            calls=self.calls + other.calls,
            seconds=self.seconds + other.seconds,
            rows=self.rows + other.rows,
            pages=self.pages + other.pages,
            nodes=tuple(sorted({*self.nodes, *other.nodes})),
        )


def read_statements(connection: psycopg.Connection[Any], node: str) -> list[Statement]:
    """Return a node's statements of all databases. `connection` is to the database `postgres`."""
    return [replace(Statement(*row), nodes=(node,)) for row in connection.execute(_STATEMENTS_QUERY)]


def add_up(statements: Iterable[Statement]) -> list[Statement]:
    """Return one entry for each statement, the most time-consuming first."""
    totals: dict[tuple[str, str, int], Statement] = {}
    for statement in statements:
        earlier = totals.get(statement.key)
        totals[statement.key] = earlier.plus(statement) if earlier else statement
    return sorted(totals.values(), key=lambda each: each.seconds, reverse=True)
