"""Switch the primary over through Patroni while PgBouncer clients are paused."""

import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace

lazy import psycopg
lazy from psycopg.sql import SQL

from kbpg.cluster.candidate_preparation import (
    await_current_candidate,
    choose_receiving_candidate,
    prepare_candidates,
)
from kbpg.cluster.client_pause import LENIENT_PAUSE, PauseOptions, pause_clients
from kbpg.cluster.patroni_change import (
    PatroniRefused,
    request_patroni_change,
    require_movable_lock,
    wake_patroni,
)
from kbpg.cluster.pooler_pause import PoolerPause
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.replicas import (
    Candidate,
    await_replicas_eligible,
    can_leave_choice_to_patroni,
    choose_switchover_candidate,
    find_primary,
    list_switchover_candidates,
)
from kbpg.cluster.rewinds import await_rewinds
from kbpg.cluster.shutdown import (
    FENCE_HINT,
    SHORT_CHECKPOINT,
    PauseDeadline,
    prepare_shutdown,
    require_not_stalled,
    try_checkpoint,
)
from kbpg.common.errors import HostError, KbpgError, LockLost, NotConverged, Refused
from kbpg.common.parallel import Task, join_tasks, run_in_background
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import POLL_INTERVAL, Runtime
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader
from kbpg.services.client_sessions import SessionReader
from kbpg.services.hooks import ServiceHooks
from kbpg.services.patroni import NodeFact, following_replicas, member_name

# --- Test writes through the proxies ---


PROBE_INTERVAL = 0.1
"""Seconds between attempts."""
PROBE_GRACE = 0.15
"""Additional seconds if the last one is still waiting: logins that HAProxy releases together slow each other."""
PROMOTION_POLL_INTERVAL = 0.03
MAX_CONCURRENT_PROBES = 8
"""Maximum number of concurrent attempts per proxy."""
WRITE_TIMEOUT = 3.0
"""Seconds for one attempt, including the commit's wait for a synchronous standby."""

# A WAL message is a durable write that needs no table: the commit waits for the synchronous standbys, and a replica
# rejects it. Only consumers of logical decoding that request messages see it.
_TEST_WRITE = (
    "select host(inet_server_addr()), pg_logical_emit_message(true, 'kbpg', 'written through a proxy')"
)
REJOIN_TIMEOUT = 30.0
"""Seconds. A rewind or a clone may take hours, and the switchover does not hold the cluster's lock for that long."""


def _poll_until_found(
    found: threading.Event, stop: threading.Event, ends: Callable[[], float]
) -> Iterable[None]:
    """Return attempts `PROBE_INTERVAL` apart. None begins after `ends()` (monotonic), or once an event is set.

    Clients are paused meanwhile, so `found` also ends the interval.
    """

    def is_over() -> bool:
        return found.is_set() or stop.is_set() or time.monotonic() >= ends()

    def await_next_attempt() -> None:
        found.wait(PROBE_INTERVAL)

    return () if is_over() else Poll(math.inf, 0, over=is_over, after_miss=await_next_attempt)


@dataclass
class ProxyWriteProbe:
    """Waits until a test write reaches `leader` through each proxy.

    `reached` is called in a thread with the name of each proxy that succeeds. `stop` ends the wait early.
    """

    runtime: Runtime
    leader: str
    reached: Callable[[str], None]
    stop: threading.Event = field(default_factory=threading.Event)
    seen: dict[str, str] = field(default_factory=dict)
    """Why the last attempt through each proxy failed."""
    written: set[str] = field(default_factory=set)
    """The proxies that have succeeded. For some, `reached` may still be running."""

    def wait_for_writes(self, proxies: Sequence[str], ends: float) -> list[str]:
        """Return the proxies through which no write has succeeded by `ends` (monotonic)."""
        probes = [
            run_in_background(self._probe_until_deadline, name, ends, unattended=True) for name in proxies
        ]
        join_tasks(probes)
        return [name for name in proxies if name not in self.written]

    def describe_failure(self, name: str) -> str:
        reason = self.seen.get(name, "no attempt finished")
        return f"could not write to {self.leader} through this proxy: {reason}"

    def _probe_until_deadline(self, name: str, ends: float) -> None:
        """An attempt may be stuck on the old primary, so the next one does not wait for its timeout."""
        found = threading.Event()
        tries: list[Task[None]] = []
        for _ in _poll_until_found(found, self.stop, lambda: ends):
            tries = [each for each in tries if not each.done()]
            if len(tries) < MAX_CONCURRENT_PROBES:
                tries.append(run_in_background(self._attempt_write, name, found, unattended=True))
                join_tasks([tries[-1]], PROBE_GRACE)

    def _attempt_write(self, name: str, found: threading.Event) -> None:
        expected = str(self.runtime.context.inventory.host(self.leader).address)
        try:
            with write_through_proxy(self.runtime.context, self.runtime.hosts[name]) as where:
                if where == expected and not self.stop.is_set():
                    self.written.add(name)
                    self.reached(name)
                    found.set()
                self.seen[name] = f"writes still go to {where}"
        except HostError as error:
            self.seen[name] = error.reason


def resume_when_writable(
    runtime: Runtime, primary: str, clients: PoolerPause, ends: float, waited: dict[str, float]
) -> dict[str, str]:
    """Resume each proxy once a write through it succeeds, and add it to `waited`. Return why the others failed."""

    def resume(proxy: str) -> None:
        clients.resume_clients(proxy)
        waited.setdefault(proxy, time.monotonic() - clients.since)

    probe = ProxyWriteProbe(runtime, primary, resume)
    return {name: probe.describe_failure(name) for name in probe.wait_for_writes(list(clients.each), ends)}


@contextmanager
def write_through_proxy(context: Context, proxy: Reader) -> Iterator[str]:
    """Write through HAProxy on `proxy` and yield the address of the server that committed. Raises `HostError`.

    The connection is closed only on exit, because closing takes longer than the write.
    """
    user = context.credentials.superuser
    port = context.inventory.ports.primary
    login = context.make_login(user, "superuser_password", "postgres", port)
    try:
        with sql.connect(proxy, login, seconds=WRITE_TIMEOUT) as connection:
            yield str(sql.fetch_rows(connection, _TEST_WRITE)[0][0])
    except (OSError, psycopg.Error) as error:
        raise HostError(proxy.name, sql.short_error_message(error)) from error


def write_directly(context: Context, node: Reader) -> None:
    """Commit a test write on a db host. Raises `HostError`."""
    sql.execute(node, context.superuser_login(), SQL(_TEST_WRITE), seconds=WRITE_TIMEOUT)


def await_first_promoted(
    runtime: Runtime, names: Sequence[str], ends: Callable[[], float], stop: threading.Event
) -> str | None:
    """Return the first of these replicas to leave recovery, or None if none does by `ends()` (monotonic).

    `stop` ends the wait early. Each replica has its own thread, in case one hangs.
    """
    found: list[str] = []
    over = threading.Event()

    def poll_for_promotion(name: str) -> None:
        for _ in _poll_until_found(over, stop, ends):
            if _leaves_recovery(runtime, name, over):
                found.append(name)
                over.set()

    for name in names:
        run_in_background(poll_for_promotion, name, unattended=True)
    for _ in _poll_until_found(over, stop, ends):
        pass
    over.set()
    return found[0] if found else None


def _leaves_recovery(runtime: Runtime, name: str, over: threading.Event) -> bool:
    """Poll over one connection, for up to `WRITE_TIMEOUT`: logins would take CPU time from the promotion."""
    try:
        with sql.connect(
            runtime.hosts[name], runtime.context.superuser_login(), seconds=WRITE_TIMEOUT
        ) as connection:
            while sql.fetch_rows(connection, "select pg_is_in_recovery()")[0][0]:
                if over.wait(PROMOTION_POLL_INTERVAL):
                    return False
            return True
    except OSError, psycopg.Error, HostError:
        return False


# --- Switchover ---


CONFIRM_TIMEOUT = 60.0
"""Seconds for Patroni to report the new primary; it does so within one HA cycle."""
RESPONSE_TIMEOUT = 60.0
"""Seconds for Patroni to respond to a switchover request; measured: 2 to 6 s."""
MIN_SHUTDOWN_SECONDS = 0.3
"""Seconds allowed for the old primary to shut down before the replicas' Patroni is woken."""


class SwitchoverPhase(Phase):
    """Nothing is recorded: Patroni and the pause guards finish without kbpg."""

    CHECKPOINT = Begins("{doing}")
    REQUEST = Begins()
    RESUME_CLIENTS = Begins()
    CONFIRM = Begins()


@dataclass(frozen=True)
class SwitchoverResult:
    """The result of a switchover from `leaving` to `leader`.

    `proxies` are those that were paused, `waited` is how long their clients waited, and `problems` explains where
    clients may wait longer. Times are seconds since PAUSE, measured on the controller: at `asked` all clients were
    paused and the request for `candidate` ("" for any) was sent to Patroni, at `led` the new primary had left
    recovery, and at `written` a test write through each proxy had committed.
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

    def format_phase_times(self) -> str:
        phases = {"clients paused": self.asked, f"{self.leader} promoted": self.led}
        phases |= {f"first write through {name}": seconds for name, seconds in self.written.items()}
        return "seconds after PAUSE: " + ", ".join(f"{what} {when:.1f}" for what, when in phases.items())


def switchover(
    runtime: Runtime, *, leaving: str, to: str = "", pause_options: PauseOptions = LENIENT_PAUSE
) -> SwitchoverResult:
    """Switch over from `leaving` to `to`, or to the best replica.

    The connected PgBouncers are paused according to `pause_options`, and each resumes as soon as a write through its
    proxy succeeds. Raises `Refused` or `UsageError` without a candidate, `Refused` if clients would wait too long,
    `LongTransactions`, `NotConverged` if no node was promoted in time, and `HostError`.
    """
    require_movable_lock(runtime)
    require_not_stalled(runtime, leaving)
    candidate = _await_candidate(runtime, leaving, to)
    if is_standby_leader(runtime, leaving):
        return _switch_standby_leader(runtime, leaving, candidate.name)
    prepare_candidates(runtime, leaving, to)
    to = to or _candidate_to_drain(runtime, candidate)
    with draining_replica(runtime, to) if to else nullcontext():
        done = _pause_and_switch_over(runtime, leaving, to, pause_options)
    runtime.report(done.format_phase_times())
    for name, seconds in done.waited.items():
        runtime.report(f"{done.leader} is the primary; clients of {name} waited {seconds:.1f} s")
    Progress(runtime.report).begin(SwitchoverPhase.CONFIRM)
    _await_patroni_confirmation(runtime, leaving, done.leader)
    return done


def _candidate_to_drain(runtime: Runtime, best: Candidate) -> str:
    """A promotion closes the read-only sessions. If a replica has a transaction, the winner must be known before."""
    sessions = SessionReader(runtime, runtime.context.topology.promotable, proxies=()).read()
    has_reads = any(each.in_transaction and not each.row.is_on_primary for each in sessions)
    return best.name if has_reads else ""


def _pause_and_switch_over(
    runtime: Runtime, leaving: str, to: str, pause_options: PauseOptions
) -> SwitchoverResult:
    named = _await_ready_replicas(runtime, leaving, to)
    doing = f"switchover from {leaving}" + (f" to {named}" if named else "")
    progress = Progress(runtime.report)
    progress.begin(SwitchoverPhase.CHECKPOINT, doing=doing)
    checked_at = time.monotonic()
    checkpoint_seconds = prepare_shutdown(runtime, leaving)
    receiving = choose_receiving_candidate(runtime, leaving, to)
    if receiving != to or time.monotonic() - checked_at > SHORT_CHECKPOINT:
        named = _await_ready_replicas(runtime, leaving, receiving)
    candidates = [named] if named else runtime.context.topology.promotable
    with pause_clients(runtime, leaving, doing, pause_options, replicas=candidates) as clients:
        progress.begin(SwitchoverPhase.REQUEST)
        with PauseDeadline(runtime, leaving, clients, checkpoint_seconds) as deadline:
            done = _switch_over_while_paused(runtime, leaving, named, clients, deadline)
    return replace(done, problems={**done.problems, **clients.problems})


def _await_candidate(runtime: Runtime, leaving: str, to: str) -> Candidate:
    """Choose a candidate. If only a replay backlog prevents that, wait for as long as it shrinks."""
    try:
        return choose_switchover_candidate(runtime, leaving, to)
    except Refused:
        require_not_stalled(runtime, leaving)
        replaying = [
            each.name
            for each in list_switchover_candidates(runtime, leaving)
            if to in ("", each.name) and each.is_eligible_after_replay
        ]
        if not replaying:
            raise
    await_current_candidate(runtime, replaying)
    return choose_switchover_candidate(runtime, leaving, to)


def _await_ready_replicas(runtime: Runtime, leaving: str, to: str) -> str:
    """Wait until a replica can take over. Return the candidate to name in the request, or "" for any."""
    candidate = choose_switchover_candidate(runtime, leaving, to)
    await_replicas_eligible(runtime, leaving)
    named = candidate.name if to or not can_leave_choice_to_patroni(runtime, leaving) else ""
    for hooks in runtime.context.capabilities.hooks(ServiceHooks):
        hooks.before_switchover(runtime, named)
    await_rewinds(runtime, leaving)
    return named


def is_standby_leader(runtime: Runtime, host: str) -> bool:
    inventory = runtime.context.inventory
    node = runtime.read(NodeFact(inventory.ports.patroni), host) if inventory.site else None
    return bool(node and node.is_standby_leader)


def _switch_standby_leader(runtime: Runtime, leaving: str, candidate: str) -> SwitchoverResult:
    """No client is paused: they write to the other site."""
    runtime.report(f"moving the standby leader from {leaving} to {candidate}")
    try_checkpoint(runtime, leaving)
    refusals = list[HostError]()
    _request_switchover(runtime, leaving, candidate, refusals, [], threading.Event())
    if refusals:
        raise refusals[0]
    _await_patroni_confirmation(runtime, leaving, candidate)
    return SwitchoverResult(leaving, find_primary(runtime), candidate=candidate)


def _switch_over_while_paused(
    runtime: Runtime, leaving: str, candidate: str, clients: PoolerPause, deadline: PauseDeadline
) -> SwitchoverResult:
    """Request the switchover, and resume each proxy once writes reach the new primary through it.

    Without a `candidate` the replicas decide among themselves. That is slightly faster: if one is named, Patroni on
    the others sleeps before following it (`Ha.process_unhealthy_cluster`, patroni/ha.py; ADR 0023), and the first
    commit waits for them. If the candidate dies meanwhile, `leaving` usually takes the leader lock back (ADR 0010),
    and Patroni's response ends the wait.
    """
    stop = threading.Event()
    refusals: list[HostError] = []
    silences: list[HostError] = []
    asked = time.monotonic() - clients.since
    run_in_background(
        _request_switchover, runtime, leaving, candidate, refusals, silences, stop, unattended=True
    )
    others = [
        name for name in runtime.context.topology.promotable if name != leaving and name in runtime.hosts
    ]
    # The sooner a replica follows the new primary, the sooner it confirms the first commit
    wake_patroni_while_paused(runtime, others, clients, math.inf, after=MIN_SHUTDOWN_SECONDS)
    leader = await_first_promoted(runtime, others, lambda: deadline.ends, stop)
    led = time.monotonic() - clients.since
    done = SwitchoverResult(
        leaving, leader or "", tuple(clients.each), candidate=candidate, asked=asked, led=led
    )
    if leader:
        Progress(runtime.report).begin(SwitchoverPhase.RESUME_CLIENTS)
        _resume_proxies_when_writable(runtime, done, clients, deadline.ends, stop)
    if refusals and (leader is None or done.problems):
        refused = refusals[0]
        refused.detail = (
            *refused.detail,
            f"clients resume on the current primary, {leaving} or another node",
        )
        refused.hint = refused.hint or f"kbpg status; {FENCE_HINT}"
        raise refused
    if leader is None:
        raise NotConverged(
            f"timed out after {deadline.ends - clients.since:.0f} s waiting for a replica to take over "
            f"from {leaving}; clients resume",
            detail=[
                *(silence.message for silence in silences),
                f"if {leaving} has begun to shut down, a node that has every commit is promoted afterwards",
            ],
            hint=f"kbpg status; {FENCE_HINT}",
        )
    return done


def _resume_proxies_when_writable(
    runtime: Runtime, done: SwitchoverResult, clients: PoolerPause, ends: float, stop: threading.Event
) -> None:
    """Resume each proxy once a write through it succeeds. Record the times, or the failures, in `done`."""

    def resume_proxy(proxy: str) -> None:
        done.written.setdefault(proxy, time.monotonic() - clients.since)
        clients.resume_clients(proxy)
        done.waited.setdefault(proxy, time.monotonic() - clients.since)

    search = ProxyWriteProbe(runtime, done.leader, resume_proxy, stop)
    for name in search.wait_for_writes(list(clients.each), ends):
        done.problems[name] = search.describe_failure(name)


def wake_patroni_while_paused(
    runtime: Runtime,
    names: Iterable[str],
    clients: PoolerPause,
    ends: float,
    *,
    after: float = 0.0,
    pause: float = POLL_INTERVAL,
) -> None:
    """Wake Patroni on these hosts repeatedly while clients are paused, so that none waits for its next HA cycle.

    Runs in background threads and starts `after` seconds from now.
    """

    def wake_repeatedly(name: str) -> None:
        time.sleep(after)
        for _ in Poll(ends - time.monotonic(), pause):
            if not clients.has_paused_clients:
                return
            with suppress(KbpgError):
                wake_patroni(runtime.context, runtime.hosts[name])

    for name in names:
        run_in_background(wake_repeatedly, name, unattended=True)


def _request_switchover(
    runtime: Runtime,
    leaving: str,
    candidate: str,
    refusals: list[HostError],
    silences: list[HostError],
    stop: threading.Event,
) -> None:
    """Send the request to the primary's Patroni, which acts at once and responds a second after the lock has moved.

    If it does not respond, or the connection is lost, the switchover may continue with PostgreSQL stopped, so clients
    must stay paused. Only a rejection, or a request that was never sent, sets `stop`. The primary does not begin a
    switchover once this connection is closed (on_host/node/failover_request.py).
    """
    node = NodeFact(runtime.context.inventory.ports.patroni)
    named = {"leader": leaving, **({"candidate": candidate} if candidate else {})}
    body = {part: member_name(runtime.facts, node, host) for part, host in named.items()}
    try:
        request_patroni_change(
            runtime.context, runtime.hosts[leaving], "POST", "/switchover", body, RESPONSE_TIMEOUT
        )
    except (PatroniRefused, LockLost) as refusal:
        refusals.append(refusal)
        stop.set()
    except HostError as silence:
        silences.append(silence)


def _await_patroni_confirmation(runtime: Runtime, leaving: str, leader: str) -> None:
    """Wait until Patroni also reports a new primary; PostgreSQL has already shown it to be `leader`.

    `leaving` may be down by now. Raises `NotConverged`, or `HostError` if the connection to `leader` is lost.
    """
    if not runtime.poll(CONFIRM_TIMEOUT, each=[leader]).until(
        lambda: find_primary(runtime) != leaving, Refused
    ):
        raise NotConverged(
            f"{leaving} is still the primary {CONFIRM_TIMEOUT:g} s after the switchover was requested"
        )


def await_former_primary(runtime: Runtime, done: SwitchoverResult) -> bool:
    """Return whether it streams from the new primary in time. Patroni reports success before that."""
    node = NodeFact(runtime.context.inventory.ports.patroni)
    hosts = (done.leader, done.leaving)
    for _ in runtime.poll(REJOIN_TIMEOUT):
        facts = runtime.refresh_facts(dict.fromkeys(hosts, (node,)))
        with suppress(NotKnown):
            streams = done.leaving in following_replicas(facts, node, done.leader, hosts)
            if streams and facts.get(node, done.leaving).is_running:
                return True
    return False
