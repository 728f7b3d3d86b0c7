"""A replica that is behind, but still counts as streaming, is not promoted."""

import signal
import time
from contextlib import closing

import pytest
from tests.lab.faults import primary_and_replicas, psql, role
from tests.lab.harness import killed_on_exit
from tests.lab.lagging import Batches, silence_replication, silencing_script
from tests.lab.layouts import power

ELECTION_SECONDS = 32
"""Long enough for the leader lock to expire, and for several elections."""
RAFT = pytest.param(None, id="raft", marks=pytest.mark.layout("raft"))
ON_ETCD = [pytest.param(None, id="default"), "quorum"]


@pytest.fixture
def batches(cluster, synchronous):
    if synchronous:
        cluster.set("cluster", synchronous=synchronous)
        cluster.apply()
    return Batches(cluster)


def let_elections_run(cluster, replica):
    ends = time.monotonic() + ELECTION_SECONDS
    while time.monotonic() < ends and role(cluster, replica) != "primary":
        time.sleep(0.5)


def assert_heals(cluster, batches):
    cluster.await_streaming(120)
    batches.assert_none_lost()


@pytest.mark.parametrize("synchronous", [*ON_ETCD, RAFT])
def test_a_switchover_to_it_is_refused(cluster, batches):
    primary, behind, _ = primary_and_replicas(cluster)
    silence_replication(cluster, primary, behind)
    assert batches.write(primary)
    ran = cluster.kbpg("switchover", "--to", behind, "--skip-verification")
    assert_heals(cluster, batches)
    assert (ran.code != 0, cluster.leader()) == (True, primary), ran.output


@pytest.mark.parametrize("synchronous", [*ON_ETCD, RAFT])
def test_it_goes_silent_after_the_last_check_of_a_switchover(cluster, batches):
    primary, behind, _ = primary_and_replicas(cluster)
    drop_packets = silencing_script(cluster, primary, behind)
    with (
        closing(cluster.connect(primary, 5432)) as client,
        killed_on_exit(cluster.start("switchover", "--to", behind)) as process,
    ):
        assert any("pausing PgBouncer" in line for line in process.stderr)
        process.send_signal(signal.SIGSTOP)
        cluster.sh(primary, drop_packets)
        assert batches.commit(client)
        process.send_signal(signal.SIGCONT)
        output = process.communicate(timeout=120)
    assert_heals(cluster, batches)
    assert "switchover: demoting myself" in cluster.sh(primary, "docker logs patroni 2>&1"), output
    assert process.returncode != 0, output
    assert cluster.leader() != behind


@pytest.mark.parametrize("synchronous", ON_ETCD[:1])
def test_a_restart_of_the_primary_promotes_the_other_replica(cluster, batches):
    primary, behind, current = primary_and_replicas(cluster)
    silence_replication(cluster, primary, behind)
    assert batches.write(primary)
    ran = cluster.kbpg("restart", "--host", primary)
    assert_heals(cluster, batches)
    assert ran.code == 0, ran.output
    assert cluster.leader() == current


@pytest.mark.parametrize("synchronous", [*ON_ETCD, RAFT])
def test_the_primary_fails_while_the_other_replica_restarts(cluster, batches):
    primary, behind, current = primary_and_replicas(cluster)
    silence_replication(cluster, primary, behind)
    assert batches.write(primary)
    cluster.sh(current, "docker stop patroni")
    time.sleep(4)  # for Patroni to rewrite /sync
    power("kill", primary)
    let_elections_run(cluster, behind)
    cluster.sh(current, "docker start patroni")
    power("start", primary)
    assert_heals(cluster, batches)


@pytest.mark.parametrize("synchronous", ON_ETCD)
def test_it_returns_to_a_lone_primary_during_a_slow_checkpoint(cluster, batches):
    """Commits wait for a first standby only once the checkpointer has reloaded the configuration."""
    primary, behind, absent = primary_and_replicas(cluster)
    cluster.everywhere("docker stop patroni", (behind, absent))
    time.sleep(6)  # for Patroni to rewrite /sync
    batches.write(primary)
    cluster.sh(primary, "pkill -STOP -f 'postgres: .*[c]heckpointer'")
    cluster.sh(behind, "docker start patroni")
    streaming = "select count(*) from pg_stat_replication where state = 'streaming'"
    cluster.until(lambda: psql(cluster, primary, streaming) == "1", 60, "the replica streams")
    time.sleep(8)  # for Patroni to list it in /sync
    silence_replication(cluster, primary, behind)
    batches.write(primary)
    power("kill", primary)
    let_elections_run(cluster, behind)
    power("start", primary)
    cluster.sh(absent, "docker start patroni")
    assert_heals(cluster, batches)
