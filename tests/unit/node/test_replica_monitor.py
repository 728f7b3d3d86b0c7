"""The monitor of a replica-only node, in simulated time."""

from unittest.mock import Mock

import pytest
from tests.unit.node.test_monitor import Node

from kbpg.on_host.node import probes, replica, rest
from kbpg.on_host.node.adapter import hooks
from kbpg.on_host.node.adapter import node as adapter
from kbpg.on_host.node.adapter.replica import resume_replay
from kbpg.on_host.node.adapter.settings import Settings
from kbpg.on_host.node.extension import Extension


@pytest.fixture
def node(monkeypatch, tmp_path):
    node = Node(monkeypatch, tmp_path)
    node.ha.patroni.config.get = {"kbpg": {"apply_delay": 60}, "raft": {"partner_addrs": []}}.get
    node.monitor = replica.ReplicaMonitor(adapter.Node(node.ha), node.clock)
    node.run(1)
    return node


def test_only_lag_beyond_the_delay_counts(node):
    node.follow(60, 200, 200, 100, replay_held=True)
    assert node.monitor.report()["delay"] == 0
    node.follow(21, 300, 300, 100, replay_held=True)
    assert node.monitor.report()["delay"] == 20
    node.follow(1, 300, 300, 200, replay_held=True)
    assert node.monitor.report()["delay"] == 0


def test_wal_that_a_failover_has_lost_is_not_expected(node):
    node.follow(5, 900, 100, 100)
    node.follow(90, 100, 100, 100)
    assert (node.monitor.report()["delay"], node.monitor.report()["stall"]) == (0, "")


def test_at_the_end_of_its_wal_it_must_stream_or_be_rewound(node):
    node.sample = probes.Sample(0, 100, replay_held=True)
    node.run(30)
    metrics = rest.format_metrics(Extension(adapter.Node(node.ha), node.monitor))
    assert "\nkbpg_node_replaying_delayed_wal 1\n" in metrics
    node.sample = probes.Sample(0, 200)
    node.run(10)
    assert not node.monitor.report()["replaying"]
    node.ha._rewind.trigger_check_diverged_lsn.assert_called_once()


@pytest.mark.parametrize(("quorum", "restarts"), [(True, True), (False, False)])
def test_it_restarts_only_for_a_quorum_that_it_cannot_use(node, monkeypatch, quorum, restarts):
    monkeypatch.setattr(replica, "os", Mock())
    monkeypatch.setattr(Settings, "partners_have_quorum", lambda _: quorum)
    node.ha._async_executor.busy = False
    for _ in range(12):
        node.run(5)
        node.monitor.restart_if_left_behind()
    assert node.monitor.report()["isolated"]
    assert replica.os.kill.called is restarts


@pytest.mark.parametrize(("required", "resumed"), [("100", False), ("200", True)])
def test_patroni_ends_only_a_pause_for_a_higher_limit(node, monkeypatch, required, resumed):
    postgres = node.ha.state_handler
    postgres.is_starting.return_value = False
    postgres.query.return_value = [("max_connections", 100)]
    postgres.controldata.return_value = {"max_connections setting": required}
    monkeypatch.setattr(hooks.process, "replica", node.monitor, raising=False)
    resume_replay.replacement(postgres, postgres.handle_parameter_change)
    assert postgres.handle_parameter_change.called is resumed
