"""The sessions of applications on the nodes, and the proxies through which they have connected."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

lazy from psycopg.sql import SQL

from kbpg.common.text import escape_unprintable
from kbpg.engine.facts import NotKnown, SqlFact, merge_facts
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
    advisory_locks: Sequence[str] = ()


@dataclass(frozen=True)
class SessionRowsFact(SqlFact[Sequence[SessionRow]]):
    """The text of a statement is never selected, because it may contain data."""

    login: Login
    live = True
    query = """
        select pid, usename::text, datname::text, application_name, coalesce(state, ''),
               coalesce(xact_start, backend_start)::text, extract(epoch from clock_timestamp() - xact_start)::float8,
               nullif(host(client_addr), '127.0.0.1'), not pg_is_in_recovery(), coalesce(held.keys, '{}')
          from pg_catalog.pg_stat_activity
          left join (select pid, array_agg(concat_ws('/', classid, objid, objsubid)) from pg_catalog.pg_locks
                      where locktype = 'advisory' and granted group by pid) as held (pid, keys) using (pid)
         where backend_type = 'client backend' and usename is not null and datname is not null
    """

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> Sequence[SessionRow]:
        return [SessionRow(*row) for row in rows]


class PooledBackend(NamedTuple):
    """A server connection of PgBouncer. `port` is HAProxy's, because PgBouncer does not know the node."""

    port: int
    pid: int
    role: str


class PooledBackendsFact(pgbouncer.ConsoleFact[Collection[PooledBackend]]):
    def read(self, console: pgbouncer.AdminConsole) -> Collection[PooledBackend]:
        servers = console.show("SERVERS")
        return {PooledBackend(int(row["port"]), int(row["remote_pid"]), str(row["user"])) for row in servers}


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
    def advisory_locks(self) -> set[tuple[str, int, str]]:
        """Each with its node and pid. A client of PgBouncer has none that outlasts its transaction."""
        return (
            set() if self.pgbouncer else {(self.node, self.row.pid, key) for key in self.row.advisory_locks}
        )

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

    A host that fails the first query is not queried again, because clients may be paused meanwhile. After a later
    failure, a node's sessions count as unchanged.
    """

    def __init__(self, runtime: Runtime, nodes: Collection[str], proxies: Collection[str]) -> None:
        context = runtime.context
        self._runtime = runtime
        self._ports = context.inventory.ports
        self._rows_fact = SessionRowsFact(context.superuser_login())
        self._pooled_fact = PooledBackendsFact(pgbouncer.console_login(context))
        self._nodes = [name for name in nodes if name in runtime.hosts]
        self._proxy_by_address = {str(context.inventory.host(name).address): name for name in proxies}
        self._rows: dict[str, Sequence[SessionRow]] = {}
        self._pooled: dict[str, Collection[PooledBackend]] = {}
        self._poolers = [name for name in proxies if name in runtime.hosts]
        self._is_first_read = True

    @property
    def unreadable_nodes(self) -> list[str]:
        return [name for name in self._nodes if name not in self._rows]

    @property
    def may_have_missed_primary(self) -> bool:
        has_read_primary = any(row.is_on_primary for rows in self._rows.values() for row in rows)
        return bool(self.unreadable_nodes) and not has_read_primary

    def read(self) -> list[ClientSession]:
        """Return the sessions, those with the oldest transactions first."""
        self._refresh()
        sessions = [self._trace(node, row) for node, rows in self._rows.items() for row in rows]
        return sorted(filter(_is_application, sessions), key=lambda each: -each.seconds)

    def _refresh(self) -> None:
        nodes = self._nodes if self._is_first_read else list(self._rows)
        poolers = self._poolers if self._is_first_read else list(self._pooled)
        self._is_first_read = False
        facts = self._runtime.refresh_facts(
            merge_facts(
                dict.fromkeys(nodes, (self._rows_fact,)), dict.fromkeys(poolers, (self._pooled_fact,))
            )
        )
        for name in nodes:
            with suppress(NotKnown):
                self._rows[name] = facts.get(self._rows_fact, name)
        for name in poolers:
            with suppress(NotKnown):
                self._pooled[name] = facts.get(self._pooled_fact, name)

    def _trace(self, node: str, row: SessionRow) -> ClientSession:
        haproxy = self._proxy_by_address.get(row.address or "")
        return ClientSession(node, row, haproxy, self._find_pooler(row) if haproxy else None)

    def _find_pooler(self, row: SessionRow) -> str | None:
        """Nodes use the same pids. The read-only port reaches the primary too, if no replica takes reads."""
        ports = [self._ports.replicas, self._ports.primary] if row.is_on_primary else [self._ports.replicas]
        backends = [PooledBackend(port, row.pid, row.role) for port in ports]
        return next(
            (name for name, own in self._pooled.items() if any(each in own for each in backends)), None
        )


def _is_application(session: ClientSession) -> bool:
    """A pooled session may still have the application name of an earlier client.

    The agents and pgBackRest hold advisory locks of their own, which are left out with them.
    """
    row = session.row
    if session.pgbouncer or row.application == DRILL_APPLICATION:
        return True
    is_idle_agent = row.address is None and not session.in_transaction
    return not (is_idle_agent or row.application.startswith(_OWN_APPLICATIONS))


def terminate_transactions(runtime: Runtime, sessions: Sequence[ClientSession]) -> None:
    """Spare a session whose transaction has ended since it was read. Raises `HostError`.

    Unlike a cancel request, this never acknowledges a commit that is waiting for the synchronous standby.
    """
    for node in dict.fromkeys(each.node for each in sessions):
        statements = [terminate_statement(each.backend, wait=False) for each in sessions if each.node == node]
        sql.execute(runtime.hosts[node], runtime.context.superuser_login(), SQL("; ".join(statements)))
