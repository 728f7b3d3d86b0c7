"""Restart PostgreSQL on one node through Patroni. For the primary, PgBouncer clients are paused meanwhile."""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from kbpg.cluster.client_pause import LENIENT_PAUSE, PauseOptions, pause_clients
from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.patroni_change import OutcomeUnknown, request_patroni_change
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.shutdown import PauseDeadline, checkpoint, prepare_shutdown
from kbpg.cluster.startup import raise_if_start_keeps_failing, read_startup_error, start_failure
from kbpg.cluster.switchover import is_standby_leader, resume_when_writable
from kbpg.common.errors import HostError, NotConverged
from kbpg.engine.facts import ShellFact
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.services.patroni import NodeFact, read_node

# --- Waiting for pg_rewind before Patroni is stopped ---


REWIND_TIMEOUT = 600.0
"""Seconds without progress in the crash recovery or pg_rewind of a former primary."""
REWIND_IDLE_SECONDS = 5.0
"""Seconds without crash recovery or pg_rewind, after which neither is expected. Patroni runs them in sequence,
the first within 4 s of its own start on a busy host."""


@dataclass(frozen=True)
class RewindRunningFact(ShellFact[bool]):
    """Whether pg_rewind, or the crash recovery that precedes it, is running on a host."""

    key = "rewind running"
    live = True
    # The brackets keep the pattern from matching the command lines of grep and of the shell
    script = "grep -alsE '[p]g_rewind|[-]-single' /proc/[0-9]*/cmdline; true"

    def parse(self, output: Output) -> bool:
        return bool(output.stdout.strip())


def await_rewind(runtime: Runtime, host: str) -> None:
    """Wait until the replica `host` is streaming, or Patroni has stopped working on its data.

    An interrupted pg_rewind leaves data that PostgreSQL cannot start on, and the node needs a new clone. Raises
    `NotConverged` if it stalls, and `HostError` if the connection to the host is lost.
    """
    node = NodeFact(runtime.context.inventory.ports.patroni)
    rewinding = RewindRunningFact()
    last_active = time.monotonic()
    reported = False
    for _ in poll_while_advancing(runtime, [host], REWIND_TIMEOUT):
        facts = runtime.refresh_facts({host: (node, rewinding)})
        status = facts.get_or_none(node, host)
        if status and (status.receiving or status.is_replaying_backlog):
            return
        if facts.get_or_none(rewinding, host):
            last_active = time.monotonic()
            if not reported:
                runtime.report(f"{host}: waiting for Patroni to finish pg_rewind")
            reported = True
        elif time.monotonic() - last_active >= REWIND_IDLE_SECONDS:
            return
    raise NotConverged(f"cannot restart {host}: Patroni is still running pg_rewind", hint="kbpg status")


# --- Restart ---


REJOIN_TIMEOUT = 120.0
"""Seconds without progress, until a node streams again after a restart."""
START_TIMEOUT = 90
"""Seconds for PostgreSQL to start, not counting WAL replay. Without an explicit value Patroni would use
primary_start_timeout, which is 0: a primary would give up the leader lock, and a replica would be reported after
60 s as having failed to restart (`Ha.restart`, patroni/ha.py; `Postgresql.start`, patroni/postgresql/__init__.py)."""
RESTARTING_STATES = frozenset({"starting", "restarting", "stopping"})
"""Patroni's states for a PostgreSQL that is in the middle of a restart."""


def restart_postgresql(runtime: Runtime, pause_options: PauseOptions = LENIENT_PAUSE) -> dict[str, str]:
    """Restart PostgreSQL on `runtime.place` and wait until Patroni reports it as running.

    A primary is restarted in place. The connected PgBouncers are paused according to `pause_options` until a write
    through their proxy succeeds, or until the `PauseDeadline`. Reports and returns, by proxy, why clients may wait
    longer. Raises `HostError`, `LongTransactions`, or `Refused` for a long checkpoint.
    """
    status = read_node(runtime, runtime.place)
    if status is None or not status.is_primary:
        with suppress(HostError):  # a restartpoint shortens both the shutdown and the replay
            checkpoint(runtime, runtime.place)
        with draining_replica(runtime, runtime.place):
            request_restart(runtime, START_TIMEOUT)
        return {}
    return restart_primary_in_place(runtime, partial(request_restart, runtime, START_TIMEOUT), pause_options)


def restart_primary_in_place(
    runtime: Runtime, restart: Callable[[], None], pause_options: PauseOptions = LENIENT_PAUSE
) -> dict[str, str]:
    """Call `restart` while clients are paused. For the result and the errors, see `restart_postgresql`."""
    if is_standby_leader(runtime, runtime.place):  # its clients write to the other site
        with draining_replica(runtime, runtime.place):
            restart()
        return {}
    checkpoint_seconds = prepare_shutdown(runtime, runtime.place)
    with pause_clients(
        runtime, runtime.place, f"restart of PostgreSQL on {runtime.place}", pause_options, stays=True
    ) as clients:
        with PauseDeadline(runtime, runtime.place, clients, checkpoint_seconds) as deadline:
            restart()
        _await_start(runtime, deadline.ends - time.monotonic())
        late = resume_when_writable(runtime, runtime.place, clients, deadline.ends, {})
        runtime.report(
            f"{runtime.place} was restarted in place; clients waited {time.monotonic() - clients.since:.1f} s"
        )
    problems = late | clients.problems
    for name, problem in problems.items():
        runtime.report(f"{name}: {problem}")
    return problems


def _await_start(runtime: Runtime, seconds: float) -> None:
    """Wait for PostgreSQL in a new container. Raises `StartFailed`, so that clients do not wait in vain."""
    for _ in runtime.poll(seconds, each=[runtime.place]):
        if (status := read_node(runtime, runtime.place)) and status.is_running:
            return
        raise_if_start_keeps_failing(runtime)


def request_restart(runtime: Runtime, seconds: int) -> None:
    """Request the restart, and retry while Patroni is busy with another action, such as a demotion.

    Patroni waits `seconds` for PostgreSQL to start, and kbpg then until it has made no progress for that long.
    Raises `StartFailed` if PostgreSQL exits with an error, and otherwise `HostError`.
    """
    node = NodeFact(runtime.context.inventory.ports.patroni)
    before = runtime.facts.get_or_none(node, runtime.place)
    for _ in poll_while_advancing(runtime, [runtime.place], REJOIN_TIMEOUT):
        try:
            request_patroni_change(
                runtime.context,
                runtime.host,
                "POST",
                "/restart",
                {"timeout": seconds},
                seconds + REJOIN_TIMEOUT,
            )
            return
        except OutcomeUnknown as unknown:
            if not _await_new_postmaster(runtime, before.started if before else "", seconds):
                if fatal := read_startup_error(runtime, runtime.place):
                    raise start_failure(runtime.place, fatal) from unknown
                unknown.hint = f"kbpg logs --host {runtime.place} patroni"
                raise
            return
        except HostError as error:
            if "already in progress" not in error.reason:
                raise
            busy = error
    raise busy


def _await_new_postmaster(runtime: Runtime, former: str, seconds: float) -> bool:
    """Wait for a running postmaster other than the one started at `former`, and return whether there is one.

    Patroni reports a failed restart while PostgreSQL is still replaying, but lets it continue. The wait ends early if
    PostgreSQL is no longer starting.
    """
    for _ in poll_while_advancing(runtime, [runtime.place], seconds):
        found = read_node(runtime, runtime.place)
        if found and found.is_running and found.started != former:
            return True
        if found and not found.is_running and found.state not in RESTARTING_STATES:
            return False
    return False
