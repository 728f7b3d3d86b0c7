"""A running cluster moves from Raft to etcd. It can fail over while it is split between the two."""

from tests.lab.faults import await_promotion, primary_and_replicas
from tests.lab.harness import DB, PROXIES
from tests.lab.layouts import power, writing


def test_the_primary_loses_power_during_an_interrupted_migration(cluster):
    primary, *replicas = primary_and_replicas(cluster)
    cluster.edit(consensus="etcd")
    with writing(cluster, PROXIES, 4) as load:
        cluster.interrupt("consensus-migration.switchover", "apply-all", "--yes")
        assert "consensus-migration" in cluster.findings()
        assert (load.seen().errors, cluster.leader()) == ((), primary)
        power("kill", primary)
        await_promotion(cluster, replicas)
        load.keep_writing_for(0)
        power("start", primary)
        cluster.until(lambda: cluster.kbpg("plan").code == 3, 90, "the host is back")
        cluster.apply()
    members = cluster.json("consensus", "status")
    assert (members["store"], members["healthy"]) == ("etcd", True)
    assert [cluster.containers(host) for host in DB] == [{"patroni", "etcd"}] * 3
    cluster.assert_healthy()
