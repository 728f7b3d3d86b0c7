"""Ways to leave a primary that does not cooperate."""

import pytest
from tests.lab import stalls
from tests.lab.backups import BackupCluster
from tests.lab.every_node import writing_directly
from tests.lab.faults import primary_and_replicas
from tests.lab.load import Load, no_client_errors, writing


@pytest.mark.keeps_cluster
def test_the_stall_drills(cluster):
    ran = cluster.kbpg("drill", "primary-stall", "replica-stall")
    print(ran.output)
    assert ran.code == 0
    assert "primary-fenced" not in cluster.findings()


@pytest.mark.keeps_cluster
def test_a_switchover_gives_up_on_a_disk_that_has_just_hung(cluster):
    primary, _, target = primary_and_replicas(cluster)
    with (
        writing(cluster),
        writing_directly(cluster),
        stalls.slow_fsync(cluster, [primary], 100, ["postgres"]),
    ):
        ran = cluster.kbpg("switchover")
        print(ran.seconds, ran.output)
        assert (ran.code, "kbpg failover fence" in ran.output) == (1, True)
        assert cluster.json("failover", "fence", "--to", target) == {"leader": target, "fenced": primary}
    cluster.await_streaming(120)


def test_fencing_without_patroni_or_its_watchdog(cluster):
    primary = cluster.leader()
    cluster.json("pause")
    with writing(cluster), writing_directly(cluster):
        cluster.sh(primary, "pkill -STOP -x patroni")
        assert cluster.json("failover", "fence")["leader"] != primary
        cluster.json("resume")
        cluster.await_streaming(120)


@pytest.mark.layout("backup")
@pytest.mark.keeps_cluster
def test_a_hung_archiver_does_not_keep_the_former_primary_from_rejoining(cluster):
    with no_client_errors(cluster):
        cluster.sh(cluster.leader(), "pkill -STOP -f '^postgres: .*archiver'")
        cluster.json("switchover")
        cluster.await_streaming(60)


@pytest.mark.layout("backup")
def test_a_strict_cluster_resumes_its_clients_after_a_restore(cluster):
    cluster = BackupCluster(cluster)
    load = Load(cluster, 2)
    try:
        result = cluster.json("restore", "--to", cluster.now())
        load.keep_writing_for(0)
    finally:
        load.close()
    print(result, load.seen())
    assert (result["problems"], load.seen().errors) == ({}, ())
