"""Restart PostgreSQL on one node through Patroni. For the primary, PgBouncer clients are paused meanwhile."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass

from kbpg.cluster.patroni_change import OutcomeUnknown, change_by_rest
from kbpg.cluster.pooler_pause import LENIENT, PauseOptions, bound, pause_clients
from kbpg.cluster.replicas import CLONE_RATE, RoomFact
from kbpg.cluster.switchover import Search, checkpoint
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.model import INTERVAL, Site
from kbpg.errors import HostError, NotConverged
from kbpg.hosts.host import Output
from kbpg.services.layout import layout
from kbpg.services.patroni import CREATING, RESTORING, NodeFact, leader_of
from kbpg.services.sql_facts import RowsFact

# --- Timeouts ---


SAY_EVERY = 60.0
"""Seconds between progress messages."""


class Patience:
    """A timeout of `seconds`, starting now."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._began = time.monotonic()

    def over(self) -> bool:
        return time.monotonic() >= self._began + self.seconds


class ClonePatience(Patience):
    """A timeout that is extended while Patroni reports a replica as being created, and ends `seconds` after that.

    As for a reinit, the limit is `seconds` plus the time to clone the primary at `MIN_CLONE_RATE`; the primary's size
    is read once. The caller must refresh every node's `NodeFact` before each check. If the initial data comes from a
    backup, whose size is unknown here, the timeout is extended until that restore has to start over.
    """

    def __init__(self, site: Site, seconds: float) -> None:
        super().__init__(seconds)
        self._site, self._after = site, seconds
        self._node = NodeFact(site.context.inventory.ports.patroni)
        self._size: int | None = None
        self._says_at = self._began
        self._restored = 0

    def over(self) -> bool:
        """Return whether the timeout has expired, and report progress now and then. Raises `HostError`."""
        names, facts = self._site.context.db_names, self._site.facts
        statuses = {name: facts.known(self._node, name) for name in names}
        cloned = [name for name, status in statuses.items() if status and status.state == CREATING]
        if cloned:
            self._go_on(cloned)
        restoring = [name for name, status in statuses.items() if status and status.state in RESTORING]
        if restoring and time.monotonic() >= self._says_at:
            self._says_at = time.monotonic() + SAY_EVERY
            self._await_restore(restoring[0])
        return super().over()

    def _await_restore(self, host: str) -> None:
        """Extend the timeout, unless the host's data has shrunk, which means that its last attempt failed."""
        size = self._size_on(host)
        if size < self._restored:
            return
        self._restored = size
        self.seconds = time.monotonic() - self._began + SAY_EVERY + self._after
        self._site.say(f"{host} is restoring the initial data from a backup, {size >> 20} MB so far")

    def _go_on(self, cloned: list[str]) -> None:
        names = self._site.context.db_names
        try:
            leader = leader_of(self._site.facts, self._node, names)
        except NotKnown:
            return
        if self._size is None:
            self._size = self._size_on(leader)
        most = self._after + self._size / CLONE_RATE
        now = time.monotonic()
        waited = now - self._began
        self.seconds = max(self.seconds, round(min(waited + self._after, most)))
        if now >= self._says_at:
            self._says_at = now + SAY_EVERY
            verb = "is" if len(cloned) == 1 else "are"
            what = f"{', '.join(cloned)} {verb} cloning {leader}, {self._size >> 20} MB"
            self._site.say(f"{what}: waiting up to {max(most - waited, 0) / 60:.0f} more minutes")

    def _size_on(self, leader: str) -> int:
        """Return the size in bytes of a host's data directory, or 0 if unknown."""
        paths = layout(self._site.context)
        room = RoomFact(paths.data, paths.pgdata)
        return (self._site.look({leader: (room,)}).known(room, leader) or (0, 0))[0]


# --- Waiting for pg_rewind before Patroni is stopped ---


REWIND_DEADLINE = 600.0
"""Seconds for Patroni to rejoin a former primary: crash recovery, then pg_rewind."""
QUIET = 5.0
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


def await_rewind(site: Site, host: str) -> None:
    """Wait until the replica `host` is streaming, or Patroni has stopped working on its data.

    An interrupted pg_rewind leaves data that PostgreSQL cannot start on, and the node needs a new clone. Raises
    `NotConverged` on timeout, and `HostError` if the connection to the host is lost.
    """
    node, mending = NodeFact(site.context.inventory.ports.patroni), MendingFact()
    at_work, told = time.monotonic(), False
    for _ in site.poll(REWIND_DEADLINE, each=[host]):
        facts = site.look({host: (node, mending)})
        status = facts.known(node, host)
        if status and status.receiving:
            return
        if facts.known(mending, host):
            at_work = time.monotonic()
            if not told:
                site.say(f"{host}: waiting for Patroni to finish pg_rewind")
            told = True
        elif time.monotonic() - at_work >= QUIET:
            return
    raise NotConverged(f"cannot restart {host}: Patroni is still running pg_rewind", hint="kbpg status")


# --- Restart ---


RETURN_DEADLINE = 120.0
"""Seconds for a node to stream again after a restart; crash recovery of a busy node takes a while."""
START_TIMEOUT = 90
"""Seconds for PostgreSQL to start, not counting WAL replay. Without an explicit value Patroni would use
primary_start_timeout, which is 0: a primary would give up the leader lock, and a replica would be reported after
60 s as having failed to restart (`Ha.restart`, patroni/ha.py; `Postgresql.start`, patroni/postgresql/__init__.py)."""
REPLAY_RATE = 10 << 20
"""Assumed minimum replay speed at startup, in bytes per second. A slower node continues, but kbpg stops waiting."""
STARTING = frozenset({"starting", "restarting", "stopping"})
"""Patroni's states for a PostgreSQL that is in the middle of a restart."""

_TO_REPLAY = """
select pg_wal_lsn_diff(greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()), redo_lsn)::bigint
  from pg_control_checkpoint()
"""


def restart_postgresql(site: Site, pause_options: PauseOptions = LENIENT) -> dict[str, str]:
    """Restart PostgreSQL on `site.place` and wait until Patroni reports it as running.

    A primary is restarted in place. The connected PgBouncers are paused according to `pause_options` until a write
    through their proxy succeeds, for at most `pause_time_limit`. Reports and returns, by proxy, why clients may wait
    longer. Raises `HostError`, or `NotConverged` if transactions do not finish.
    """
    node = NodeFact(site.context.inventory.ports.patroni)
    status = site.look({site.place: [node]}).known(node)
    if status is None or not status.leads:
        _ask(site, START_TIMEOUT + _replay(site))
        return {}
    checkpoint(site, site.place)
    with pause_clients(
        site, site.place, f"restart of PostgreSQL on {site.place}", pause_options, stays=True
    ) as clients:
        _ask(site, START_TIMEOUT)
        search = Search(site, site.place, clients.go_on)
        late = search.run(list(clients.each), clients.since + bound(site.context))
        site.say(
            f"{site.place} was restarted in place; clients waited {time.monotonic() - clients.since:.1f} s"
        )
    problems = {name: search.missed(name) for name in late} | clients.problems
    for name, problem in problems.items():
        site.say(f"{name}: {problem}")
    return problems


def _replay(site: Site) -> int:
    """Return how many seconds a replica may replay, from its last restartpoint, before it accepts connections.

    A restartpoint is made first, to shorten both the replay and the shutdown. 0 if PostgreSQL does not respond.
    """
    with suppress(HostError):
        checkpoint(site, site.place)
    fact = RowsFact(site.context.superuser(), "to replay", _TO_REPLAY, live=True)
    rows = site.look({site.place: [fact]}).known(fact, site.place)
    return int(rows[0][0] or 0) // REPLAY_RATE if rows else 0


def _ask(site: Site, seconds: int) -> None:
    """Request the restart, and retry while Patroni is busy with another action, such as a demotion.

    PostgreSQL has `seconds` to start. If Patroni stops waiting for it, or does not respond, it is polled for that
    long again. Raises `HostError` if it does not start.
    """
    node = NodeFact(site.context.inventory.ports.patroni)
    before = site.facts.known(node, site.place)
    ends = time.monotonic() + RETURN_DEADLINE
    while True:
        try:
            change_by_rest(
                site.context, site.host, "POST", "/restart", {"timeout": seconds}, seconds + RETURN_DEADLINE
            )
            return
        except OutcomeUnknown as unknown:
            if not _started(site, before.started if before else "", seconds):
                unknown.hint = f"kbpg logs {site.place} patroni"
                raise
            return
        except HostError as error:
            if "already in progress" not in error.reason or time.monotonic() > ends:
                raise
        time.sleep(INTERVAL)


def _started(site: Site, former: str, seconds: float) -> bool:
    """Wait for a running postmaster other than the one started at `former`, and return whether there is one.

    Patroni reports a failed restart while PostgreSQL is still replaying, but lets it continue. The wait ends early if
    PostgreSQL is no longer starting.
    """
    node = NodeFact(site.context.inventory.ports.patroni)
    for _ in site.poll(seconds, each=[site.place]):
        found = site.look({site.place: [node]}).known(node, site.place)
        if found and found.runs and found.started != former:
            return True
        if found and not found.runs and found.state not in STARTING:
            return False
    return False
