"""Applications whose transactions take simulated time, and the PgBouncers that they use."""

import math
from collections import Counter
from dataclasses import dataclass, replace
from functools import partial

from tests.fakes.fake_host import FakeBackgroundProcess
from tests.fakes.simulation import Simulation
from tests.fakes.small_cluster import PROXIES, context

from kbpg.cluster import client_pause, pooler_pause, session_rule
from kbpg.engine.context import TransactionPolicy
from kbpg.engine.facts import NotKnown
from kbpg.services.client_sessions import PooledBackend, PooledBackendsFact, SessionRow, SessionRowsFact
from kbpg.services.docker import PROXY_CONTAINERS
from kbpg.services.haproxy import HaproxyFact, Server

ADDRESSES = {"px-1": "192.0.2.11", "px-2": "192.0.2.12", None: "192.0.2.99"}
CUT_COMMAND = "kbpg restart --cut-transactions"


def session_row(seconds, pid=71, *, proxy="px-1", application="worker", is_on_primary=True):
    """Return a session whose transaction has this age, or an idle one for None."""
    state = "idle" if seconds is None else "idle in transaction"
    since = "2027-01-03 04:00:00+00"
    return SessionRow(
        pid, "shop", "orders", application, state, since, seconds, ADDRESSES[proxy], is_on_primary
    )


@dataclass
class Client:
    """Its transaction lasts from `began` for `seconds`. One that `repeats` begins the next unless it is paused."""

    pid: int
    seconds: float
    began: float
    node: str = "db-1"
    proxy: str | None = "px-1"
    pooled: bool = True
    repeats: bool = False
    application: str = "worker"
    locks: tuple[str, ...] = ()


class Traffic(Simulation):
    """db-1 is the primary. `pauses` and `resumes` have the times at which each PgBouncer got these commands.

    `reads` are the times of the queries for sessions, and `drains` the running drain scripts by proxy. HAProxy sends
    reads to `replicas_up`, and the `unreadable` nodes do not list their sessions.
    """

    def __init__(self, monkeypatch, clock, settings="", *, may_cut=False):
        policy = TransactionPolicy(may_cut, CUT_COMMAND)
        super().__init__(monkeypatch, replace(context(settings), transactions=policy))
        self.clock = clock
        self.clients = []
        self.pauses = {}
        self.resumes = {}
        self.pause_count = Counter()
        self.reads = []
        self.terminated = []
        self.checkpoints = []
        self.drains = {}
        self.replicas_up = {name: ["db-2", "db-3"] for name in PROXIES}
        self.unreadable = set()
        for name in PROXIES:
            self.hosts[name].start_background = partial(self._start_drain, name)
        monkeypatch.setattr(pooler_pause, "PgBouncerControl", self._control_class())
        monkeypatch.setattr(pooler_pause, "await_end_of_login_burst", lambda *_: 0)
        # One proxy after the other, because only one thread can advance the time
        monkeypatch.setattr(
            pooler_pause.PoolerPause,
            "_run_per_proxy_in_parallel",
            lambda pause, work: {name: work(each) for name, each in pause.each.items()},
        )
        monkeypatch.setattr(session_rule, "terminate_transactions", self._terminate)
        monkeypatch.setattr(client_pause, "try_checkpoint", lambda *_: self.checkpoints.append(clock.now))

    def begin(self, seconds=math.inf, *, age=0.0, **details):
        """Add a client with a transaction that began `age` seconds ago, and return its pid."""
        self.clients.append(Client(71 + len(self.clients), seconds, self.clock.now - age, **details))
        return self.clients[-1].pid

    def connect_idle(self, **details):
        return self.begin(0, age=1, **details)

    @property
    def open_transactions(self):
        return [each.pid for each in self.clients if self._age(each) is not None]

    @property
    def output(self):
        return "\n".join(self.said)

    def _is_paused(self, client):
        return client.pooled and client.proxy in self.pauses.keys() - self.resumes.keys()

    def _age(self, client):
        now = self.clock.now
        last_start = self.pauses[client.proxy] if self._is_paused(client) else now
        while client.repeats and client.began + client.seconds <= last_start:
            client.began += client.seconds
        is_open = client.began <= last_start and now < client.began + client.seconds
        return now - client.began if is_open and client.pid not in self.terminated else None

    def _connected(self):
        """PgBouncer closes idle server connections during a pause, and those to a replica that is drained."""
        for each in self.clients:
            is_closed = self._is_paused(each) or (each.pooled and each.proxy in self.drains)
            if each.pid not in self.terminated and not (is_closed and self._age(each) is None):
                yield each

    def answer(self, host, fact):
        if isinstance(fact, SessionRowsFact):
            self.reads.append(self.clock.now)
            rows = [self._row(each) for each in self._connected() if each.node == host]
            return NotKnown("no response") if host in self.unreadable else rows
        if isinstance(fact, PooledBackendsFact):
            pooled = [each for each in self._connected() if each.pooled and each.proxy == host]
            return {PooledBackend(5432 if each.node == "db-1" else 5433, each.pid, "shop") for each in pooled}
        if isinstance(fact, HaproxyFact):
            states = {name: "UP" if name in self.replicas_up[host] else "DOWN" for name in ("db-2", "db-3")}
            replicas = [Server("replicas", name, status, "") for name, status in states.items()]
            return [Server("primary", "db-1", "UP", ""), *replicas]
        if fact == PROXY_CONTAINERS:
            return {"pgbouncer": {"State": {"Status": "running"}}}
        return super().answer(host, fact)

    def _row(self, client):
        return session_row(
            self._age(client),
            client.pid,
            proxy=client.proxy,
            application=client.application,
            is_on_primary=client.node == "db-1",
        )._replace(advisory_locks=client.locks)

    def _terminate(self, runtime, sessions):
        self.terminated += [each.row.pid for each in sessions]

    def _start_drain(self, proxy, argv, **_):
        self.drains[proxy] = FakeBackgroundProcess(" ".join(argv[-3:]))
        return self.drains[proxy]

    def _await_pause(self, proxy, ends):
        pooled = [each for each in self.clients if each.pooled and each.proxy == proxy]
        last_commit = max(
            (each.began + each.seconds for each in pooled if self._age(each) is not None), default=0
        )
        self.clock.sleep(max(0, min(last_commit, ends) - self.clock.now))
        return last_commit <= self.clock.now + 1e-9

    def _control_class(self):
        traffic = self

        class Control(pooler_pause.PgBouncerControl):
            def prepare_pause(self, doing, leaving):
                self._guard = pooler_pause.PauseGuard(FakeBackgroundProcess(""))

            def pause(self):
                traffic.pause_count[self.name] += 1
                traffic.pauses[self.name] = traffic.clock.now

            def wait_until_paused(self, ends):
                return traffic._await_pause(self.name, ends)

            def resume_clients(self):
                traffic.resumes.setdefault(self.name, traffic.clock.now)
                super().resume_clients()

        return Control
