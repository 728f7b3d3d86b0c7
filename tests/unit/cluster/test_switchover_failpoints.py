"""Whenever a switchover is killed, every paused PgBouncer has a guard, and the next command resumes it.

Here the guards die too, which is the worst case. test_pause_guard.py runs the real script.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
from tests.fakes.failpoints import every_phase
from tests.fakes.simulation import OK, Simulation, node_status
from tests.fakes.small_cluster import PROXIES

from kbpg.cluster import pooler_pause, switchover
from kbpg.cluster.pooler_pause import PausePhase, clear_leftover_pauses
from kbpg.cluster.switchover import SwitchoverPhase
from kbpg.engine.transport import sql
from kbpg.services import pgbouncer
from kbpg.services.docker import PROXY_CONTAINERS
from kbpg.services.state_file import PAUSE_STATE

STATE_FILE = "2026-11-23T16:00:00Z switchover from db-1 to db-2: pausing the clients of pgbouncer\n"


class SwitchoverSimulation(Simulation):
    """`announced` are the proxies whose guard would wait for a new primary before it resumes clients."""

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch)
        self.primary, self.paused, self.announced, self.violations = "db-1", set(), set(), []
        for name in PROXIES:
            self.hosts[name].start_background = partial(self.start_guard, name)
        monkeypatch.setattr(switchover, "PROBE_INTERVAL", 0.002)
        self.simulate(sql, connect=lambda *_, **__: nullcontext(), disconnect_after=lambda *_: nullcontext())
        self.simulate(pgbouncer, fetch_show_rows=lambda *_: [])
        self.simulate(
            pgbouncer.ProcessConsole, execute=lambda console, command: self.console(console.host, command)
        )
        self.simulate(
            switchover,
            "require_movable_lock",
            "prepare_candidates",
            "await_replicas_eligible",
            "wake_patroni_while_paused",
            prepare_shutdown=lambda *_: 0.0,
            choose_switchover_candidate=lambda runtime, leaving, to: SimpleNamespace(name=to),
            request_patroni_change=lambda *words: self.promote(words[4]["candidate"]),
        )
        monkeypatch.setattr(switchover, "_leaves_recovery", lambda runtime, name, over: name == self.primary)
        monkeypatch.setattr(
            switchover,
            "write_through_proxy",
            lambda context, *_: nullcontext(str(context.inventory.host(self.primary).address)),
        )

    def advance(self):
        if self.paused - set(self.hosts_with(PAUSE_STATE)):
            self.violations.append("paused without a guard")

    def promote(self, candidate):
        if not self.paused == self.announced == set(PROXIES):
            self.violations.append("switched over while clients could reach the old primary")
        self.primary = candidate

    def console(self, host, command):
        {"PAUSE": self.paused.add, "RESUME": self.paused.discard}[command](host.name)

    def start_guard(self, name, argv, **_):
        def send(word):
            if word == b"h":
                self.announced.add(name)
            if word == b"d" and not self.killed:
                self.hosts[name].files.clear()
            return True

        self.announced.discard(name)
        self.put_state_file("pause", STATE_FILE, [name])
        return SimpleNamespace(send=send, await_output=lambda *_: True, release=lambda *_: "")

    def execute(self, host, argv):
        assert "USR2" in argv[-1]
        self.paused.discard(host)
        return OK

    def status(self, host):
        return node_status(host, primary=host == self.primary)

    def answer(self, host, fact):
        running = {"pgbouncer": {"State": {"Status": "running"}}}
        return running if fact == PROXY_CONTAINERS else super().answer(host, fact)


@pytest.fixture
def cluster(monkeypatch):
    # Threads that outlive a simulated kill must neither send heartbeats nor deliver a PAUSE later
    def run_at_once(*work, unattended=False):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(*work)

    monkeypatch.setattr(pooler_pause, "run_in_background", run_at_once)
    monkeypatch.setattr(pooler_pause.PoolerPause, "_send_heartbeats", lambda self: None)
    return SwitchoverSimulation(monkeypatch)


def kill_and_resume(cluster, phase, *, paused, primary):
    with cluster.killed_at(phase):
        switchover.switchover(cluster.runtime(), leaving="db-1", to="db-2")
    assert (bool(cluster.paused), cluster.primary) == (paused, primary)
    clear_leftover_pauses(cluster.runtime())
    assert (cluster.paused, cluster.hosts_with(PAUSE_STATE)) == (set(), [])
    done = switchover.switchover(cluster.runtime(), leaving=primary, to="db-3")
    assert (done.leader, done.problems, cluster.paused, cluster.violations) == ("db-3", {}, set(), [])


@every_phase(PausePhase)
def test_killed_pause(cluster, phase):
    kill_and_resume(cluster, phase, paused=phase in (PausePhase.DRAIN, PausePhase.HOLD), primary="db-1")


@every_phase(SwitchoverPhase)
def test_killed_switchover(cluster, phase):
    paused, primary = {
        SwitchoverPhase.CHECKPOINT: (False, "db-1"),
        SwitchoverPhase.REQUEST: (True, "db-1"),
        SwitchoverPhase.RESUME_CLIENTS: (True, "db-2"),
        SwitchoverPhase.CONFIRM: (False, "db-2"),
    }[phase]
    kill_and_resume(cluster, phase, paused=paused, primary=primary)
