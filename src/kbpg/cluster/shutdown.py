"""Keep a planned shutdown of PostgreSQL short, and keep clients paused for as long as it makes progress."""

import math
import threading
import time
from contextlib import suppress

lazy from psycopg.sql import SQL

from kbpg.cluster.pooler_pause import PoolerPause, pause_time_limit
from kbpg.common.errors import HostError, Refused
from kbpg.common.meter import format_estimate
from kbpg.common.parallel import run_in_background
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.services.checkpointer import NO_DEADLINE, SAMPLE_INTERVAL, CheckpointerWatch
from kbpg.services.patroni import read_node

FENCE_HINT = "if the primary hangs, use kbpg failover fence"

# --- Before clients are paused ---


CHECKPOINT_STALL_TIMEOUT = 600.0
SHORT_CHECKPOINT = 2.0
"""Seconds. A checkpoint that takes no longer is not repeated."""
MAX_CHECKPOINTS = 10
SHRINKING = 0.9
GROWING = 1.25
"""Between these ratios to the previous checkpoint, the duration counts as steady."""
WAIT_FACTOR = 4
"""query_wait_timeout must cover this many checkpoints: a running one, Patroni's, the shutdown's, and a margin."""
MIN_CHECKPOINT_LIMIT = 5.0
"""Seconds that a checkpoint may take, however low query_wait_timeout is."""


def prepare_shutdown(runtime: Runtime, primary: str) -> float:
    """Shorten the primary's last checkpoint, and return its expected duration in seconds.

    Raises `Refused` if paused clients could time out during it, and `HostError`.
    """
    seconds = checkpoint(runtime, primary)
    if seconds > _checkpoint_limit(runtime.context):
        raise _wait_is_too_long(runtime.context, primary, seconds)
    if seconds > SHORT_CHECKPOINT:
        runtime.report(
            f"clients will wait about {format_estimate(seconds)} for the last checkpoint on {primary}"
        )
    return seconds


def _checkpoint_limit(context: Context) -> float:
    timeout = context.inventory.pgbouncer.query_wait_timeout or math.inf
    return max(timeout / WAIT_FACTOR, MIN_CHECKPOINT_LIMIT)


def _wait_is_too_long(context: Context, primary: str, seconds: float) -> Refused:
    timeout = context.inventory.pgbouncer.query_wait_timeout
    needed = 60 * math.ceil(WAIT_FACTOR * GROWING * seconds / 60)
    return Refused(
        f"clients would wait about {format_estimate(seconds)} for the last checkpoint on {primary}, "
        "so it was not shut down",
        detail=[
            "repeated checkpoints do not get short enough: pages are modified as fast as the disk writes them",
            "the wait may triple if writes bypass PgBouncer, "
            f"and queries fail after {timeout} s (pgbouncer.query_wait_timeout)",
        ],
        hint="try again with fewer writes; or, to accept the wait, "
        f"set pgbouncer.query_wait_timeout to {needed} in the inventory and run kbpg step 04 first",
    )


def checkpoint(runtime: Runtime, host: str) -> float:
    """Repeat CHECKPOINT until its duration is short or steady, and return the last duration in seconds.

    Each one writes what was modified during the one before. On a replica they are restartpoints.
    Raises `HostError`, or `Refused` if the node has stalled.
    """
    seconds = _time_checkpoint(runtime, host, expected_seconds=0.0)
    for _ in range(MAX_CHECKPOINTS - 1):
        if seconds <= SHORT_CHECKPOINT:
            break
        runtime.report(f"the checkpoint on {host} took {format_estimate(seconds)}; repeating it")
        previous = seconds
        seconds = _time_checkpoint(runtime, host, expected_seconds=previous)
        is_shrinking = seconds < SHRINKING * previous
        may_outgrow_limit = GROWING * previous < seconds <= _checkpoint_limit(runtime.context)
        if not (is_shrinking or may_outgrow_limit):
            break
    return seconds


def try_checkpoint(runtime: Runtime, host: str) -> None:
    """Shorten a shutdown that must happen even if PostgreSQL is down or has stalled."""
    with suppress(HostError, Refused):
        checkpoint(runtime, host)


def _time_checkpoint(runtime: Runtime, host: str, expected_seconds: float) -> float:
    def execute() -> float:
        began = time.monotonic()
        # checkpointer.sh looks for the process title
        settings = SQL("SET statement_timeout = 0; SET update_process_title = on")
        login = runtime.context.superuser_login()
        sql.execute(runtime.hosts[host], login, settings, SQL("CHECKPOINT"), seconds=NO_DEADLINE)
        return time.monotonic() - began

    running = run_in_background(execute)
    watch = CheckpointerWatch(runtime, host, "checkpoint", expected_seconds)
    if not watch.wait_for(running, CHECKPOINT_STALL_TIMEOUT, lambda: require_not_stalled(runtime, host)):
        reason = f"the checkpoint has made no progress for {CHECKPOINT_STALL_TIMEOUT:g} s"
        raise HostError(host, reason, hint=FENCE_HINT)
    try:
        return running.result()
    except HostError as error:
        runtime.require_connected([host])  # a lost SSH session is no reason to fence
        error.hint = error.hint or FENCE_HINT
        raise


def require_not_stalled(runtime: Runtime, primary: str) -> None:
    node = read_node(runtime, primary)
    if node and node.progress.blocks_writes:
        raise Refused(
            f"{primary} cannot shut down cleanly: {node.progress.describe_stall()}",
            hint="kbpg failover fence",
        )


# --- While clients are paused ---


class PauseDeadline:
    """A context manager that extends a pause, so that `pause_time_limit` counts from the shutdown's last progress.

    Patroni cannot cancel a shutdown. Clients that resumed during it would prolong it, and then be disconnected.
    """

    def __init__(self, runtime: Runtime, primary: str, clients: PoolerPause, expected_seconds: float) -> None:
        self._runtime = runtime
        self._clients = clients
        self._expected_seconds = expected_seconds
        self._watch = CheckpointerWatch(runtime, primary, "last checkpoint", expected_seconds)
        self._limit = pause_time_limit(runtime.context)
        self._over = threading.Event()

    @property
    def ends(self) -> float:
        return self._clients.ends

    def __enter__(self) -> PauseDeadline:
        if self._expected_seconds > SHORT_CHECKPOINT:
            self._allow(self._expected_seconds)  # in advance, in case the guards lose contact with kbpg
        run_in_background(self._follow_checkpointer)
        return self

    def __exit__(self, *exc: object) -> None:
        self._over.set()

    def _follow_checkpointer(self) -> None:
        while not self._over.wait(SAMPLE_INTERVAL):
            if self._watch.has_advanced() and not self._over.is_set():
                self._allow(SAMPLE_INTERVAL)

    def _allow(self, seconds: float) -> None:
        """Give the checkpoint this long from now."""
        self._runtime.expect_downtime(seconds)
        needed = time.monotonic() + seconds + self._limit
        while self.ends < needed:
            self._clients.extend()
