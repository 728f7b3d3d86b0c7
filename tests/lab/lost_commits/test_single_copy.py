"""A commit is acknowledged only when two hosts have it, and commits that wait are no dead end."""

from tests.lab.faults import primary_and_replicas
from tests.lab.hints import Terminal
from tests.lab.lagging import Batches


def stop_replicas(cluster, batches):
    primary, *replicas = primary_and_replicas(cluster)
    cluster.everywhere("docker stop patroni", replicas)
    cluster.until(lambda: not cluster.rest(primary).get("replication"), 30, "no replica streams")
    assert not batches.write(primary)
    assert not batches.write(primary)  # several HA cycles later
    return primary


def is_strict(cluster):
    return cluster.rest(cluster.leader(), "/config")["synchronous_mode_strict"]


def test_commits_wait_without_a_replica_and_both_printed_remedies_work(cluster):
    batches = Batches(cluster)
    terminal = Terminal(cluster)
    primary = stop_replicas(cluster, batches)
    terminal.run("kbpg status", code=1)
    assert "commits wait for a replica" in terminal.output.splitlines()[0]
    assert f"kbpg failover --to {primary} --accept-loss" in terminal.output
    assert next(iter(cluster.findings())) == "synchronous-missing"
    terminal.run("kbpg diagnose", code=1)
    terminal.follow(r"kbpg apply-all --host \S+")
    assert batches.write(primary)
    cluster.await_streaming(60)

    stop_replicas(cluster, batches)
    terminal.run("kbpg diagnose", code=1)
    terminal.follow(r"kbpg failover --to \S+ --accept-loss", code=1)
    assert f"acknowledged commits will be only on {primary}" in terminal.output
    assert not batches.write(primary)
    terminal.add("--yes")
    assert batches.write(primary)
    cluster.everywhere("docker start patroni", cluster.db)
    cluster.await_streaming(60)
    cluster.until(lambda: is_strict(cluster), 30, "strict mode returns by itself")
    batches.assert_none_lost()
    cluster.assert_healthy()
