"""PgBouncer's admin console, through connections that the host opens.

Each process has its own console, and the shared port leads to a random one. `open_console` reaches all.
"""

import time
from abc import abstractmethod
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

lazy import psycopg

from kbpg.common.errors import HostError
from kbpg.common.parallel import parallel_map
from kbpg.engine.facts import CallFact, ConnectTimeout, NoAnswer, NotChecked, NotKnown
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader, journaled_change
from kbpg.engine.transport.sql import Login
from kbpg.inventory.pooler_processes import PoolerProcess, pooler_processes
from kbpg.inventory.types import POOLER_ROLE
lazy from kbpg.engine.context import Context

Row = dict[str, Any]

RESUME_COMMANDS: Final = ("RESUME", "ENABLE")
"""Commands that clients are waiting for. They are run even if the host's lock was lost."""


def console_login(context: Context) -> Login:
    """Return the login for PgBouncer's console: the auth role, which is a console admin."""
    port = context.inventory.ports.pgbouncer
    return context.make_login(POOLER_ROLE, "pgbouncer_password", "pgbouncer", port)


@dataclass(frozen=True)
class ProcessConsole:
    """A connection to the console of one process. Its methods raise `psycopg.Error`."""

    host: Reader
    connection: sql.Connection
    process: PoolerProcess

    def execute(self, command: str) -> None:
        """Run a command, and record it in the journal. Raises `LockLost`, except for `RESUME_COMMANDS`."""
        with journaled_change(
            self.host, ("PgBouncer", command), anyway=command.split()[0] in RESUME_COMMANDS
        ):
            self.connection.execute(command.encode())

    def show(self, what: str) -> list[Row]:
        return fetch_show_rows(self.connection, what)

    def own_client_ids(self) -> list[int]:
        """Return the ID of this connection, and of any other in which kbpg has a console command pending.

        SHOW CLIENTS would list thousands. Before PgBouncer 1.24, clients have no ID.
        """
        return [
            int(row["id"])
            for row in self.show("ACTIVE_SOCKETS")
            if "id" in row and (row["database"], row["user"]) == ("pgbouncer", self.connection.info.user)
        ]

    def is_paused(self) -> bool:
        """Return whether PAUSE is in effect, which it is before the open transactions have ended."""
        return {"key": "paused", "value": "yes"} in self.show("STATE")


@dataclass(frozen=True)
class AdminConsole:
    """The consoles of all processes on one proxy. Its methods raise `psycopg.Error`."""

    processes: Sequence[ProcessConsole]

    def execute(self, command: str) -> None:
        """Run a command on every process, even if it fails on one."""
        parallel_map(lambda each: each.execute(command), self.processes)

    def show(self, what: str) -> list[Row]:
        """Return the rows of all processes. The added column `process` has the `PoolerProcess`."""

        def rows_of(console: ProcessConsole) -> list[Row]:
            return [{**row, "process": console.process} for row in console.show(what)]

        return [row for rows in parallel_map(rows_of, self.processes) for row in rows]


@contextmanager
def open_console(host: Reader, login: Login, seconds: float = sql.SESSION_DEADLINE) -> Iterator[AdminConsole]:
    """Connect to every process. Raises `psycopg.Error` or `OSError` if one of them does not respond.

    Their number comes from PgBouncer, because the inventory's may not have been applied yet.
    """
    with ExitStack() as stack:

        def connect(address: str | None) -> ProcessConsole:
            connection = stack.enter_context(
                sql.connect(host, replace(login, address=address), pooled=True, seconds=seconds)
            )
            return ProcessConsole(host, connection, _identify_process(connection))

        first = connect(None)

        def connect_to(process: PoolerProcess) -> ProcessConsole:
            if process == first.process:
                return first
            try:
                console = connect(process.address)
            except psycopg.OperationalError as error:
                raise type(error)(f"{process.name}: {sql.short_error_message(error)}") from error
            if console.process != process:  # with `proxy_listen: any`, another answers in its place
                raise psycopg.OperationalError(f"{process.name} is not running")
            return console

        yield AdminConsole(parallel_map(connect_to, pooler_processes(first.process.count)))


def _identify_process(connection: sql.Connection) -> PoolerProcess:
    for row in fetch_show_rows(connection, "CONFIG"):
        if row.get("key") == "unix_socket_dir":
            return PoolerProcess.from_socket_directory(str(row["value"]))
    return PoolerProcess()


def fetch_show_rows(connection: sql.Connection, what: str) -> list[Row]:
    """Return the rows of SHOW `what`, by column. Raises `psycopg.Error`."""
    cursor = connection.execute(f"SHOW {what}".encode())
    names = [column.name for column in cursor.description or ()]
    return [dict(zip(names, values, strict=True)) for values in cursor.fetchall()]


@contextmanager
def console_for(context: Context, host: Reader, command: str) -> Iterator[AdminConsole]:
    """Open the console. Any failure is raised as a `HostError` that names `command`."""
    try:
        with open_console(host, console_login(context)) as console:
            yield console
    except (OSError, psycopg.Error) as error:
        raise HostError(
            host.name, f"could not run {command} on PgBouncer: {sql.short_error_message(error)}"
        ) from error


def run_console_command(context: Context, host: Reader, text: str) -> None:
    """Run one console command on every process. Raises `HostError`."""
    with console_for(context, host, text) as console:
        console.execute(text)


def run_show_command(context: Context, host: Reader, what: str) -> list[Row]:
    """Return the rows of SHOW `what` from every process. Raises `HostError`."""
    with console_for(context, host, f"SHOW {what}") as console:
        return console.show(what)


def merge_settings(rows: Sequence[Row]) -> dict[str, str]:
    """Return SHOW CONFIG by setting. A value is empty if any process lacks it, and otherwise lists all that occur."""
    values: dict[str, set[str]] = {}
    for row in rows:
        values.setdefault(row["key"], set()).add(str(row["value"] or ""))
    return {key: " or ".join(sorted(found)) if all(found) else "" for key, found in values.items()}


def read_settings(context: Context, host: Reader) -> dict[str, str]:
    """Return the settings in effect, as `merge_settings` does. Raises `HostError`."""
    return merge_settings(run_show_command(context, host, "CONFIG"))


def has_invalid_certificate(error: HostError) -> bool:
    """Return whether the console was unusable because of PgBouncer's certificate, which step 04 replaces."""
    return "certificate verify failed" in error.reason


def needs_reload_to_log_in(error: HostError) -> bool:
    """Return whether the console still has an invalid certificate, or a password that was changed elsewhere."""
    return has_invalid_certificate(error) or sql.AUTHENTICATION_FAILED in error.reason


def is_unanswered(error: NotKnown | None) -> bool:
    """Return whether a query through PgBouncer has waited in vain, rather than been refused or left unchecked."""
    if error is None or isinstance(error, NotChecked):
        return False
    return isinstance(error, NoAnswer) or "query_wait_timeout" in error.reason


class Pool(NamedTuple):
    database: str
    user: str

    @classmethod
    def for_login(cls, login: Login) -> Pool:
        return cls(login.database, login.user)

    def __str__(self) -> str:
        return f"{self.user}@{self.database}"


class ServerId(NamedTuple):
    """A server connection: HAProxy's port, and the pid on a node behind it."""

    port: int
    pid: int

    @classmethod
    def from_row(cls, row: Mapping[str, Any]) -> ServerId:
        return cls(int(row["port"]), int(row["remote_pid"]))


def client_addresses(clients: Sequence[Row], servers: Sequence[Row]) -> dict[ServerId, str]:
    """Return the address of the client that each server connection is serving."""
    by_link = {(client["process"], client["ptr"]): client["addr"] for client in clients}
    return {
        ServerId.from_row(server): str(address)
        for server in servers
        if (address := by_link.get((server["process"], server["link"])))
    }


# --- Facts ---


@dataclass(frozen=True)
class ConsoleFact[T](CallFact[T]):
    """Something that is read from all processes. It is unknown if one of them does not respond."""

    login: Login
    live = True

    @abstractmethod
    def read(self, console: AdminConsole) -> T: ...

    def fetch(self, reader: Reader) -> T:
        started = time.monotonic()
        try:
            with open_console(reader, self.login) as console:
                return self.read(console)
        except (OSError, psycopg.Error) as error:
            kind = ConnectTimeout if sql.is_timeout(error, time.monotonic() - started) else NotKnown
            raise kind(f"port {self.login.port}: {sql.short_error_message(error)}") from None


class PoolerConfigFact(ConsoleFact[Mapping[str, str]]):
    def read(self, console: AdminConsole) -> Mapping[str, str]:
        return merge_settings(console.show("CONFIG"))


class PoolsFact(ConsoleFact[Sequence[Row]]):
    """SHOW POOLS, with a row for each pool of each process."""

    def read(self, console: AdminConsole) -> Sequence[Row]:
        return console.show("POOLS")


class ClientAddressesFact(ConsoleFact[Mapping[ServerId, str]]):
    """It reads a row for every client, so it is queried only to explain a full pool."""

    def read(self, console: AdminConsole) -> Mapping[ServerId, str]:
        return client_addresses(console.show("CLIENTS"), console.show("SERVERS"))


@dataclass(frozen=True)
class PgBouncerStatus:
    """The rows of PgBouncer's SHOW commands from all processes. It `is_paused` if any process is."""

    pools: tuple[Mapping[str, Any], ...] = ()
    databases: tuple[Mapping[str, Any], ...] = ()
    servers: tuple[Mapping[str, Any], ...] = ()
    is_paused: bool = False
    version: str = ""

    @property
    def has_full_pool(self) -> bool:
        """Also true if clients wait for another limit, such as a role's."""
        return any(
            row.get("cl_waiting") or self.is_full(Pool(row["database"], row["user"]))
            for row in self.pools
            if row.get("cl_waiting") or row.get("sv_active")
        )

    def is_full(self, pool: Pool) -> bool:
        """Return whether, in any process, clients use all server connections of the pool or of its database."""
        return self._is_at_limit(pool.database, "pool_size", pool.user) or self._is_database_full(
            pool.database
        )

    def _is_database_full(self, database: str) -> bool:
        return self._is_at_limit(database, "max_connections")

    def _is_at_limit(self, database: str, column: str, user: str | None = None) -> bool:
        """`column` of SHOW DATABASES has the limit of one process, or 0 if there is none."""
        active: Counter[object] = Counter()
        for row in self.pools:
            if row["database"] == database and user in (None, row["user"]):
                active[row.get("process")] += int(row.get("sv_active") or 0)
        entries = (row for row in self.databases if row["name"] == database)
        return any(0 < int(row.get(column) or 0) <= active[row.get("process")] for row in entries)

    def servers_in_use(self, pool: Pool) -> list[Mapping[str, Any]]:
        """Return the server connections that the pool's clients wait for; in a full database, those of all roles."""
        is_shared = self._is_database_full(pool.database)
        return [
            row
            for row in self.servers
            if (row.get("database"), row["state"]) == (pool.database, "active")
            and (is_shared or row["user"] == pool.user)
        ]

    def target_database(self, name: str) -> str:
        """Return PostgreSQL's name for a database of pgbouncer.ini."""
        return next((str(row.get("database") or name) for row in self.databases if row["name"] == name), name)


class PoolerFact(ConsoleFact[PgBouncerStatus]):
    def read(self, console: AdminConsole) -> PgBouncerStatus:
        version = console.processes[0].connection.info.parameter_status("server_version") or ""
        return PgBouncerStatus(
            pools=tuple(console.show("POOLS")),
            databases=tuple(console.show("DATABASES")),
            servers=tuple(console.show("SERVERS")),
            is_paused=any(row["key"] == "paused" and row["value"] == "yes" for row in console.show("STATE")),
            version=version.removesuffix("/bouncer"),
        )
