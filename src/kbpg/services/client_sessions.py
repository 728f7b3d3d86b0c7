"""The sessions of applications on the nodes, and the proxies through which they have connected."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from kbpg.common.text import escape_unprintable
from kbpg.engine.facts import SqlFact, merge_facts
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.engine.transport.sql import Login
from kbpg.services import pgbouncer
from kbpg.services.sessions import Backend, terminate_statement

_OWN_APPLICATIONS = ("kbpg", "Patroni")
DRILL_APPLICATION = "kbpg drill"
"""The clients of a drill stand in for an application."""


class SessionRow(NamedTuple):
    """`seconds` is the age of its transaction; None outside one. `address` is None for a local session."""

    pid: int
    role: str
    database: str
    application: str
    state: str
    since: str
    seconds: float | None
    address: str | None
    is_on_primary: bool


@dataclass(frozen=True)
class SessionRowsFact(SqlFact[Sequence[SessionRow]]):
    """The text of a statement is never selected, because it may contain data."""

    login: Login
    live = True
    query = """
        select pid, usename::text, datname::text, application_name, coalesce(state, ''),
               coalesce(xact_start, backend_start)::text, extract(epoch from clock_timestamp() - xact_start)::float8,
               nullif(host(client_addr), '127.0.0.1'), not pg_is_in_recovery()
          from pg_catalog.pg_stat_activity
         where backend_type = 'client backend' and usename is not null and datname is not null
    """

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> Sequence[SessionRow]:
        return [SessionRow(*row) for row in rows]


class PooledBackendsFact(pgbouncer.ConsoleFact[Collection[tuple[int, str]]]):
    """The pid and the role of each of PgBouncer's server connections."""

    def read(self, console: pgbouncer.AdminConsole) -> Collection[tuple[int, str]]:
        return {(int(row["remote_pid"]), str(row["user"])) for row in console.show("SERVERS")}


@dataclass(frozen=True)
class ClientSession:
    """`haproxy` and `pgbouncer` are the proxies whose HAProxy and PgBouncer it passes through, if any."""

    node: str
    row: SessionRow
    haproxy: str | None = None
    pgbouncer: str | None = None

    @property
    def in_transaction(self) -> bool:
        return self.row.seconds is not None

    @property
    def seconds(self) -> float:
        """The age of its transaction; 0 outside one."""
        return self.row.seconds or 0.0

    @property
    def backend(self) -> Backend:
        row = self.row
        return Backend(
            row.pid, row.role, row.database, row.application, row.state, row.since, int(self.seconds)
        )

    def __str__(self) -> str:
        text = f"{self.node}: {escape_unprintable(str(self.backend))}"
        if self.pgbouncer:
            return f"{text}, through PgBouncer on {self.pgbouncer}"
        return f"{text}, through HAProxy on {self.haproxy}" if self.haproxy else text


class SessionReader:
    """Reads the sessions on `nodes`. Those that come through a proxy other than `proxies` count as direct.

    A host that does not respond is not queried again, because clients may be paused meanwhile.
    """

    def __init__(self, runtime: Runtime, nodes: Collection[str], proxies: Collection[str]) -> None:
        context = runtime.context
        self._runtime = runtime
        self._rows = SessionRowsFact(context.superuser_login())
        self._pooled = PooledBackendsFact(pgbouncer.console_login(context))
        self._nodes = [name for name in nodes if name in runtime.hosts]
        self._poolers = [name for name in proxies if name in runtime.hosts]
        self._proxy_by_address = {str(context.inventory.host(name).address): name for name in proxies}
        self.unreadable_nodes: list[str] = []

    def read(self) -> list[ClientSession]:
        """Return the sessions, those with the oldest transactions first."""
        queries = merge_facts(
            dict.fromkeys(self._nodes, (self._rows,)), dict.fromkeys(self._poolers, (self._pooled,))
        )
        facts = self._runtime.refresh_facts(queries)
        self.unreadable_nodes += [name for name in self._nodes if facts.get_or_none(self._rows, name) is None]
        self._nodes = [name for name in self._nodes if name not in self.unreadable_nodes]
        self._poolers = [name for name in self._poolers if facts.get_or_none(self._pooled, name) is not None]
        pooler_by_backend = {
            backend: name for name in self._poolers for backend in facts.get(self._pooled, name)
        }
        sessions = [
            self._trace(node, row, pooler_by_backend)
            for node in self._nodes
            for row in facts.get(self._rows, node)
        ]
        return sorted(filter(_is_application, sessions), key=lambda each: -each.seconds)

    def _trace(
        self, node: str, row: SessionRow, pooler_by_backend: Mapping[tuple[int, str], str]
    ) -> ClientSession:
        haproxy = self._proxy_by_address.get(row.address or "")
        pooler = pooler_by_backend.get((row.pid, row.role)) if haproxy else None
        return ClientSession(node, row, haproxy, pooler)


def _is_application(session: ClientSession) -> bool:
    """A pooled session may still have the application name of an earlier client."""
    row = session.row
    if session.pgbouncer or row.application == DRILL_APPLICATION:
        return True
    is_idle_agent = row.address is None and not session.in_transaction
    return not (is_idle_agent or row.application.startswith(_OWN_APPLICATIONS))


def terminate_transactions(runtime: Runtime, sessions: Sequence[ClientSession]) -> None:
    """Spare a session whose transaction has ended since it was read. Raises `HostError`.

    Unlike a cancel request, this never acknowledges a commit that is waiting for the synchronous standby.
    """
    from psycopg.sql import SQL

    for node in dict.fromkeys(each.node for each in sessions):
        statements = [terminate_statement(each.backend, wait=False) for each in sessions if each.node == node]
        sql.execute(runtime.hosts[node], runtime.context.superuser_login(), SQL("; ".join(statements)))
