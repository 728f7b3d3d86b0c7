"""Which operations leave one node, and so suspend strict mode."""

from unittest.mock import Mock

import pytest
from tests.fakes.outage_hosts import OutageHosts

from kbpg.cluster import single_copy
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.state import WalPosition
from kbpg.operations import failover
from kbpg.operations.failover import leaves_one_node
from kbpg.services.patroni import StreamingReplica


@pytest.mark.parametrize(("lsn", "is_alone"), [(400, False), (500, False), (600, True)])
def test_a_failover_leaves_one_node_if_the_only_other_replica_must_be_rewound(lsn, is_alone):
    hosts = OutageHosts()
    del hosts.answers["db-1"]
    positions = {"db-2": WalPosition(4, 500, "7"), "db-3": WalPosition(4, lsn, "7")}
    assert leaves_one_node(read_outage(hosts.runtime(), positions), "db-2") is is_alone


def test_a_failover_to_the_last_reachable_node_leaves_one():
    hosts = OutageHosts()
    del hosts.answers["db-1"], hosts.answers["db-3"]
    assert leaves_one_node(read_outage(hosts.runtime()), "db-2")


@pytest.mark.parametrize(
    ("states", "expected"),
    [({"db-2": "quorum", "db-3": "async"}, True), ({"db-2": "quorum", "db-3": "quorum"}, False), ({}, False)],
)
def test_a_reinit_leaves_one_node_only_if_it_takes_the_last_standby(states, expected):
    hosts = OutageHosts()
    replicas = tuple(StreamingReplica(name, "streaming", state) for name, state in states.items())
    hosts.set_status("db-1", role="primary", replicas=replicas)
    assert single_copy.is_only_standby(hosts.runtime(), "db-1", "db-2") is expected


def test_the_last_standby_may_still_run_under_its_former_name():
    hosts = OutageHosts()
    hosts.set_status("db-1", role="primary", replicas=(StreamingReplica("former", "streaming", "quorum"),))
    hosts.set_status("db-2", name="former")
    assert single_copy.is_only_standby(hosts.runtime(), "db-1", "db-2")


@pytest.mark.parametrize(
    ("has_standby", "is_strict", "primaries", "is_waiting"),
    [
        (False, True, ("db-1",), True),
        (True, True, ("db-1",), False),
        (False, False, ("db-1",), False),
        (False, True, ("db-1", "db-2"), False),
    ],
)
def test_only_a_single_primary_whose_commits_wait_may_continue_alone(
    monkeypatch, has_standby, is_strict, primaries, is_waiting
):
    status = Mock(is_standby_leader=False, has_synchronous_standby=has_standby)
    outage = Mock(primaries=primaries)
    monkeypatch.setattr(failover, "read_node", lambda *_: status)
    monkeypatch.setattr(failover, "read_outage", lambda _: outage)
    runtime = Mock(read=lambda *_: {"synchronous_mode_strict": is_strict})
    assert failover.read_state_if_waiting_alone(runtime, "db-1") is (outage if is_waiting else None)
