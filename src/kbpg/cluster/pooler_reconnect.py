"""Replace PgBouncer's server connections without client errors.

RECONNECT aborts the server logins in progress, and PgBouncer counts those as failures: it then rejects clients with
"server login has been failing" (`tag_pool_dirty` and `check_fast_fail` in 1.24.1). A paused PgBouncer starts no login
and queues its clients, so RECONNECT is sent during a brief pause. The pause does not wait for open transactions.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

from kbpg.cluster.login_burst import await_end_of_login_burst
from kbpg.cluster.pooler_pause import TRANSACTION_TIMEOUT, PgBouncerControl
from kbpg.cluster.process_pause import CONSOLE_POLL_INTERVAL, await_no_server_login
from kbpg.common.errors import HostError
from kbpg.common.parallel import parallel_map
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.services import pgbouncer
from kbpg.services.pgbouncer import AdminConsole, ProcessConsole

PAUSE_DURATION = 0.25
"""Seconds to stay paused, in case a login began just before PAUSE and was aborted. By then active clients are
queued, which protects them from being rejected, and `server_login_retry` has passed."""


def reconnect_servers(context: Context, host: Writer, through: str | None = None) -> None:
    """Make PgBouncer reopen every server connection once its transaction has ended. Raises `HostError`.

    With `through`, do so only if some server connection goes to that address.
    """
    with _host_lock(host.name), pgbouncer.console_for(context, host, "RECONNECT") as console:
        if through and all(row["addr"] != through for row in console.show("SERVERS")):
            return
        with _paused(context, host, console):
            parallel_map(_reconnect_process, console.processes)


def _reconnect_process(console: ProcessConsole) -> None:
    await_no_server_login(console)  # in case PgBouncer could not be paused
    console.execute("RECONNECT")


@cache
def _host_lock(host: str) -> threading.Lock:
    """Return the lock for a host's PgBouncer: when both HAProxies are reloaded, each may reconnect it."""
    return threading.Lock()


@contextmanager
def _paused(context: Context, host: Writer, console: AdminConsole) -> Iterator[None]:
    """Keep PgBouncer paused during the context. An existing pause is left in place.

    If the guard cannot start, for example on a full disk, PgBouncer is not paused.
    """
    if _is_paused(console):
        yield
        return
    await_end_of_login_burst(context, host)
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


def _is_paused(console: AdminConsole) -> bool:
    return all(parallel_map(ProcessConsole.is_paused, console.processes))
