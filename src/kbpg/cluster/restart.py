"""Restart PostgreSQL on one node through Patroni. For the primary, PgBouncer clients are paused meanwhile."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from kbpg.cluster.clone_size import read_data_size
from kbpg.cluster.patroni_change import OutcomeUnknown, request_patroni_change
from kbpg.cluster.pooler_pause import LENIENT_PAUSE, PauseOptions, pause_clients, pause_time_limit
from kbpg.cluster.replicas import MIN_CLONE_RATE
from kbpg.cluster.startup import raise_if_start_keeps_failing, read_startup_error, start_failure
from kbpg.cluster.switchover import checkpoint, is_standby_leader, resume_when_writable
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.model import POLL_INTERVAL, Runtime
from kbpg.errors import HostError, NotConverged
from kbpg.hosts.host import Output
from kbpg.services.patroni import CLONING_STATE, RESTORING_STATES, NodeFact, primary_from_facts
from kbpg.services.sql_facts import RowsFact
from kbpg.wait import Poll

# --- Timeouts ---


PROGRESS_INTERVAL = 60.0
"""Seconds between progress messages."""


class WaitTimeout:
    """A timeout of `seconds`, starting now."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._began = time.monotonic()

    def has_expired(self) -> bool:
        return time.monotonic() >= self._began + self.seconds


class CloneAwareTimeout(WaitTimeout):
    """A timeout that is extended while Patroni reports a replica as being created, and ends `seconds` after that.

    As for a reinit, the limit is `seconds` plus the time to clone the primary at `MIN_CLONE_RATE`; the primary's size
    is read once. The caller must refresh every node's `NodeFact` before each check. If the initial data comes from a
    backup, whose size is unknown here, the timeout is extended until that restore has to start over.
    """

    def __init__(self, runtime: Runtime, seconds: float) -> None:
        super().__init__(seconds)
        self._runtime, self._after = runtime, seconds
        self._node = NodeFact(runtime.context.inventory.ports.patroni)
        self._size: int | None = None
        self._says_at = self._began
        self._restored = 0

    def has_expired(self) -> bool:
        """Return whether the timeout has expired, and report progress now and then. Raises `HostError`."""
        names, facts = self._runtime.context.db_names, self._runtime.facts
        statuses = {name: facts.get_or_none(self._node, name) for name in names}
        cloned = [name for name, status in statuses.items() if status and status.state == CLONING_STATE]
        if cloned:
            self._extend_for_clone(cloned)
        restoring = [name for name, status in statuses.items() if status and status.state in RESTORING_STATES]
        if self._runtime.context.inventory.site and not any(
            each and each.is_primary for each in statuses.values()
        ):
            restoring += cloned  # from the other site
        if restoring and time.monotonic() >= self._says_at:
            self._says_at = time.monotonic() + PROGRESS_INTERVAL
            self._extend_for_restore(restoring[0])
        return super().has_expired()

    def _extend_for_restore(self, host: str) -> None:
        """Extend the timeout, unless the host's data has shrunk, which means that its last attempt failed."""
        size = read_data_size(self._runtime, host)
        if size < self._restored:
            return
        self._restored = size
        self.seconds = time.monotonic() - self._began + PROGRESS_INTERVAL + self._after
        self._runtime.say(f"{host} is restoring the initial data, {size >> 20} MB so far")

    def _extend_for_clone(self, cloned: list[str]) -> None:
        names = self._runtime.context.db_names
        try:
            leader = primary_from_facts(self._runtime.facts, self._node, names)
        except NotKnown:
            return
        if self._size is None:
            self._size = read_data_size(self._runtime, leader)
        most = self._after + self._size / MIN_CLONE_RATE
        now = time.monotonic()
        waited = now - self._began
        self.seconds = max(self.seconds, round(min(waited + self._after, most)))
        if now >= self._says_at:
            self._says_at = now + PROGRESS_INTERVAL
            verb = "is" if len(cloned) == 1 else "are"
            what = f"{', '.join(cloned)} {verb} cloning {leader}, {self._size >> 20} MB"
            self._runtime.say(f"{what}: waiting up to {max(most - waited, 0) / 60:.0f} more minutes")


# --- Waiting for pg_rewind before Patroni is stopped ---


REWIND_TIMEOUT = 600.0
"""Seconds for Patroni to rejoin a former primary: crash recovery, then pg_rewind."""
REWIND_IDLE_SECONDS = 5.0
"""Seconds without crash recovery or pg_rewind, after which neither is expected. Patroni runs them in sequence,
the first within 4 s of its own start on a busy host."""


@dataclass(frozen=True)
class MendingFact(ShellFact[bool]):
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
    `NotConverged` on timeout, and `HostError` if the connection to the host is lost.
    """
    node, rewinding = NodeFact(runtime.context.inventory.ports.patroni), MendingFact()
    at_work, told = time.monotonic(), False
    for _ in runtime.poll(REWIND_TIMEOUT, each=[host]):
        facts = runtime.refresh_facts({host: (node, rewinding)})
        status = facts.get_or_none(node, host)
        if status and (status.receiving or status.is_replaying_backlog):
            return
        if facts.get_or_none(rewinding, host):
            at_work = time.monotonic()
            if not told:
                runtime.say(f"{host}: waiting for Patroni to finish pg_rewind")
            told = True
        elif time.monotonic() - at_work >= REWIND_IDLE_SECONDS:
            return
    raise NotConverged(f"cannot restart {host}: Patroni is still running pg_rewind", hint="kbpg status")


# --- Restart ---


REJOIN_TIMEOUT = 120.0
"""Seconds for a node to stream again after a restart; crash recovery of a busy node takes a while."""
START_TIMEOUT = 90
"""Seconds for PostgreSQL to start, not counting WAL replay. Without an explicit value Patroni would use
primary_start_timeout, which is 0: a primary would give up the leader lock, and a replica would be reported after
60 s as having failed to restart (`Ha.restart`, patroni/ha.py; `Postgresql.start`, patroni/postgresql/__init__.py)."""
MIN_REPLAY_RATE = 10 << 20
"""Assumed minimum replay speed at startup, in bytes per second. A slower node continues, but kbpg stops waiting."""
RESTARTING_STATES = frozenset({"starting", "restarting", "stopping"})
"""Patroni's states for a PostgreSQL that is in the middle of a restart."""

_TO_REPLAY = """
select pg_wal_lsn_diff(greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()), redo_lsn)::bigint
  from pg_control_checkpoint()
"""


def restart_postgresql(runtime: Runtime, pause_options: PauseOptions = LENIENT_PAUSE) -> dict[str, str]:
    """Restart PostgreSQL on `runtime.place` and wait until Patroni reports it as running.

    A primary is restarted in place. The connected PgBouncers are paused according to `pause_options` until a write
    through their proxy succeeds, for at most `pause_time_limit`. Reports and returns, by proxy, why clients may wait
    longer. Raises `HostError`, or `NotConverged` if transactions do not finish.
    """
    node = NodeFact(runtime.context.inventory.ports.patroni)
    status = runtime.read(node, runtime.place)
    if status is None or not status.is_primary:
        request_restart(runtime, START_TIMEOUT + _estimate_replay_seconds(runtime))
        return {}
    return restart_primary_in_place(runtime, partial(request_restart, runtime, START_TIMEOUT), pause_options)


def restart_primary_in_place(
    runtime: Runtime, restart: Callable[[], None], pause_options: PauseOptions = LENIENT_PAUSE
) -> dict[str, str]:
    """Call `restart` while clients are paused. For the result and the errors, see `restart_postgresql`."""
    if is_standby_leader(runtime, runtime.place):  # its clients write to the other site
        restart()
        return {}
    checkpoint(runtime, runtime.place)
    with pause_clients(
        runtime, runtime.place, f"restart of PostgreSQL on {runtime.place}", pause_options, stays=True
    ) as clients:
        restart()
        ends = clients.since + pause_time_limit(runtime.context)
        _await_start(runtime, ends - time.monotonic())
        late = resume_when_writable(runtime, runtime.place, clients, ends, {})
        runtime.say(
            f"{runtime.place} was restarted in place; clients waited {time.monotonic() - clients.since:.1f} s"
        )
    problems = late | clients.problems
    for name, problem in problems.items():
        runtime.say(f"{name}: {problem}")
    return problems


def _await_start(runtime: Runtime, seconds: float) -> None:
    """Wait for PostgreSQL in a new container. Raises `StartFailed`, so that clients do not wait in vain."""
    node = NodeFact(runtime.context.inventory.ports.patroni)
    for _ in runtime.poll(seconds, each=[runtime.place]):
        if (status := runtime.read(node, runtime.place)) and status.is_running:
            return
        raise_if_start_keeps_failing(runtime)


def _estimate_replay_seconds(runtime: Runtime) -> int:
    """Return how many seconds a replica may replay, from its last restartpoint, before it accepts connections.

    A restartpoint is made first, to shorten both the replay and the shutdown. 0 if PostgreSQL does not respond.
    """
    with suppress(HostError):
        checkpoint(runtime, runtime.place)
    fact = RowsFact(runtime.context.superuser_login(), "to replay", _TO_REPLAY, live=True)
    rows = runtime.read(fact, runtime.place)
    return int(rows[0][0] or 0) // MIN_REPLAY_RATE if rows else 0


def request_restart(runtime: Runtime, seconds: int) -> None:
    """Request the restart, and retry while Patroni is busy with another action, such as a demotion.

    PostgreSQL has `seconds` to start. If Patroni stops waiting for it, or does not respond, it is polled for that
    long again. Raises `StartFailed` if PostgreSQL exits with an error, and otherwise `HostError`.
    """
    node = NodeFact(runtime.context.inventory.ports.patroni)
    before = runtime.facts.get_or_none(node, runtime.place)
    for _ in Poll(REJOIN_TIMEOUT, POLL_INTERVAL):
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
    node = NodeFact(runtime.context.inventory.ports.patroni)
    for _ in runtime.poll(seconds, each=[runtime.place]):
        found = runtime.read(node, runtime.place)
        if found and found.is_running and found.started != former:
            return True
        if found and not found.is_running and found.state not in RESTARTING_STATES:
            return False
    return False
