"""Run commands on PgBouncer's admin console, through a connection that the host opens."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from kbpg.engine.facts import CallFact, NotKnown
from kbpg.errors import HostError
from kbpg.hosts import sql
from kbpg.hosts.host import journaled_change
from kbpg.hosts.sql import Login
from kbpg.services.layout import POOLER_USER

if TYPE_CHECKING:
    import psycopg

    from kbpg.engine.context import Context
    from kbpg.hosts.host import Reader


IDLE_POLLS_REQUIRED: Final = 5
"""How many consecutive polls must find that no server connection is being opened."""
RESUME_COMMANDS: Final = ("RESUME", "ENABLE")
"""Commands that clients are waiting for. They are run even if the host's lock was lost."""
LOGIN_DEADLINE: Final = 5.0
"""Seconds to wait for server logins in progress, which take milliseconds each. A long transaction delays the
replacement of its connection for longer, and is not waited for."""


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


def reconnect_servers(context: Context, host: Reader, through: str | None = None) -> None:
    """Make PgBouncer reopen every server connection once its transaction has ended. Raises `HostError`.

    With `through`, do so only if some server connection goes to that address.

    RECONNECT drops connections that are being opened, and clients waiting for them get an error ("server login has
    been failing, cached error: connect string changed" in 1.24.1). So it is sent only when no login is in progress or
    imminent, and concurrent calls for one PgBouncer, as from the reloads of both proxies, are serialized.
    """
    import psycopg

    try:
        with _reconnect_lock(host.name), sql.connect(host, console_login(context), pooled=True) as connection:
            if through is not None and not any(
                row["addr"] == through for row in fetch_show_rows(connection, "SERVERS")
            ):
                return
            quiet, ends = 0, time.monotonic() + LOGIN_DEADLINE
            while quiet < IDLE_POLLS_REQUIRED and time.monotonic() < ends:
                time.sleep(0.02)  # before the poll, so that RECONNECT follows the last one at once
                quiet = quiet + 1 if _has_no_pending_logins(connection) else 0
            execute_on_console(host, connection, "RECONNECT")
    except (OSError, psycopg.Error) as error:
        raise HostError(
            host.name, f"could not run RECONNECT on PgBouncer: {sql.short_error_message(error)}"
        ) from error


def has_invalid_certificate(error: HostError) -> bool:
    """Return whether the console was unusable because of PgBouncer's certificate, which step 04 replaces."""
    return "certificate verify failed" in error.reason


@cache
def _reconnect_lock(host: str) -> threading.Lock:
    """Return the lock that serializes reconnects of a host's PgBouncer."""
    return threading.Lock()


def _has_no_pending_logins(connection: psycopg.Connection[Any]) -> bool:
    """Return whether no server connection is being opened, waited for, or still due to be replaced by a RECONNECT.

    Reloading two HAProxies together causes two RECONNECTs, and PgBouncer opens a pool's connections one at a time, so
    it briefly appears idle between two logins. During a PAUSE all clients wait, but no connection is opened. Raises
    `psycopg.Error`.
    """
    if any(row["key"] == "paused" and row["value"] == "yes" for row in fetch_show_rows(connection, "STATE")):
        return True
    if any(row["sv_login"] or row["cl_waiting"] for row in fetch_show_rows(connection, "POOLS")):
        return False
    return not any(int(row["close_needed"]) for row in fetch_show_rows(connection, "SERVERS"))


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
    stats: tuple[Mapping[str, Any], ...] = ()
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

        try:
            with sql.connect(reader, self.login, pooled=True) as connection:
                wanted = ("POOLS", "DATABASES", "STATS", "SERVERS")
                shown = {what: tuple(fetch_show_rows(connection, what)) for what in wanted}
                state = {str(row["key"]): str(row["value"]) for row in fetch_show_rows(connection, "STATE")}
                version = next(iter(fetch_show_rows(connection, "VERSION")), {"version": ""})
        except (OSError, psycopg.Error) as error:
            raise NotKnown(f"port {self.login.port}: {sql.short_error_message(error)}") from None
        return PgBouncerStatus(
            shown["POOLS"],
            shown["DATABASES"],
            shown["STATS"],
            shown["SERVERS"],
            state,
            str(version.get("version", "")),
        )
