"""Stall detection and fencing inside Patroni, in simulated time."""

import errno
import os
import signal
from types import SimpleNamespace as Fake
from unittest.mock import Mock

import pytest

from kbpg.on_host.node import fencing, monitor, probes
from kbpg.on_host.node.adapter import node as adapter
from kbpg.services.patroni import STALLS, NodeFact

GB = 1 << 30


class Node:
    """A primary with two healthy replicas. `events` has the kills and the release of the lock, in order."""

    def __init__(self, monkeypatch, directory):
        self.now, self.events, self.processes = 1000.0, [], {10, 11}
        for module in (probes, fencing, monitor):
            monkeypatch.setattr(module, "time", Fake(monotonic=lambda: self.now, sleep=lambda _: None))
        monkeypatch.setattr(fencing, "HISTORY", directory / "fencings")
        monkeypatch.setattr(fencing, "postgres_processes", lambda: set(self.processes))
        monkeypatch.setattr(fencing, "os", Fake(kill=self.kill, getpid=lambda: 1))
        self.replicas = {"b": {"fit": True}, "c": {"fit": True}}
        self.ha, self.sample = self.fake_ha(directory), probes.Sample(100)
        self.clock = probes.Clock()
        self.monitor = monitor.Monitor(adapter.Node(self.ha), self.clock)
        self.monitor.disk.size = self.monitor.disk.free = GB

    def fake_ha(self, directory):
        members = [Fake(name=name) for name in self.replicas]
        ha = Mock(dcs=Fake(ttl=20, loop_wait=2), cluster=Mock(members=members))
        ha.state_handler = Mock(data_dir=directory / "pgdata", state="running", role="primary")
        ha.patroni.config.dynamic_configuration = {"stall_timeout": 20}
        ha.patroni.api.query = lambda query: [self.sample]
        ha.is_paused.return_value = ha.failsafe_is_active.return_value = (
            ha.cluster.is_unlocked.return_value
        ) = False
        ha.is_leader = ha.has_lock = lambda *_: "release" not in self.events
        ha.release_leader_key_voluntarily = lambda: self.events.append("release")
        ha.get_failover_candidates.return_value = members
        ha.fetch_nodes_statuses = lambda _: [
            Fake(member=m, data={"kbpg": self.replicas[m.name]}) for m in members
        ]
        ha._async_executor = Mock(schedule=Mock(return_value=None), scheduled_action="fencing")
        return ha

    def kill(self, pid, number):
        assert number == signal.SIGKILL
        if pid == 1:
            raise SystemExit
        self.events.append(pid)
        self.processes.add(12)  # forked just before the postmaster died

    def run(self, seconds, flushing=0):
        """Return whether the node is fenced afterwards."""
        for _ in range(seconds):
            self.now += 1
            self.clock.now()
            self.sample = self.sample._replace(flushed=self.sample.flushed + flushing)
            self.monitor.check_wal()
            self.monitor.fence_if_stalled()
            reason = self.monitor.fence.enforce()
        return reason is not None

    def hang(self, cause="disk"):
        if cause == "wal":
            self.sample = self.sample._replace(waits_for_wal=True)
        else:
            watches = {"disk": self.monitor.disk.blocked, "postmaster": self.monitor.postmaster}
            watches.get(cause, self.monitor.disk.full).observe(True)

    def follow(self, seconds, primary, received, replayed, **more):
        """Be a replica at these positions, and return whether it serves reads afterwards."""
        self.ha.cluster.status.last_lsn = primary
        self.sample = probes.Sample(received, replayed, last_message="12:00", **more)
        for _ in range(seconds):
            if primary:
                self.monitor.store_has_responded()
            self.run(1)
        return self.monitor.may_serve_reads(25, primary_exists=True)


@pytest.fixture
def node(monkeypatch, tmp_path):
    found = Node(monkeypatch, tmp_path)
    yield found
    found.monitor.disk.close()


@pytest.mark.parametrize(("cause", "seconds"), [("disk", 20), ("wal", 20), ("postmaster", 20), ("full", 4)])
def test_every_process_is_killed_before_the_lock_is_released(node, cause, seconds):
    node.hang(cause)
    assert not node.run(seconds - 1)
    assert (
        NodeFact(8008).parse(200, {"state": "running", "kbpg": node.monitor.report()}).progress.blocks_writes
    )
    assert node.run(3)
    assert node.events == [10, 11, 12, "release"]
    assert node.monitor.report()["fencings"] == 1


def test_kbpg_knows_every_kind_of_stall(node):
    assert node.monitor.durations().keys() == STALLS.keys()


@pytest.mark.parametrize("cause", ["disk", "wal"])
def test_a_slow_disk_that_flushes_wal_is_not_fenced(node, cause):
    node.hang(cause)
    for _ in range(5):
        assert not node.run(15)
        assert not node.run(1, flushing=1)


def test_a_suspended_host_has_not_stalled(node):
    node.hang("postmaster")
    node.now += 50
    assert not node.run(15)


OBSTACLES = {
    "Patroni is paused": lambda node: node.ha.is_paused.configure_mock(return_value=True),
    "store is unavailable": lambda node: node.ha.failsafe_is_active.configure_mock(return_value=True),
    "no replica": lambda node: node.ha.is_failover_possible.configure_mock(return_value=False),
    "can take over": lambda node: node.replicas.update(b={"fit": False}, c={}),
    "2 failovers": lambda node: [each.update(fencings=1) for each in node.replicas.values()],
    "stall_timeout is 0": lambda node: node.ha.patroni.config.dynamic_configuration.clear(),
}


@pytest.mark.parametrize("reason", OBSTACLES)
def test_only_an_operator_fences_despite(node, reason):
    OBSTACLES[reason](node)
    node.hang()
    assert not node.run(60)
    assert reason in node.monitor.report()["no_failover"]
    node.monitor.fence.request("asked", automatic=False)
    assert node.run(1)
    assert node.monitor.report()["fencings"] == 0


def test_shared_storage_may_recover_on_the_replicas_first(node):
    node.replicas.update(b={}, c={})
    node.hang()
    node.run(60)
    node.replicas["b"] = {"fit": True}
    assert not node.run(9)
    assert node.run(3)


def test_the_lock_is_kept_if_another_action_could_start_postgresql(node):
    node.ha._async_executor.schedule.return_value = "restart"
    node.hang()
    with pytest.raises(SystemExit):
        node.run(25)
    assert node.events == [10, 11, 12]


def test_a_fenced_node_waits_for_its_processes_the_store_and_its_disk(node):
    node.hang("postmaster")
    assert node.run(100)
    node.processes.clear()
    node.ha.load_cluster_from_dcs.side_effect = RuntimeError
    assert node.run(5)
    node.ha.load_cluster_from_dcs.side_effect = None
    node.hang("full")
    assert node.run(100)
    node.monitor.disk.full.observe(False)
    assert not node.run(1)


def test_the_death_of_postgresql_does_not_end_a_disk_stall(node):
    node.hang()
    node.run(21)
    node.processes.clear()
    node.ha.state_handler.state = "stopped"
    assert node.run(1)
    assert node.monitor.report()["stall"] == "disk"


def test_a_fenced_node_returns_if_no_replica_takes_over(node):
    node.ha.cluster.is_unlocked.return_value = True
    node.hang("full")
    node.run(5)
    node.processes.clear()
    assert node.run(15)
    assert not node.run(10)


@pytest.mark.parametrize(
    ("role", "has_lock", "exiting", "killed"),
    [
        ("demoted", False, False, [10, 11, 12]),
        ("primary", False, False, [10, 11, 12]),
        ("primary", True, False, []),
        ("primary", False, True, []),
        ("replica", False, False, []),
    ],
)
def test_only_a_former_primarys_shutdown_is_cut_short(node, role, has_lock, exiting, killed):
    node.ha.state_handler.configure_mock(state="stopping", role=role)
    node.ha.is_leader, node.ha.patroni.received_sigterm = lambda: has_lock, exiting
    for _ in range(30):
        node.run(1)
        node.monitor.limit_shutdown()
    assert node.events == killed


@pytest.mark.parametrize(
    ("pages", "state", "waits", "is_killed"),
    [(1, "R", 0, False), (0, "D", 1, False), (0, "D", 0, True), (0, "S", 1, True)],
    ids=["writing", "syncing", "hung disk", "waiting for a WAL sender"],
)
def test_a_shutdown_checkpoint_that_advances_is_not_cut_short(
    node, monkeypatch, pages, state, waits, is_killed
):
    samples = (
        f"wchar: {second * pages * 8192}\nState: {state}\nvoluntary_ctxt_switches: {second * waits}\n"
        for second in range(60)
    )
    monkeypatch.setattr("kbpg.on_host.node.shutdown.read_checkpointer", lambda: next(samples))
    node.ha.state_handler.configure_mock(state="stopping", role="primary")
    node.ha.is_leader = lambda: False
    node.ha.patroni.received_sigterm = False
    for _ in range(40):
        node.run(1)
        node.monitor.limit_shutdown()
    assert bool(node.events) == is_killed


def signals_during(node, monkeypatch, seconds, status="stopping", pid=10):
    """Return the signals that the node sends while postmaster.pid has this status."""
    data = node.ha.state_handler.data_dir
    data.mkdir(exist_ok=True)
    (data / "postmaster.pid").write_text(f"{pid}\n{data}\n1\n5432\n/run/postgresql\n*\n 1 2\n{status:8}\n")
    sent = []
    monkeypatch.setattr(monitor, "os", Fake(kill=lambda *arguments: sent.append(arguments)))
    for _ in range(seconds):
        node.run(1)
        node.monitor.finish_smart_shutdown()
    return sent


@pytest.mark.parametrize("role", ["primary", "replica"])
@pytest.mark.parametrize("state", ["running", "starting"])
def test_a_smart_shutdown_becomes_a_fast_one(node, monkeypatch, role, state):
    node.ha.state_handler.configure_mock(state=state, role=role)
    assert signals_during(node, monkeypatch, 6) == []
    assert signals_during(node, monkeypatch, 2) == [(10, signal.SIGINT)]


@pytest.mark.parametrize(
    ("state", "status", "pid"),
    [
        ("running", "ready", 10),
        ("running", "standby", 10),
        ("starting", "starting", 10),
        ("starting", "", 10),
        ("starting", "stopping", 9),
        ("stopping", "stopping", 10),
        ("restarting", "stopping", 10),
    ],
)
def test_no_other_postmaster_is_signalled(node, monkeypatch, state, status, pid):
    node.ha.state_handler.state = state
    assert signals_during(node, monkeypatch, 30, status, pid) == []


def test_a_smart_shutdown_is_left_alone_until_patroni_is_resumed(node, monkeypatch):
    node.ha.is_paused.return_value = True
    assert signals_during(node, monkeypatch, 30) == []
    node.ha.is_paused.return_value = False
    assert signals_during(node, monkeypatch, 1) == [(10, signal.SIGINT)]


@pytest.mark.parametrize(
    ("code", "cause"),
    [(errno.EIO, "disk"), (errno.EROFS, "disk"), (errno.ENOSPC, "full"), (errno.EACCES, "probe")],
)
def test_write_errors(node, monkeypatch, code, cause):
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", Mock(side_effect=OSError(code, "failed")))
        node.monitor.disk.check()
    assert node.run(25) == (cause != "probe")
    assert node.monitor.report()["stall"] == cause
    node.monitor.disk.check()
    assert node.monitor.report()["stall"] == ""


def test_the_reserve_is_not_taken_from_a_disk_that_needs_the_space(node, tmp_path):
    disk, file = node.monitor.disk, tmp_path / ".reserve"
    disk.size, disk.free = 100_000, 20_000
    disk.keep_reserve(GB)
    assert not file.exists()
    disk.free = 30_000
    disk.keep_reserve(GB)
    assert file.stat().st_blocks * 512 >= file.stat().st_size == 10_000
    disk.keep_reserve(0)
    assert file.stat().st_size == 0


def test_an_idle_primary_makes_no_replica_stale(node):
    assert node.follow(100, 500, 500, 500)
    assert node.follow(100, 8192, 8192, 8100), "the last record is incomplete"
    assert node.monitor.report()["stall"] == ""


@pytest.mark.parametrize(
    ("received", "held", "stall"), [(600, False, "replay"), (500, False, "receiver"), (600, True, "")]
)
def test_one_missing_commit_ends_reads(node, received, held, stall):
    node.follow(100, 500, 500, 500)
    assert node.follow(24, 600, received, 500, replay_held=held)
    assert not node.follow(2, 600, received, 500, replay_held=held)
    assert node.monitor.report()["stall"] == stall
    assert node.follow(1, 600, 600, 600)


def test_a_constant_delay_counts_although_replay_advances(node):
    serves = [node.follow(1, n, n, max(1, n - 30)) for n in range(1, 60)]
    assert serves == [True] * 26 + [False] * 33


def test_a_replica_that_is_cut_off_serves_reads_only_without_a_primary(node):
    node.follow(1, 500, 500, 500)
    assert not node.follow(30, None, 500, 500)
    assert node.monitor.may_serve_reads(25, primary_exists=False)


def test_a_replica_is_cut_off_only_without_any_contact(node):
    assert not node.monitor.is_cut_off(25), "it has just started"
    node.follow(1, 500, 500, 500)
    node.follow(40, 600, 600, 500)
    assert not node.monitor.is_cut_off(25), "it only lags"
    node.follow(26, None, 600, 500)
    assert node.monitor.is_cut_off(25)


def test_a_restarted_replica_must_catch_up_first(node):
    assert not node.follow(1, 600, 500, 500)


def test_positions_of_a_lost_primary_are_forgotten(node):
    node.follow(40, 900, 500, 500)
    assert node.follow(1, 600, 600, 600)


def test_a_stalled_replica_delays_only_its_own_promotion(node):
    node.follow(10, 600, 600, 500)
    node.ha.cluster.is_unlocked.return_value = True
    assert node.monitor.yields_election()
    node.follow(6, 600, 600, 500)
    assert not node.monitor.yields_election()
