"""A broken promise degrades the status and stops planned disruptions, and its printed remedy works."""

import psycopg
import pytest
from tests.lab.backups import DATA
from tests.lab.faults import await_repair, psql
from tests.lab.load import no_client_errors
from tests.lab.stalls import await_no_findings, run_as_printed

pytestmark = [pytest.mark.layout("backup"), pytest.mark.keeps_cluster]


def outcomes(cluster):
    return {name: each["outcome"] for name, each in cluster.json("status")["promises"].items()}


def follow_remedy(cluster, finding_id, promise):
    finding = cluster.findings()[finding_id]
    status = cluster.json("status")
    assert (status["status"], status["promises"][promise]["outcome"]) == ("degraded", "failed")
    for command in finding["remedy"].rpartition("run: ")[2].replace("; kbpg", "\nkbpg").splitlines():
        run_as_printed({"remedy": command})
    await_no_findings(cluster)


def test_a_healthy_cluster_has_every_promise_verified_without_a_transaction(cluster):
    cluster.archive()
    expected = dict.fromkeys(("writes", "failover", "restart", "restore", "recording"), "ok")
    cluster.until(lambda: outcomes(cluster) == expected, 90, "all promises are verified", interval=2)
    next_transaction = "select pg_snapshot_xmax(pg_current_snapshot())::text"
    cluster.sql("analyze")  # leaves autovacuum nothing to do
    before = cluster.sql(next_transaction)
    assert cluster.json("diagnose")["unknown"] == 0
    assert cluster.sql(next_transaction) == before


def test_a_read_only_database(cluster):
    cluster.sql("alter database keybuzz set default_transaction_read_only = on")
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        cluster.one(cluster.proxy, 5432, "create temporary table refused ()")
    follow_remedy(cluster, "writes-fail", "writes")
    with no_client_errors(cluster):
        pass


def test_a_changed_replication_password(cluster):
    primary = cluster.leader()
    replica = cluster.replicas()[0]
    psql(cluster, primary, "set pg_stat_statements.track_utility = off; alter role replicator password 'x'")
    for command in (["switchover"], ["restart", "--host", replica], ["reboot", "--host", replica]):
        assert "cannot open a replication connection" in cluster.fails(*command)
    assert cluster.leader() == primary

    assert "role-password" in cluster.findings()
    status = cluster.json("status")
    assert (status["status"], status["promises"]["failover"]["outcome"]) == ("degraded", "failed")

    psql(cluster, primary, "select pg_terminate_backend(pid) from pg_stat_replication")
    cluster.until(lambda: "commits wait" in cluster.kbpg("status").out, 30, "no replica can log in")
    run_as_printed(cluster.findings()["role-password"])
    await_no_findings(cluster)


def test_a_primary_that_would_not_start(cluster):
    primary = cluster.leader()
    cluster.sh(primary, f"rmdir {DATA}/pgdata/pg_notify")
    assert "pg_notify is missing" in cluster.fails("switchover")
    unconfirmed = cluster.findings()["restart-would-fail"]
    assert "reinit" not in unconfirmed["remedy"]
    assert outcomes(cluster)["restart"] == "failed"
    run_as_printed({"remedy": unconfirmed["remedy"].rpartition("run: ")[2]})
    assert cluster.leader() != primary

    confirmed = await_repair(cluster, primary, "postgres-down", "reinitialize")
    assert "second check: pg_notify is missing" in confirmed["evidence"]
    run_as_printed(confirmed)
    await_no_findings(cluster)


@pytest.mark.parametrize(
    "damage",
    [f"chmod 0 {DATA}/pgdata/pg_notify", "rm /opt/keybuzz/postgres/etcd/data/member/wal/*.wal"],
    ids=["permissions", "etcd"],
)
def test_a_replica_that_would_not_start(cluster, damage):
    if "etcd" in damage and cluster.settings.get("consensus") != "etcd":
        pytest.skip("needs a lab with etcd")
    replica = cluster.replicas()[0]
    cluster.sh(replica, damage)
    assert "would not start again" in cluster.fails("reboot", "--host", replica)
    follow_remedy(cluster, "restart-would-fail", "restart")
