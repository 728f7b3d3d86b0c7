"""SQL queries that several resources and checks share."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kbpg.engine.facts import Condition, SqlFact
from kbpg.engine.transport.sql import Login


@dataclass(frozen=True)
class RolesFact(SqlFact[Mapping[str, Mapping[str, Any]]]):
    """All roles by name. Their verifiers are only compared in memory, and never shown."""

    login: Login

    query = (
        "select rolname, rolcanlogin, rolsuper, rolreplication, rolpassword,"
        " rolvaliduntil is null or rolvaliduntil > now() from pg_catalog.pg_authid"
    )

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> Mapping[str, Mapping[str, Any]]:
        names = ("login", "superuser", "replication", "verifier", "valid")
        return {row[0]: dict(zip(names, row[1:], strict=True)) for row in rows}


@dataclass(frozen=True)
class RowsFact(SqlFact[tuple[tuple[Any, ...], ...]]):
    login: Login
    name: str
    sql: str
    pooled: bool = False
    live: bool = False
    only_if: Condition | None = field(default=None, compare=False)

    @property
    def key(self) -> str:
        return f"rows:{self.login}:{self.name}"

    @property
    def query(self) -> str:
        return self.sql

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> tuple[tuple[Any, ...], ...]:
        return tuple(rows)


def explain_statement_statistics_error(reason: str) -> str:
    """PostgreSQL cannot convert a statement of an SQL_ASCII database, and then fails the whole view."""
    if "invalid byte sequence" not in reason:
        return reason
    return (
        f"{reason}; if a database has the encoding SQL_ASCII, run ALTER DATABASE … SET pg_stat_statements.track = "
        "none for it, reconnect its clients, and run SELECT pg_stat_statements_reset() on this node"
    )
