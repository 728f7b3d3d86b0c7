"""No node is promoted while another has a later timeline."""

import json
from types import SimpleNamespace as Fake

import pytest

from kbpg.on_host.node import decisions
from kbpg.on_host.node.adapter.node import Node
from kbpg.on_host.node.decisions import TimelineReport
from kbpg.on_host.node.timeline import TimelineCheck


@pytest.fixture
def node(tmp_path):
    """A replica on timeline 2, which is the only one with a history file beyond it."""
    (tmp_path / "pg_wal").mkdir()
    for name in ("000000010000000000000009", "000000020000000000000003", "00000007.history"):
        (tmp_path / "pg_wal" / name).touch()
    handler = Fake(name="db-1", data_dir=tmp_path, sysid="7", is_primary=lambda: False, role="replica")
    ha = Fake(state_handler=handler, is_standby_cluster=lambda: False, dcs=Fake(ttl=10))
    ha.cluster = Fake(failover=None, config=Fake(data={"ttl": 10}), leader="db-2")
    ha.has_lock = lambda _: False
    ha.other = TimelineReport()

    def request(method, url, **options):
        assert url == "http://192.0.2.2:8008/timeline"
        if ha.other.refused:
            raise OSError from ConnectionRefusedError()
        return Fake(
            data=json.dumps(
                {"timeline": ha.other.timeline, "database_system_identifier": ha.other.identifier}
            )
        )

    config = {"restapi": {"connect_address": "192.0.2.1:8008"}, "tags": {"db_hosts": "192.0.2.1 192.0.2.2"}}
    ha.patroni = Fake(config=config, request=Fake(request=request))
    ha.check = TimelineCheck(Node(ha))
    return ha


@pytest.mark.parametrize(
    ("other", "allowed"),
    [((3, "7"), False), ((2, "7"), True), ((1, "7"), True), ((3, "8"), True), ((), True)],
    ids=["later", "the same", "earlier", "another cluster", "unreachable or empty"],
)
def test_with_or_without_an_election(node, other, allowed):
    node.other = TimelineReport(*other)
    assert node.check.may_promote() is allowed
    assert node.check.may_take_lock(lambda: True) is allowed
    assert node.check.may_take_lock(lambda: False) is False
    assert (node.check.later_timeline is None) is allowed


def test_a_manual_failover_is_not_overruled_once_its_key_is_gone(node):
    node.other = TimelineReport(3, "7")
    node.cluster.failover = Fake(leader=None, candidate="db-1")
    assert node.check.may_take_lock(lambda: True)
    node.cluster.failover = None
    assert node.check.may_promote()


def test_only_a_node_that_has_seen_no_primary_waits_for_a_starting_patroni(node, clock):
    node.other = TimelineReport(refused=True)
    node.check.observe_cluster(is_streaming=False)
    assert not node.check.may_promote()
    node.check.observe_cluster(is_streaming=True)
    assert node.check.may_promote()


def test_the_wait_for_a_starting_patroni_is_limited(node, clock):
    clock.sleep(100)
    node.other = TimelineReport(refused=True)
    assert not node.check.may_promote()
    clock.sleep(decisions.STARTUP_WAIT)
    assert node.check.may_promote()


def test_a_lost_election_does_not_count_as_a_passed_check(node):
    node.other = TimelineReport(3, "7")
    assert not node.check.may_take_lock(lambda: True)
    assert not node.check.may_promote()


def test_a_passed_check_expires_with_the_lock(node, clock):
    assert node.check.may_take_lock(lambda: True)
    node.other = TimelineReport(3, "7")
    clock.sleep(node.dcs.ttl)
    assert not node.check.may_promote()


def test_a_running_primary_may_take_its_lock_again(node):
    node.other = TimelineReport(3, "7")
    node.state_handler.is_primary = lambda: True
    assert node.check.may_take_lock(lambda: True)


def test_a_node_without_wal_reports_no_timeline(node, tmp_path):
    data = node.state_handler.data_dir = tmp_path / "empty"
    assert node.check.own_report() == TimelineReport()
    (data / "pg_wal").mkdir(parents=True)
    assert node.check.own_report() == TimelineReport()
