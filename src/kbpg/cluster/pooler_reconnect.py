"""Replace PgBouncer's server connections without client errors.

RECONNECT aborts the server logins in progress, and PgBouncer counts those as failures: it then rejects clients with
"server login has been failing" (`tag_pool_dirty` and `check_fast_fail` in 1.24.1). A paused PgBouncer starts no login
and queues its clients, so RECONNECT is sent during a brief pause. The pause does not wait for open transactions.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING, Any

from kbpg.cluster.pooler_pause import (
    CONSOLE_POLL_INTERVAL,
    TRANSACTION_TIMEOUT,
    PgBouncerControl,
    await_no_server_login,
)
from kbpg.engine.context import Context
from kbpg.errors import HostError
from kbpg.hosts import sql
from kbpg.hosts.host import Writer
from kbpg.services import pgbouncer
from kbpg.wait import Poll

if TYPE_CHECKING:
    import psycopg

PAUSE_DURATION = 0.25
"""Seconds to stay paused, in case a login began just before PAUSE and was aborted. By then active clients are
queued, which protects them from being rejected, and `server_login_retry` has passed."""


def reconnect_servers(context: Context, host: Writer, through: str | None = None) -> None:
    """Make PgBouncer reopen every server connection once its transaction has ended. Raises `HostError`.

    With `through`, do so only if some server connection goes to that address.
    """
    import psycopg

    login = pgbouncer.console_login(context)
    try:
        with _host_lock(host.name), sql.connect(host, login, pooled=True) as console:
            if through and all(
                row["addr"] != through for row in pgbouncer.fetch_show_rows(console, "SERVERS")
            ):
                return
            with _paused(context, host, console):
                await_no_server_login(console)  # in case PgBouncer could not be paused
                pgbouncer.execute_on_console(host, console, "RECONNECT")
    except (OSError, psycopg.Error) as error:
        raise HostError(
            host.name, f"could not run RECONNECT on PgBouncer: {sql.short_error_message(error)}"
        ) from error


@cache
def _host_lock(host: str) -> threading.Lock:
    """Return the lock for a host's PgBouncer: when both HAProxies are reloaded, each may reconnect it."""
    return threading.Lock()


@contextmanager
def _paused(context: Context, host: Writer, console: psycopg.Connection[Any]) -> Iterator[None]:
    """Keep PgBouncer paused during the context. An existing pause is left in place.

    If the guard cannot start, for example on a full disk, PgBouncer is not paused.
    """
    if _is_paused(console):
        yield
        return
    control = PgBouncerControl(context, host)
    try:
        with suppress(HostError):
            control.prepare_pause("a reconnect", "")
            control.send_heartbeat()
            control.pause()
            for _ in Poll(TRANSACTION_TIMEOUT, CONSOLE_POLL_INTERVAL):
                if control.wait_until_paused(0) or _is_paused(console):
                    break
        control.send_heartbeat()
        yield
        time.sleep(PAUSE_DURATION)
    finally:
        control.resume_clients()
        control.close()
    if control.problem:
        raise HostError(host.name, control.problem)


def _is_paused(console: psycopg.Connection[Any]) -> bool:
    """Return whether PAUSE is in effect, which it is before the open transactions have ended."""
    return any(
        row["key"] == "paused" and row["value"] == "yes"
        for row in pgbouncer.fetch_show_rows(console, "STATE")
    )
