"""After a pause or a failover, every busy pool logs in again. With hundreds of databases that takes seconds.

PAUSE would abort those logins, and their pools would then reject clients: see `await_no_server_login`.
"""

from contextlib import suppress

from kbpg.common.errors import HostError
from kbpg.common.meter import StallTimer
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.services import pgbouncer

FEW_DATABASES = 3
"""For that many, the brief wait just before PAUSE is enough. A pool has only one login at a time."""
QUIET_POLLS = 3
"""Consecutive polls without a login. Towards its end, a burst has gaps."""
STALL_TIMEOUT = 10.0
"""Seconds without another server connection. Concurrent logins share the CPU, so even the first one is slow."""
POLL_INTERVAL = 0.2
_CONNECTED_COLUMNS = ("sv_active", "sv_idle", "sv_used", "sv_tested")


def may_have_login_bursts(context: Context) -> bool:
    return len(context.inventory.other_databases) > FEW_DATABASES


def await_end_of_login_burst(context: Context, host: Writer) -> int:
    """Wait while this proxy's pools are logging in, and make progress. Call it before anyone is paused.

    Return the server connections that it has counted, which are none if there are few databases.
    """
    if not may_have_login_bursts(context):
        return 0
    stall = StallTimer(STALL_TIMEOUT)
    most_connected = 0
    quiet_polls = 0
    # If the console is broken, the pause fails too and reports it
    with suppress(HostError), pgbouncer.console_for(context, host, "SHOW POOLS") as console:
        for _ in Poll(STALL_TIMEOUT, POLL_INTERVAL, over=stall.expired):
            pools = console.show("POOLS")
            connected = sum(pool[column] for pool in pools for column in _CONNECTED_COLUMNS)
            most_connected = max(most_connected, connected)
            stall.observe(most_connected)
            quiet_polls = 0 if any(pool["sv_login"] for pool in pools) else quiet_polls + 1
            if quiet_polls == QUIET_POLLS:
                break
    return most_connected
