"""Failovers and stopped replication during a live upgrade, and migrations that an earlier release began."""

import pytest
import yaml
from tests.lab.backups import PROXY, BackupCluster, until
from tests.lab.faults import psql, role
from tests.lab.harness import DB, ENVIRONMENT, PROXIES, REST
from tests.lab.incidents import await_alert
from tests.lab.migration import SCHEMA, SOURCE_PASSWORD, TRACES, PlainServer, version, writable_hosts, writing
from tests.lab.releases import FORMAT_3, install_release, running_with
from tests.lab.stalls import run_as_printed

pytestmark = pytest.mark.postgresql_16

UPGRADE = ("upgrade", "--to", "18")


def fail_over(cluster, clients):
    """Each version has at most two nodes, so commits then wait until the operator continues on one."""
    (primary,) = writable_hosts(cluster)
    with cluster.powered_off(primary):
        until(lambda: writable_hosts(cluster), 90, "a failover")
        (successor,) = writable_hosts(cluster)
        until(lambda: role(cluster, successor) == "primary", 30, "Patroni to report the promotion")
        cluster.json("failover", "--to", successor, "--accept-loss")
        clients.check()
    await_rejoin(cluster, primary)


def await_rejoin(cluster, host):
    state = f"curl -s -m 3 {cluster.curl(host, REST, '/patroni')}; true"
    until(lambda: '"replication_state": "streaming"' in cluster.sh(host, state), 120, "the node to rejoin")


def cut_over(cluster, *words):
    """A commit during a failover can reach the other version and no replica."""
    ran = cluster.kbpg("--yes", *words, timeout=600)
    print(ran.output)
    if ran.code:
        assert "kbpg upgrade resync" in ran.err
        cluster.json("upgrade", "resync")
        cluster.json(*words)


def test_stopped_replication_and_a_failover_on_each_side_then_undo(bare):
    cluster = BackupCluster(bare)
    cluster.edit(monitoring={"server": PROXIES[0]}, query_history={})
    cluster.set("postgresql", parameters={"wal_level": "logical"})
    cluster.apply()
    with cluster.connect(PROXY, 6432) as connection:
        connection.execute(f"{SCHEMA}; create table conflict (n int primary key)")
        connection.execute("create unique index on fixed (g)")
    with writing(cluster) as clients:
        cluster.json("upgrade", "prepare", "--to", "18")
        fail_over(cluster, clients)
        cut_over(cluster, *UPGRADE)
        cluster.sql("refresh materialized view concurrently fixed")

        (old,) = (host for host in DB if cluster.rest(host)["server_version"] < 170000)
        psql(
            cluster,
            old,
            "set default_transaction_read_only = off; insert into conflict values (1)",
            "keybuzz",
        )
        cluster.sql("insert into conflict values (1)")
        await_alert(cluster, "UpgradeUndoLost")
        for _ in range(3):
            finding = cluster.findings()["upgrade-not-following"]
            assert finding["severity"] == "critical"
        print(cluster.kbpg("diagnose").output)
        cluster.interrupt("upgrade.resync", "upgrade", "resync")
        cluster.sql(
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = 'keybuzz'"
        )
        run_as_printed(finding)
        assert "upgrade-not-following" not in cluster.findings()

        fail_over(cluster, clients)
        cut_over(cluster, "upgrade", "undo")
        clients.check()
        print(len(clients.acknowledged), "acknowledged rows")
    assert version(cluster) == 16


@pytest.mark.layout("backup")
def test_undo_after_a_restore_of_the_new_version(cluster):
    cluster = BackupCluster(cluster)
    table = cluster.create_table(1)
    cluster.json(*UPGRADE)
    cluster.json("backup")
    cluster.sql("select pg_sleep(1)")  # pgBackRest records whole seconds
    cluster.insert(table, 2)
    target = cluster.now()
    cluster.insert(table, 3)

    cluster.json("restore", "--to", target)
    cluster.insert(table, 4)

    assert "kbpg upgrade resync" in cluster.fails("upgrade", "undo")
    cluster.json("upgrade", "resync")
    cluster.insert(table, 5)
    cluster.json("upgrade", "undo")
    assert version(cluster) == 16
    cluster.assert_rows_on_every_node(table, [1, 2, 4, 5])


def test_the_printed_settings_are_enough_for_twelve_databases(cluster):
    cluster = BackupCluster(cluster)
    for number in range(10):
        cluster.sql(f"create database more_{number} strategy file_copy")
    printed = cluster.kbpg("upgrade", "check", "--to", "18").out
    print(printed)
    snippet = printed.partition("kbpg apply-all:\n")[2].rpartition("the upgrade")[0]
    cluster.set("postgresql", **yaml.safe_load(snippet)["postgresql"])
    cluster.apply()
    ran = cluster.kbpg("--yes", *UPGRADE, "--skip-checksums", timeout=900)
    print(ran.output)
    assert (ran.code, version(cluster)) == (0, 18)
    assert "the rows were not compared" in ran.out


@pytest.mark.layout("backup")
def test_the_fenced_cluster_rewinds_its_former_primary(cluster):
    cluster = BackupCluster(cluster)
    with cluster.connect(PROXY, 6432) as connection:
        connection.execute(SCHEMA)
    with writing(cluster, clients=2) as clients:
        cluster.interrupt("upgrade.drain", *UPGRADE)
        clients.check()
        old = [host for host in DB if cluster.rest(host)["server_version"] // 10000 == 16]
        primary, replica = sorted(old, key=lambda host: cluster.rest(host)["role"])
        with cluster.powered_off(primary):
            until(lambda: cluster.rest(replica)["role"] == "primary", 90, "a failover")
        await_rejoin(cluster, primary)
        assert "pg_rewind exit code=0" in cluster.sh(primary, "docker logs patroni 2>&1")
        cut_over(cluster, "upgrade", "undo")
        clients.check()
    assert (version(cluster), cluster.sql(TRACES)) == (16, 0)


def test_an_import_and_an_upgrade_of_format_3_are_continued(bare, tmp_path, monkeypatch):
    def earlier(*words):
        with running_with(tmp_path, cluster, "--yes", *words) as process:
            assert process.wait(600) == 0

    cluster = BackupCluster(bare)
    monkeypatch.setitem(ENVIRONMENT, "KBPG_SOURCE_PASSWORD", SOURCE_PASSWORD)
    cluster.set("postgresql", parameters={"wal_level": "logical"})
    install_release(cluster, FORMAT_3, tmp_path)
    with PlainServer(cluster) as source:
        with source.connect() as connection:
            connection.execute(SCHEMA)
        earlier("import", source.uri)
        assert cluster.json("import", "cutover")["rows_compared"]
    earlier("apply-all")
    with writing(cluster) as clients:
        earlier(*UPGRADE)
        assert cluster.json("upgrade", "undo")["rows_compared"]
        clients.check()
    assert (version(cluster), cluster.sql(TRACES)) == (16, 0)
