"""Real nodes with quorum commit: a node that may lack a commit is not promoted, and strict mode returns."""

import json
import os
import signal
import time
from contextlib import closing

import pytest
from tests.patroni.local_cluster import local_cluster, until

from kbpg.services.patroni import STRICT_KEY, STRICT_SUSPENDED, SUSPENDED_KEY

PROMOTED = "promoted self to leader"
NOT_ELECTED = "i am not the healthiest node"
ELECTIONS = 4


@pytest.fixture
def cluster(build, directory):
    with local_cluster(build, directory) as cluster:
        yield cluster


@pytest.fixture
def nodes(cluster):
    """The primary and two synchronous standbys."""
    primary = cluster.primary()
    replicas = [cluster.node(name).start() for name in "bc"]
    parameters = {"wal_sender_timeout": "10s", "wal_retrieve_retry_interval": "500ms"}
    settings = {"synchronous_mode": "quorum", STRICT_KEY: True, "postgresql": {"parameters": parameters}}
    primary.request("/config", "PATCH", body=settings)
    until(lambda: [each["role"] for each in primary.read("/cluster")["members"]].count("quorum_standby") == 2)
    return primary, *replicas


def stop_receiving(replica):
    pid = replica.query("select pid from pg_stat_wal_receiver")
    os.kill(pid, signal.SIGSTOP)
    return pid


def is_promoted(node):
    """Wait for a promotion, or for several elections without one."""
    logged = node.log.count(NOT_ELECTED)
    until(lambda: PROMOTED in node.log or node.log.count(NOT_ELECTED) >= logged + ELECTIONS)
    return PROMOTED in node.log


def test_a_named_candidate_that_has_everything_is_promoted(nodes):
    primary, candidate, _ = nodes
    assert primary.request("/switchover", "POST", body={"leader": "a", "candidate": "b"}).status == 200
    candidate.wait_for_primary()


def test_a_named_candidate_that_is_behind_leaves_the_lock_to_another_node(nodes):
    primary, behind, current = nodes
    receiver = stop_receiving(behind)
    primary.query("create table acknowledged ()")
    primary.request("/switchover", "POST", body={"leader": "a", "candidate": "b"})
    outcome = behind.first_logged("lacks WAL of the former primary", PROMOTED)
    os.kill(receiver, signal.SIGCONT)
    assert outcome != PROMOTED
    winner = until(lambda: next((each for each in nodes if each.request("/primary").status == 200), None))
    assert winner.query("select to_regclass('acknowledged') is not null")
    assert current.query("select to_regclass('acknowledged') is not null")


def test_a_failover_in_a_pause_needs_a_sender_that_waits(cluster, nodes):
    primary, candidate, other = nodes
    primary.request("/config", "PATCH", body={"pause": True})
    until(lambda: all(each.read("/patroni").get("pause") for each in nodes))
    os.kill(int((primary.data / "postmaster.pid").read_text().split()[0]), signal.SIGINT)
    until(lambda: other.read("/patroni").get("cluster_unlocked"))
    cluster.etcd.put("failover", json.dumps({"member": "b"}))
    assert candidate.first_logged("cancelling the requested", PROMOTED) != PROMOTED
    assert candidate.request("/failover", "POST", body={"candidate": "b"}).status == 200
    candidate.wait_for_primary()


def test_the_former_primary_is_not_elected_alone(cluster, nodes):
    """A standby may have been promoted since /sync was written."""
    primary, *replicas = nodes
    for each in (*replicas, primary):
        each.stop()
    cluster.etcd.put("sync", json.dumps({"leader": "a", "sync_standby": "b,c", "quorum": 1}))
    assert not is_promoted(primary.start())
    replicas[0].start()
    until(lambda: any(each.request("/primary").status == 200 for each in (primary, replicas[0])))


def test_a_restarted_replica_does_not_vote_before_it_has_replayed_its_wal(cluster, nodes):
    primary, behind, current = nodes
    current.configuration["postgresql"]["recovery_conf"] = {"recovery_min_apply_delay": "1h"}
    current.reload()
    until(lambda: current.query("show recovery_min_apply_delay") == "1h")
    primary.query("create table delayed ()")
    until(lambda: behind.query("select to_regclass('delayed')"))
    behind.stop()
    primary.query("create table acknowledged ()")
    current.stop()
    primary.stop()
    cluster.etcd.put("sync", json.dumps({"leader": "a", "sync_standby": "b,c", "quorum": 1}))
    current.start()
    until(lambda: current.read("/patroni").get("xlog"))
    assert not is_promoted(behind.start())


def test_commits_wait_after_a_promotion_although_the_checkpointer_is_busy(nodes):
    """These standbys were started before synchronous mode was turned on."""
    primary, candidate, other = nodes
    until(lambda: candidate.query("show synchronous_standby_names"))
    candidate.query("checkpoint")
    checkpointer = candidate.query("select pid from pg_stat_activity where backend_type = 'checkpointer'")
    os.kill(checkpointer, signal.SIGSTOP)
    try:
        primary.request("/switchover", "POST", body={"leader": "a", "candidate": "b"})
        candidate.wait_for_primary()
        for each in (primary, other):
            each.wait_for_streaming()
        receivers = [stop_receiving(each) for each in (primary, other)]
        with closing(candidate.connect()) as client:
            client.pgconn.send_query(b"create table unconfirmed ()")
            waits = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'"
            until(lambda: candidate.query(waits) or candidate.query("select to_regclass('unconfirmed')"))
            is_waiting = bool(candidate.query(waits))
        for pid in receivers:
            os.kill(pid, signal.SIGCONT)
    finally:
        os.kill(checkpointer, signal.SIGCONT)
    assert is_waiting


def test_strict_mode_returns_when_a_replica_follows(cluster):
    primary = cluster.primary()
    primary.request("/config", "PATCH", body={"synchronous_mode": "quorum", **STRICT_SUSPENDED})
    primary.query("create table alone ()")
    time.sleep(3)  # several cycles, in which it must not return
    assert primary.read("/config")[SUSPENDED_KEY]
    cluster.node("b").start()
    until(lambda: primary.read("/config")[STRICT_KEY])
    assert SUSPENDED_KEY not in primary.read("/config")
