"""Run commands on PgBouncer's admin console, through a connection that the host opens."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from kbpg.engine.facts import CallFact, ConnectTimeout, NotKnown
from kbpg.errors import HostError
from kbpg.hosts import sql
from kbpg.hosts.host import journaled_change
from kbpg.hosts.sql import Login
from kbpg.services.layout import POOLER_USER

if TYPE_CHECKING:
    import psycopg

    from kbpg.engine.context import Context
    from kbpg.hosts.host import Reader


RESUME_COMMANDS: Final = ("RESUME", "ENABLE")
"""Commands that clients are waiting for. They are run even if the host's lock was lost."""


def console_login(context: Context) -> Login:
    """Return the login for PgBouncer's console: the auth role, which is a console admin."""
    port = context.inventory.ports.pgbouncer
    return context.make_login(POOLER_USER, "pgbouncer_password", "pgbouncer", port)


def execute_on_console(host: Reader, connection: psycopg.Connection[Any], text: str) -> None:
    """Run a console command on an open connection, and record it in the journal.

    Raises `psycopg.Error`, and `LockLost` except for `RESUME_COMMANDS`.
    """
    with journaled_change(host, ("PgBouncer", text), anyway=text.split()[0] in RESUME_COMMANDS):
        connection.execute(text.encode())


def run_console_command(context: Context, host: Reader, text: str) -> None:
    """Run one console command (RECONNECT, PAUSE, RESUME). Raises `HostError`."""
    import psycopg

    try:
        with sql.connect(host, console_login(context), pooled=True) as connection:
            execute_on_console(host, connection, text)
    except (OSError, psycopg.Error) as error:
        raise HostError(
            host.name, f"could not run {text} on PgBouncer: {sql.short_error_message(error)}"
        ) from error


def has_invalid_certificate(error: HostError) -> bool:
    """Return whether the console was unusable because of PgBouncer's certificate, which step 04 replaces."""
    return "certificate verify failed" in error.reason


def needs_reload_to_log_in(error: HostError) -> bool:
    """Return whether the console still has an invalid certificate, or a password that was changed elsewhere."""
    return has_invalid_certificate(error) or sql.AUTHENTICATION_FAILED in error.reason


def fetch_show_rows(connection: psycopg.Connection[Any], what: str) -> list[dict[str, Any]]:
    """Return the rows of SHOW `what`, by column. Raises `psycopg.Error`."""
    cursor = connection.execute(f"SHOW {what}".encode())
    names = [column.name for column in cursor.description or ()]
    return [dict(zip(names, values, strict=True)) for values in cursor.fetchall()]


def run_show_command(context: Context, host: Reader, what: str) -> list[dict[str, Any]]:
    """Return the rows of SHOW `what`, by column. Raises `HostError`."""
    import psycopg

    try:
        with sql.connect(host, console_login(context), pooled=True) as connection:
            return fetch_show_rows(connection, what)
    except (OSError, psycopg.Error) as error:
        raise HostError(
            host.name, f"could not run SHOW {what} on PgBouncer: {sql.short_error_message(error)}"
        ) from error


@dataclass(frozen=True)
class PgBouncerStatus:
    """The output of PgBouncer's SHOW commands, as rows by column name."""

    pools: tuple[Mapping[str, Any], ...] = ()
    databases: tuple[Mapping[str, Any], ...] = ()
    servers: tuple[Mapping[str, Any], ...] = ()
    state: Mapping[str, str] = field(default_factory=dict)
    version: str = ""


@dataclass(frozen=True)
class PoolerFact(CallFact[PgBouncerStatus]):
    """PgBouncer's status, read over a single console connection."""

    login: Login
    live = True

    def fetch(self, reader: Reader) -> PgBouncerStatus:
        import psycopg

        started = time.monotonic()
        try:
            with sql.connect(reader, self.login, pooled=True) as connection:
                pools, databases, servers = (
                    tuple(fetch_show_rows(connection, what)) for what in ("POOLS", "DATABASES", "SERVERS")
                )
                state = {str(row["key"]): str(row["value"]) for row in fetch_show_rows(connection, "STATE")}
                version = connection.info.parameter_status("server_version") or ""
        except (OSError, psycopg.Error) as error:
            kind = ConnectTimeout if sql.is_timeout(error, time.monotonic() - started) else NotKnown
            raise kind(f"port {self.login.port}: {sql.short_error_message(error)}") from None
        return PgBouncerStatus(pools, databases, servers, state, version.removesuffix("/bouncer"))
