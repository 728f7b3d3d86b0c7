"""PostgreSQL is restarted on one node, through Patroni; where it leads, clients of the PgBouncers wait meanwhile."""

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

# --- How long a wait lasts: to a deadline, which a replica that is visibly being cloned puts off ---


SAY_EVERY = 60.0
"""Seconds between two lines about what is waited for."""


class Patience:
    """A wait of `seconds`, from now on."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._began = time.monotonic()

    def over(self) -> bool:
        """Return whether the wait has ended."""
        return time.monotonic() >= self._began + self.seconds


class ClonePatience(Patience):
    """A wait that goes on while Patroni says of a replica that it is being created, and for `seconds` after that.

    At most for `seconds` and what a clone of the leader's data takes at `CLONE_RATE`: the rule of a reinit. Whoever
    waits looks at every node's `NodeFact` before each question; the leader's size is asked once. Where the first data
    comes from a backup, whose size is not known here, the wait goes on until that has to begin anew.
    """

    def __init__(self, site: Site, seconds: float) -> None:
        super().__init__(seconds)
        self._site, self._after = site, seconds
        self._node = NodeFact(site.context.inventory.ports.patroni)
        self._size: int | None = None
        self._says_at = self._began
        self._restored = 0

    def over(self) -> bool:
        """Return whether the wait has ended, and say from time to time for whom it goes on. Raises `HostError`."""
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
        """Wait on, unless this host has less data than it had before: its last try has failed."""
        size = self._size_on(host)
        if size < self._restored:
            return
        self._restored = size
        self.seconds = time.monotonic() - self._began + SAY_EVERY + self._after
        self._site.say(f"{host} restores the first data from a backup, {size >> 20} MB so far")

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
            verb = "clones" if len(cloned) == 1 else "clone"
            what = f"{', '.join(cloned)} {verb} the data of {leader}, {self._size >> 20} MB"
            self._site.say(f"{what}: waiting, {max(most - waited, 0) / 60:.0f} minutes more at most")

    def _size_on(self, leader: str) -> int:
        """Return the bytes of a host's data directory, 0 where it does not tell."""
        paths = layout(self._site.context)
        room = RoomFact(paths.data, paths.pgdata)
        return (self._site.look({leader: (room,)}).known(room, leader) or (0, 0))[0]


# --- Data that Patroni mends: whoever stops Patroni waits for it ---


REWIND_DEADLINE = 600.0
"""Seconds for Patroni to bring back a former leader: crash recovery, then pg_rewind."""
QUIET = 5.0
"""Seconds without a program at work on the data, after which none is expected: Patroni starts them one after another,
the first within 4 s of its own start on a busy host."""


@dataclass(frozen=True)
class MendingFact(ShellFact[bool]):
    """Whether pg_rewind, or PostgreSQL's crash recovery for it, runs on a host."""

    key = "data mended"
    live = True
    # The brackets keep the pattern from what it finds: it is in the command lines of grep and of the shell too
    script = "grep -alsE '[p]g_rewind|[-]-single' /proc/[0-9]*/cmdline; true"

    def parse(self, output: Output) -> bool:
        """Read the answer."""
        return bool(output.stdout.strip())


def await_rewind(site: Site, host: str) -> None:
    """Wait until the replica `host` streams, or Patroni has done what it can for its data.

    A pg_rewind that is broken off leaves data on which PostgreSQL does not start again: only a new clone helps then.
    Raises `NotConverged` where it goes on for too long, and the `HostError` of a host whose connection has ended.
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
                site.say(f"{host}: waiting until Patroni has rewound its data")
            told = True
        elif time.monotonic() - at_work >= QUIET:
            return
    raise NotConverged(f"{host} is not restarted: Patroni still rewinds its data", hint="kbpg status")


# --- PostgreSQL restarted on every node that waits for it, while clients wait ---


RETURN_DEADLINE = 120.0
"""Seconds for a node to stream again after a restart: crash recovery of a busy node takes a while."""
START_TIMEOUT = 90
"""Seconds for PostgreSQL to start, besides what it replays first. Without a word of ours that would be
primary_start_timeout, which is 0: a leader would give its leadership away, and of a replica Patroni would say after
60 s that the restart has failed (`Ha.restart`, patroni/ha.py; `Postgresql.start`, patroni/postgresql/__init__.py)."""
REPLAY_RATE = 10 << 20
"""Bytes of WAL a second that a node replays at least as it starts; what is slower goes on, but is not waited for."""
STARTING = frozenset({"starting", "restarting", "stopping"})
"""What Patroni says of a PostgreSQL that is on its way."""

_TO_REPLAY = """
select pg_wal_lsn_diff(greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()), redo_lsn)::bigint
  from pg_control_checkpoint()
"""


def restart_postgresql(site: Site, pause_options: PauseOptions = LENIENT) -> dict[str, str]:
    """Restart PostgreSQL on `site.place` and return when Patroni says that it runs.

    A leader is restarted in place; clients of the connected PgBouncers wait, as `pause_options` say, until a write
    through their proxy has succeeded, and for the bound of a pause at most. Returns what is known of clients that may
    wait longer, by proxy, and says it. Raises `HostError`, `NotConverged` where transactions do not end.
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
    """Return for how many seconds a replica may replay before it takes connections again: from its last restartpoint.

    One is made first, so that this, and the shutdown, are short. 0 where PostgreSQL does not answer.
    """
    with suppress(HostError):
        checkpoint(site, site.place)
    fact = RowsFact(site.context.superuser(), "to replay", _TO_REPLAY, live=True)
    rows = site.look({site.place: [fact]}).known(fact, site.place)
    return int(rows[0][0] or 0) // REPLAY_RATE if rows else 0


def _ask(site: Site, seconds: int) -> None:
    """Ask Patroni, and again where it still does something else with PostgreSQL, such as to demote it.

    PostgreSQL has `seconds` to start. Where Patroni does not wait for it, or gives no answer, it is looked at for as
    long again. Raises `HostError` where it does not start.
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
    """Wait until another PostgreSQL runs than the one that was started at `former`; return whether one does.

    Patroni says of one that still replays that its restart has failed, and goes on. Not waited for is one that is not
    on its way any more.
    """
    node = NodeFact(site.context.inventory.ports.patroni)
    for _ in site.poll(seconds, each=[site.place]):
        found = site.look({site.place: [node]}).known(node, site.place)
        if found and found.runs and found.started != former:
            return True
        if found and not found.runs and found.state not in STARTING:
            return False
    return False
