"""Fault drills lose no row and leave nothing behind, even if they are killed."""

import json

import pytest
from tests.lab.harness import DB, PROXIES, killed_on_exit
from tests.lab.layouts import writing


def assert_cleaned_up(cluster):
    databases = "select count(*) from pg_database where datname = 'kbpg_drill'"
    assert cluster.one(PROXIES[0], 6432, databases, admin=True, dbname="postgres") == 0
    assert not (cluster.directory / ".kbpg" / "drill.json").exists()
    assert "drill" not in str(cluster.everywhere("ls /opt/keybuzz/postgres", DB))
    assert set(cluster.everywhere("ls /opt/keybuzz/postgres/data", DB).values()) == {"pgdata\n"}
    cluster.await_streaming(60)


@pytest.mark.keeps_cluster
def test_a_crash_of_postgresql_costs_a_pooled_client_at_most_one_error(cluster):
    with writing(cluster, PROXIES, 2):
        document = cluster.json("drill", "postmaster-crash")
    (drill,) = document["drills"]
    measured = drill["figures"]
    assert (drill["problems"], measured["lost"], measured["duplicated"]) == ([], 0, 0)
    assert measured["pooled"]["errors"] <= document["workload"]["pooled"], drill["errors"]["pooled"]
    saved = json.loads((cluster.directory / ".kbpg" / "measured.json").read_text())[cluster.inventory.name]
    assert saved["system_identifier"] == cluster.rest(DB[0])["database_system_identifier"]
    assert_cleaned_up(cluster)


@pytest.mark.layout("backup")
def test_a_restore_drill_that_is_killed_after_the_cutover_is_undone(cluster):
    """The next command switches back to the original data, which has the rows written after the recovery target."""
    cluster.one(PROXIES[0], 5432, "select 1; create table later (n int)")
    with killed_on_exit(cluster.start("drill", "restore")) as process:
        assert any("recovery target: " in line for line in process.stderr)
        cluster.one(PROXIES[0], 5432, "insert into later values (1) returning n")
        assert any("later ones are absent" in line for line in process.stderr), "nothing was restored"
    assert cluster.one(PROXIES[0], 5432, "select count(*) from later") == 0
    assert "drill restore was interrupted" in cluster.apply().err
    assert cluster.one(PROXIES[0], 5432, "select count(*) from later") == 1
    assert_cleaned_up(cluster)
