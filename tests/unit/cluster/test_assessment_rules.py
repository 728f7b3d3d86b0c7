"""Which problems follow from a cluster's state. Their kinds decide whether a node may be restarted."""

from dataclasses import replace

import pytest

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.state import ClusterState, MemberStatus, PoolStatus, ProxyStatus, VirtualIpStatus
from kbpg.services.haproxy import Server
from kbpg.services.patroni import ProbeReport

PRIMARY = MemberStatus("db-1", "192.0.2.1", "leader", "running", read_only=False)
REPLICA = MemberStatus("db-2", "192.0.2.2", "replica", "streaming", read_only=True)
PROXY = ProxyStatus("proxy-1", "192.0.2.11", haproxy=True, pgbouncer=True, routes_to=("db-1",))


def problems(primary=PRIMARY, replica=REPLICA, proxy=PROXY, **changes):
    return list(rules.find_problems(ClusterState("db-1", None, (primary, replica), (proxy,), **changes)))


def kinds(**changes):
    return [problem.kind for problem in problems(**changes)]


def test_a_writable_replica_is_a_split_brain():
    (problem,) = problems(replica=replace(REPLICA, read_only=False))
    assert problem.kind is rules.SPLIT_BRAIN
    assert not problem.implied


def test_only_a_standby_leader_may_be_read_only():
    read_only = replace(PRIMARY, read_only=True)
    assert kinds(primary=read_only) == [rules.PRIMARY_READ_ONLY]
    to_source = replace(PROXY, routes_to=("source-1",))
    assert kinds(primary=read_only, proxy=to_source, source_nodes=("source-1",)) == []


@pytest.mark.parametrize(
    ("primary", "replica", "expected"),
    [
        ("", "receiver", [rules.NODE_STALLED]),
        ("disk", "receiver", [rules.PRIMARY_STALLED]),
        ("disk", "disk", [rules.PRIMARY_STALLED, rules.NODE_STALLED]),
    ],
)
def test_a_stalled_primary_explains_only_a_stalled_wal_receiver(primary, replica, expected):
    assert kinds(progress={"db-1": ProbeReport(primary), "db-2": ProbeReport(replica)}) == expected


def test_a_responding_replica_that_does_not_stream_is_listed():
    (problem,) = problems(replica=replace(REPLICA, state="running", answers=True))
    assert problem.kind is rules.NOT_STREAMING
    assert not problem.implied


def test_a_lock_holder_and_its_waiters_can_fill_a_pool():
    pool = PoolStatus("app", "app", 5, 0, servers_active=5, servers_idle=0, max_wait_seconds=0)
    full = replace(PROXY, pools=(pool,))
    assert kinds(proxy=full, pool_size=5, blocked_sessions=4) == [rules.LOCK_QUEUE]
    assert kinds(proxy=full, pool_size=5, blocked_sessions=3) == []


def test_connections_are_reported_above_nine_tenths_of_their_limit():
    def usage(used):
        direct = {"limit": 100, "primary": used, "replicas": 0}
        return kinds(connections={"db-1": (used, 100)}, direct={"proxy-1": direct})

    assert usage(90) == []
    assert usage(91) == [rules.CONNECTIONS_FULL, rules.DIRECT_LIMIT_REACHED]


def test_writes_must_be_routed_to_the_primary_alone():
    assert kinds(proxy=replace(PROXY, routes_to=("db-1", "db-2"))) == [rules.WRONG_WRITE_ROUTE]
    (problem,) = problems(proxy=replace(PROXY, routes_to=()))
    assert problem.kind is rules.NO_WRITE_ROUTE
    assert not problem.implied


def test_a_healthy_replica_without_reads_is_listed_unless_it_is_coming_up():
    def with_status(status):
        return problems(servers={"proxy-1": (Server("replicas", "db-2", status, ""),)})

    assert with_status("DOWN 1/2") == []
    (problem,) = with_status("DOWN")
    assert problem.kind is rules.REPLICA_MARKED_DOWN
    assert not problem.implied


@pytest.mark.parametrize(
    ("holders", "unchecked", "expected"),
    [
        (("proxy-1",), (), []),
        ((), ("proxy-2",), []),
        ((), (), [rules.VIRTUAL_IP_MISPLACED]),
        (("proxy-1", "proxy-2"), (), [rules.VIRTUAL_IP_MISPLACED]),
    ],
)
def test_exactly_one_proxy_has_the_virtual_ip(holders, unchecked, expected):
    assert kinds(virtual_ip=VirtualIpStatus("192.0.2.100", holders, unchecked)) == expected
