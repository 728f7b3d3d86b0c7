"""`kbpg pause`, `kbpg failover` and `kbpg resume`."""

from tests.lab.commands import assert_row_on, run, write_row
from tests.lab.faults import cut, psql
from tests.lab.harness import DB


def test_manual_failover_promotes_only_a_node_with_every_acknowledged_write(cluster):
    old = cluster.leader()
    ahead, behind = (host for host in DB if host != old)
    run(cluster, "pause")
    assert all(cluster.rest(host).get("pause") for host in DB)
    assert "kbpg resume" in run(cluster, "apply-all", code=1).err

    stop_replication(cluster, behind)
    write_row(cluster)
    cluster.sh(old, "docker kill patroni")
    cluster.until(lambda: "replication_state" not in cluster.rest(ahead), 40, f"{ahead} stops streaming")
    refusal = run(cluster, "failover", "--to", behind, "--yes", code=1).err
    assert f"{behind} is not the most advanced node" in refusal

    run(cluster, "failover", "--to", ahead, "--yes")
    cluster.sh(behind, "iptables -F INPUT")
    run(cluster, "resume")
    cluster.sh(old, "docker start patroni")
    cluster.await_streaming(90)
    assert cluster.leader() == ahead
    assert_row_on(cluster, *DB)


def stop_replication(lab, host):
    """Only replication stops. The port stays blocked, or the primary's host would deliver its queued data."""
    lab.sh(host, cut("INPUT -i eth0 -p tcp --sport 5432"))
    receiver = psql(lab, host, "select pid from pg_stat_wal_receiver")
    lab.sh(host, f"docker exec patroni sh -c 'kill {receiver}'")
    lab.until(lambda: "replication_state" not in lab.rest(host), 20, f"{host} stops streaming")
