"""Planned handover of the leadership, through Patroni, while the clients of the PgBouncers wait."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace

from kbpg.cluster.patroni_change import PatroniRefused, change_by_rest, require_quorum, wake
from kbpg.cluster.pooler_pause import LENIENT, PauseOptions, PoolerPause, bound, pause_clients
from kbpg.cluster.replicas import any_will_do, await_fitness, choose
from kbpg.cluster.rewinds import await_rewinds
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import INTERVAL, Site
from kbpg.errors import HostError, KbpgError, LockLost, NotConverged
from kbpg.hosts import sql
from kbpg.hosts.host import Reader
from kbpg.services.patroni import NodeFact, leader_of, member_name

# --- Whether a node takes writes, seen through each proxy: a write that is there to stay, and no table for it ---


TRY_EVERY = 0.1
"""Seconds between two tries."""
TRIES = 8
"""Tries through one proxy at a time."""
WRITE_TIMEOUT = 3.0
"""Seconds for one try, the commit's wait for a replica included."""

# A message in the WAL is a write like any other: the commit waits for the synchronous standbys, and a replica
# refuses it. Nothing reads it: there is no logical decoding here.
_WRITE = "select host(inet_server_addr()), pg_logical_emit_message(true, 'kbpg', 'written through a proxy')"


@dataclass
class Search:
    """A wait for `leader` to take writes through each of some proxies.

    `reached` is called with each proxy once it does, in a thread. `stop` ends the wait early.
    """

    site: Site
    leader: str
    reached: Callable[[str], None]
    stop: threading.Event = field(default_factory=threading.Event)
    seen: dict[str, str] = field(default_factory=dict)
    """Why the last try through each proxy failed."""

    def run(self, proxies: Sequence[str], ends: float) -> list[str]:
        """Return the proxies through which it does not take writes at `ends` (monotonic)."""
        found = {name: threading.Event() for name in proxies}
        threads = [_thread(self._look, name, event, ends) for name, event in found.items()]
        for thread in threads:
            thread.join()
        return [name for name, event in found.items() if not event.is_set()]

    def missed(self, name: str) -> str:
        """Return that no write came through this proxy, and what was seen instead."""
        return f"no write reached {self.leader} through it: {self.seen.get(name, 'no try came to an end')}"

    def _look(self, name: str, found: threading.Event, ends: float) -> None:
        """Begin a try every `INTERVAL`, whatever became of the others: HAProxy may hold one for seconds."""
        tries: list[threading.Thread] = []
        while not (found.is_set() or self.stop.is_set()) and time.monotonic() < ends:
            tries = [thread for thread in tries if thread.is_alive()]
            if len(tries) < TRIES:
                tries.append(_thread(self._try, name, found))
            found.wait(TRY_EVERY)

    def _try(self, name: str, found: threading.Event) -> None:
        wanted = str(self.site.context.inventory.host(self.leader).address)
        try:
            with written(self.site.context, self.site.hosts[name]) as where:
                if where == wanted and not self.stop.is_set():
                    self.reached(name)
                    found.set()
                self.seen[name] = f"writes still go to {where}"
        except HostError as error:
            self.seen[name] = error.reason


def _thread(work: Callable[..., None], *args: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=args, daemon=True)
    thread.start()
    return thread


@contextmanager
def written(context: Context, proxy: Reader) -> Iterator[str]:
    """Write through HAProxy on `proxy` and yield the address of who took it. Raises `HostError`.

    The connection is closed at the end of the context, because that takes longer than the write.
    """
    import psycopg

    user, port = context.credentials.superuser, context.inventory.ports.primary
    login = context.login(user, "superuser_password", "postgres", port)
    try:
        with sql.connect(proxy, login, seconds=WRITE_TIMEOUT) as connection:
            yield str(sql.ask(connection, _WRITE)[0][0])
    except (OSError, psycopg.Error) as error:
        raise HostError(proxy.name, sql.short(error)) from error


def first_to_lead(site: Site, names: Sequence[str], ends: float, stop: threading.Event) -> str | None:
    """Return the first of these replicas whose PostgreSQL leaves recovery; None where none does until `ends`.

    `ends` is monotonic; `stop` ends the wait early. Every look is a connection of its own: one that is there
    already may not notice for seconds that its server stands still.
    """
    found: list[str] = []
    over = threading.Event()

    def watch(name: str) -> None:
        while not (over.is_set() or stop.is_set()) and time.monotonic() < ends:
            if _leads(site, name):
                found.append(name)
                over.set()
            over.wait(TRY_EVERY)

    for name in names:
        _thread(watch, name)
    while not (over.is_set() or stop.is_set()) and time.monotonic() < ends:
        over.wait(TRY_EVERY)
    over.set()
    return found[0] if found else None


def _leads(site: Site, name: str) -> bool:
    import psycopg

    try:
        with sql.connect(site.hosts[name], site.context.superuser(), seconds=WRITE_TIMEOUT) as connection:
            return not sql.ask(connection, "select pg_is_in_recovery()")[0][0]
    except (OSError, psycopg.Error, HostError):
        return False


# --- The leadership handed over, while clients wait ---


SETTLE = 60.0
"""Seconds until Patroni says that the new leader leads; it says so within a loop of it."""
ANSWER = 60.0
"""Seconds for Patroni to answer a switchover; measured: 2 to 6 s."""
CHECKPOINT_TIMEOUT = 600.0
"""Seconds for the checkpoint before it: a busy node has much to write."""
SHUTDOWN = 0.3
"""Seconds in which nobody can lead yet: Patroni looks every 0.3 s whether PostgreSQL has stopped (ADR 0023)."""


@dataclass(frozen=True)
class Handover:
    """A switchover that was done: who led, who leads, and for how many seconds clients waited, by proxy.

    `problems` are proxies whose clients may wait longer, and why; `proxies` those whose clients waited. When the time
    went by is in seconds after PAUSE was given, as seen from here: `asked` is when everybody waited and Patroni was
    asked, for `candidate` ("": for any), `led` when the new leader's PostgreSQL had left recovery, `written` when a
    write through each proxy was committed.
    """

    leaving: str
    leader: str
    proxies: tuple[str, ...] = ()
    waited: dict[str, float] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)
    candidate: str = ""
    asked: float = 0.0
    led: float = 0.0
    written: dict[str, float] = field(default_factory=dict)

    def course(self) -> str:
        """Return when each phase ended, in a line."""
        phases = {"everybody waited": self.asked, f"{self.leader} led": self.led}
        phases |= {f"a write came through {name}": seconds for name, seconds in self.written.items()}
        return "seconds after PAUSE: " + ", ".join(f"{what} {when:.1f}" for what, when in phases.items())


def switchover(site: Site, *, leaving: str, to: str = "", pause_options: PauseOptions = LENIENT) -> Handover:
    """Hand the leadership from `leaving` to `to`, or to the best replica, and return what was done.

    Clients of the connected PgBouncers wait meanwhile, as `pause_options` say, and go on as soon as a write through
    their proxy has succeeded. Raises `Refused` or `UsageError` where nobody can take over, `NotConverged` where
    nothing was done or nobody leads in time, `HostError`.
    """
    require_quorum(site)
    candidate = choose(site, leaving, to)
    await_fitness(site, leaving)
    named = candidate.name if to or not any_will_do(site, leaving) else ""
    doing = f"switchover from {leaving}" + (f" to {named}" if named else "")
    site.say(doing)
    checkpoint(site, leaving)
    await_rewinds(site, leaving)
    with pause_clients(site, leaving, doing, pause_options) as clients:
        done = _hand_over(site, leaving, named, clients)
    done = replace(done, problems={**done.problems, **clients.problems})
    site.say(done.course())
    for name, seconds in done.waited.items():
        site.say(f"{done.leader} leads; clients of {name} waited {seconds:.1f} s")
    _settle(site, leaving, done.leader)
    return done


def _hand_over(site: Site, leaving: str, candidate: str, clients: PoolerPause) -> Handover:
    """Ask Patroni, and let the clients of each proxy go on once writes reach the new leader through it.

    With no `candidate` ("") the replicas settle it among them. That is a little quicker: where one is named, Patroni
    on the others sleeps before it follows (`Ha.process_unhealthy_cluster`, patroni/ha.py; ADR 0023), and the first
    commit waits for them. Where who is to lead dies meanwhile, `leaving` mostly takes its lock back (ADR 0010), and
    Patroni's answer ends the wait.
    """
    stop, refusals, silences = threading.Event(), list[HostError](), list[HostError]()
    asked = time.monotonic() - clients.since
    asking = threading.Thread(target=_ask, args=(site, leaving, candidate, refusals, silences, stop))
    asking.daemon = True
    asking.start()
    ends = clients.since + bound(site.context)
    others = [name for name in site.context.db_names if name != leaving and name in site.hosts]
    # A replica that follows at once confirms the first commit at once
    keep_waking(site, others, clients, ends, after=SHUTDOWN)
    leader = first_to_lead(site, others, ends, stop)
    led = time.monotonic() - clients.since
    done = Handover(leaving, leader or "", tuple(clients.each), candidate=candidate, asked=asked, led=led)
    if leader:
        _reach(site, done, clients, ends, stop)
    if refusals and (leader is None or done.problems):
        refused = refusals[0]
        refused.detail = (*refused.detail, f"clients go on, with {leaving} or whoever leads now")
        refused.hint = refused.hint or "kbpg status"
        raise refused
    if leader is None:
        raise NotConverged(
            f"nobody took over from {leaving} within {bound(site.context)} s; clients go on",
            detail=[silence.message for silence in silences],
            hint="kbpg status",
        )
    return done


def _reach(site: Site, done: Handover, clients: PoolerPause, ends: float, stop: threading.Event) -> None:
    """Let the clients of each proxy go on once a write through it is there, and note when, or why none is."""

    def reached(proxy: str) -> None:
        done.written.setdefault(proxy, time.monotonic() - clients.since)
        clients.go_on(proxy)
        done.waited.setdefault(proxy, time.monotonic() - clients.since)

    search = Search(site, done.leader, reached, stop)
    for name in search.run(list(clients.each), ends):
        if name not in done.written:  # a guard may still be at it to let its clients go on
            done.problems[name] = search.missed(name)


def keep_waking(
    site: Site,
    names: Iterable[str],
    clients: PoolerPause,
    ends: float,
    *,
    after: float = 0.0,
    pause: float = INTERVAL,
) -> None:
    """Let these Patronis look at the cluster again and again while clients wait, and not in their next round.

    It begins `after` so many seconds, in threads of its own.
    """

    def wakes(name: str) -> None:
        time.sleep(after)
        while clients.waiting and time.monotonic() < ends:
            with suppress(KbpgError):
                wake(site.context, site.hosts[name])
            time.sleep(pause)

    for name in names:
        _thread(wakes, name)


def _ask(
    site: Site,
    leaving: str,
    candidate: str,
    refusals: list[HostError],
    silences: list[HostError],
    stop: threading.Event,
) -> None:
    """Ask the leader's Patroni: it acts at once, and answers a second after the new leader has the lock.

    Where it does not answer, or the connection is lost meanwhile, it may go on, with PostgreSQL stopped: clients must
    wait. An answer that it does not, or a request that was not sent, sets `stop`.
    """
    node = NodeFact(site.context.inventory.ports.patroni)
    named = {"leader": leaving, **({"candidate": candidate} if candidate else {})}
    body = {part: member_name(site.facts, node, host) for part, host in named.items()}
    try:
        change_by_rest(site.context, site.hosts[leaving], "POST", "/switchover", body, ANSWER)
    except (PatroniRefused, LockLost) as refusal:
        refusals.append(refusal)
        stop.set()
    except HostError as silence:
        silences.append(silence)


def _settle(site: Site, leaving: str, leader: str) -> None:
    """Wait until Patroni, too, says that somebody else leads: `leader`, as PostgreSQL said.

    `leaving` may be away by now. Raises `NotConverged`, and `HostError` where the connection to `leader` has ended.
    """
    node = NodeFact(site.context.inventory.ports.patroni)
    names = [name for name in site.context.db_names if name in site.hosts]
    for _ in site.poll(SETTLE, each=[leader]):
        facts = site.look({host: [node] for host in names})
        with suppress(NotKnown):
            if leader_of(facts, node, names) != leaving:
                return
    raise NotConverged(f"{leaving} still leads {SETTLE:g} s after a switchover was asked for")


def checkpoint(site: Site, leader: str) -> None:
    """Write what is dirty now, so that the shutdown that follows is short. Raises `HostError`."""
    from psycopg.sql import SQL

    statement = SQL("SET statement_timeout = 0; CHECKPOINT")
    sql.execute(site.hosts[leader], site.context.superuser(), statement, seconds=CHECKPOINT_TIMEOUT)
