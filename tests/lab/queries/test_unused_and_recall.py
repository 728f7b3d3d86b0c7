"""Advice that depends on the whole cluster: index scans on replicas, and recall through PgBouncer."""

import time

import pytest
from tests.fakes.vectors import HeldOutQueries
from tests.lab.advice import follow, items_of
from tests.lab.commands import run
from tests.lab.faults import psql

pytestmark = pytest.mark.layout("backup")

PERIOD = 40


def test_an_index_that_only_a_replica_uses_is_not_unused(cluster):
    primary = cluster.leader()
    replica = next(host for host in cluster.db if host != primary)
    script = """create table t as select n as a, n as b from generate_series(1, 20000) n;
                create index on_replica on t (a); create index idle on t (b); analyze t"""
    psql(cluster, primary, script, "keybuzz")
    assert "not known yet whether 2 indexes are unused" in run(cluster, "advise").out

    time.sleep(PERIOD)
    psql(
        cluster, primary, "insert into t values (0, 0); checkpoint", "keybuzz"
    )  # a write makes no index younger
    psql(cluster, replica, "select * from t where a = 7", "keybuzz")
    [item] = items_of(cluster, "unused-index", "--unused-for", f"{PERIOD}s")
    assert item["object"] == "public.idle"
    follow(item)
    assert psql(cluster, primary, "select to_regclass('idle') is null", "keybuzz") == "t"


def test_recall_matches_what_clients_get_before_and_after_the_printed_command(cluster):
    held_out = HeldOutQueries()
    with cluster.connect(cluster.proxies[0], 6432) as connection:
        held_out.create_table(connection, "hnsw")
        actual = held_out.recall(connection)
        assert actual < 0.85

        [item] = cluster.json("advise", "recall")["items"]
        print(actual, item)
        assert item["details"]["recall"] == pytest.approx(actual, abs=0.05)
        follow(item)
        run(cluster, "reconnect")
        assert held_out.recall(connection) > 0.9
    printed = run(cluster, "advise", "recall", "embeddings_v_idx").out
    print(printed)
    assert f"hnsw.ef_search = {item['details']['sufficient']};" in printed
    assert "ALTER ROLE" not in printed
