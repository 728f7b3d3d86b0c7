"""`status` and `validate`, compared with what PostgreSQL and Patroni report."""

import pytest
from tests.lab.faults import await_findings, passwords, psql, replica, undone
from tests.lab.faults_patroni import startup_process
from tests.lab.harness import PROXIES

pytestmark = pytest.mark.keeps_cluster


def test_status_matches_patroni_and_postgresql(cluster):
    found, leader = cluster.json("status"), cluster.leader()
    version = psql(cluster, leader, "show server_version")
    assert (found["status"], found["serves"], found["leader"]) == ("healthy", True, leader)
    for member in found["members"]:
        node = cluster.rest(member["name"])
        assert member["timeline"] == node["timeline"]
        assert member["patroni"] == node["patroni"]["version"]
        assert member["postgresql"] == version.split()[0]
        assert member["role"] == ("leader" if member["name"] == leader else "replica")
        assert (member["sync"] is True) == (member["name"] != leader)
    assert [proxy["routes_to"] for proxy in found["proxies"]] == [[leader]] * len(PROXIES)
    assert (found["raft"]["members"], found["raft"]["connected"], found["raft"]["quorum"]) == (3, 3, True)
    assert found["rpo_zero"] is True


def test_status_and_diagnose_agree_on_stalled_replay(cluster):
    host = replica(cluster)
    # Patroni would resume a replay that was only paused
    with undone(cluster, host, startup_process("STOP"), startup_process("CONT")):
        psql(cluster, cluster.leader(), "select pg_logical_emit_message(true, 'x', repeat('x', 100000))")
        await_findings(cluster, {(host, "node-stalled")})
        status = cluster.json("status")
        assert (status["status"], status["serves"]) == ("degraded", True)
        assert f"{host} is stalled" in [each["title"] for each in status["problems"]]
    cluster.until(lambda: cluster.json("status")["status"] == "healthy", 30, "the replica catches up")


def test_validate_removes_only_its_own_and_abandoned_tables(cluster, tmp_path):
    old, young, foreign = ("kbpg_validate_0123456789ab", "kbpg_validate_ba9876543210", "kbpg_validated")
    with cluster.connect("haproxy-01", 5432) as connection:
        for name, age in ((old, "2 hours"), (young, "1 minute"), (foreign, "2 days")):
            connection.execute(f"create table public.{name} (id int)".encode())
            made = connection.execute(f"select (now() - interval '{age}')::text".encode()).fetchone()
            assert made is not None
            connection.execute(f"comment on table public.{name} is '{made[0]}'".encode())
        checks = cluster.json("validate", "--report", str(tmp_path))["checks"]
        query = "select relname from pg_class where relkind = 'r' and relname like 'kbpg_validate%'"
        assert {row[0] for row in connection.execute(query)} == {young, foreign}
        connection.execute(f"drop table public.{young}, public.{foreign}")
    assert {check["outcome"] for check in checks} == {"passed"}
    reports = "".join(path.read_text() for path in tmp_path.iterdir())
    assert not [name for name, secret in passwords(cluster).items() if secret in reports]
