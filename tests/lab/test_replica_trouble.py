"""Wrong file owners are repaired. Trouble on a replica neither breaks an operation nor leaves Patroni paused."""

from __future__ import annotations

import pytest
from tests.lab.conftest import DB, PROXIES, killed_on_exit
from tests.lab.layouts import empty_hosts, power
from tests.lab.test_failed_changes import run

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(600)]

BASE = "/opt/keybuzz"
SPOOL = f"{BASE}/postgres/data/.archive"
SLOW_SHUTDOWN = f"""
archiver=$(pgrep -f '^postgres: .*archiver'); kill -STOP $archiver
(while [ -d /proc/$archiver ] && ! grep -q stopping {BASE}/postgres/data/pgdata/postmaster.pid; do sleep 0.3; done
 sleep 8; kill -CONT $archiver) >/dev/null 2>&1 &
"""
"""The postmaster waits for its archiver, which is frozen until 8 s into the next shutdown."""


@pytest.fixture(scope="module")
def nodes(lab):
    with empty_hosts(lab, backup={"repositories": [{"type": "host"}], "restore_test_every": 0}) as cluster:
        cluster.apply()
        cluster.until(lambda: cluster.json("backup", "list")["backups"], 120, "the first backup")
        cluster.everywhere(f"install -d -o 999 -g 999 -m 700 {SPOOL}", DB)
        yield cluster


def replicas(nodes):
    return tuple(sorted(set(DB) - {nodes.leader()}))


def target_between_two_rows(nodes):
    with nodes.connect(PROXIES[0], 5432) as connection:
        connection.execute("drop table if exists steps; create table steps as select 1 as n")
        (target,) = connection.execute("select clock_timestamp()").fetchone()
        connection.execute("insert into steps values (2)")
    return target.isoformat()


def rows(nodes):
    return nodes.one(PROXIES[0], 5432, "select count(*) from steps")


def files_of_root(nodes, host):
    return set(nodes.sh(host, f"find {BASE} -path {BASE}/kbpg -prune -o -uid 0 -print").split())


@pytest.mark.parametrize(
    ("command", "path"), [("diagnose --repair", f"{BASE}/postgres/data"), ("apply-all", BASE)]
)
def test_owners_are_repaired(nodes, command, path):
    hosts = (replicas(nodes)[0], PROXIES[1])
    before = [files_of_root(nodes, host) for host in hosts]
    nodes.sh(hosts[0], "docker stop patroni")
    nodes.sh(hosts[0], f"chown -R 0:0 {path}")
    nodes.sh(hosts[1], f"chown -R 0:0 {BASE}/backup/repository")
    run(nodes, *command.split())
    assert [files_of_root(nodes, host) for host in hosts] == before
    nodes.assert_healthy()


def test_restart_survives_slow_shutdowns(nodes):
    nodes.everywhere(SLOW_SHUTDOWN, DB)
    run(nodes, "restart")
    nodes.assert_healthy()


def test_restore_survives_slow_shutdowns_and_wrong_owners(nodes):
    target = target_between_two_rows(nodes)
    nodes.everywhere(f"chown -R 0:0 {SPOOL}; {SLOW_SHUTDOWN}", replicas(nodes))
    run(nodes, "restore", "--to", target)
    assert rows(nodes) == 1
    run(nodes, "restore", "--discard")
    nodes.sh(replicas(nodes)[0], f"chown 0:0 {SPOOL}")
    run(nodes, *nodes.findings()["file-owner"]["remedy"].split()[3:])
    nodes.assert_healthy()


@pytest.mark.parametrize("fault", ["agent", "power"])
def test_losing_the_copys_host_during_the_cutover_resumes_patroni(nodes, fault):
    primary = nodes.leader()
    with killed_on_exit(nodes.start("restore", "--yes", "--to", target_between_two_rows(nodes))) as process:
        line = next(line for line in process.stderr if "replacing its data directory" in line)
        (host,) = (name for name in DB if name in line)
        if fault == "agent":
            nodes.sh(host, "docker kill pgbackrest")
        else:
            nodes.sh(host, f"until [ -e {BASE}/postgres/data/pgdata/archive.hold ]; do sleep 0.02; done")
            power("kill", host)
        print(process.stderr.read())
        assert process.wait() == 1
    assert not nodes.rest(primary).get("pause")
    power("start", host)
    nodes.until(lambda: nodes.sh(host, "docker ps -q", check=False), 60, "the host is back")
    assert "the original data is live" in run(nodes, "apply-all")
    assert rows(nodes) == 2
    assert nodes.sh(host, f"ls {BASE}/postgres/data").split() == ["pgdata"]
    nodes.assert_healthy()
