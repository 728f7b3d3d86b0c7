"""Pages that are damaged on disk, and the printed remedies."""

import pytest
from tests.lab import incidents
from tests.lab.faults import PGDATA, psql, replica
from tests.lab.stalls import await_first_finding, await_no_findings, run_as_printed

SCAN = "select count(n) from items"


def sql(cluster, host, statements):
    return psql(cluster, host, statements, "keybuzz")


def create_table(cluster):
    """VACUUM FULL bypasses the primary's shared buffers, as does an index build, so the next read is from disk."""
    create = "create table items with (autovacuum_enabled = off) as select generate_series(1, 9999) as n"
    sql(cluster, cluster.leader(), f"{create}; vacuum full items; checkpoint")


def damage(cluster, host, relation):
    path = sql(cluster, host, f"checkpoint; select pg_relation_filepath('{relation}')")
    cluster.sh(host, f"printf damage | dd of={PGDATA}/{path} bs=1 seek=13000 conv=notrunc")


def assert_fails(cluster, host, query):
    with pytest.raises(AssertionError, match="invalid page in block 1"):
        sql(cluster, host, query)
    assert f"{host} has damaged data pages" in cluster.kbpg("status").out


def diagnosed(cluster, host, relation):
    found = await_first_finding(cluster, "checksum-failure", 30)
    assert (found["host"], found["severity"]) == (host, "critical")
    assert found["seen"] == f"damaged: {relation} in keybuzz"
    return found


def crash(cluster, host):
    cluster.sh(host, "docker kill patroni && docker start patroni")
    cluster.await_streaming(90)


@pytest.mark.layout("monitored")
def test_an_index_raises_an_alert_and_is_rebuilt(cluster):
    primary = cluster.leader()
    lookup = f"{SCAN} where n = 1"
    create_table(cluster)
    sql(cluster, primary, "create index by_n on items (n); analyze items")
    damage(cluster, primary, "by_n")
    assert_fails(cluster, primary, lookup)
    found = diagnosed(cluster, primary, "index public.by_n")
    incidents.await_alert(cluster, "ChecksumFailure")
    run_as_printed(found)
    assert sql(cluster, primary, lookup) == "1"
    assert "checksum-failure" not in cluster.findings()
    assert "damaged" not in cluster.kbpg("status").out


def test_a_node_with_a_damaged_table_is_replaced(cluster):
    create_table(cluster)
    primary = cluster.leader()
    standby = replica(cluster)
    replayed = f"select pg_last_wal_replay_lsn() >= '{sql(cluster, primary, 'select pg_current_wal_lsn()')}'"
    cluster.until(lambda: sql(cluster, standby, replayed) == "t", 30, "the checkpoint is replayed")
    damage(cluster, standby, "items")
    crash(cluster, standby)  # empties its shared buffers
    assert_fails(cluster, standby, SCAN)
    crash(cluster, standby)  # resets its count of failures
    run_as_printed(diagnosed(cluster, standby, "table public.items"))
    await_no_findings(cluster)

    sql(cluster, primary, "vacuum full items")
    damage(cluster, primary, "items")
    assert_fails(cluster, primary, SCAN)
    run_as_printed(diagnosed(cluster, primary, "table public.items"), confirmations=2)
    await_no_findings(cluster)
    assert [sql(cluster, host, SCAN) for host in cluster.db] == ["9999"] * 3
