"""With two real primaries, the remedy that `diagnose` prints leads back to health and keeps the data of both."""

import json
import shlex

import pytest
from tests.lab.faults import psql
from tests.lab.faults_patroni import suspending_strict_mode
from tests.lab.harness import DB, PROXIES
from tests.lab.hints import Terminal

pytestmark = pytest.mark.layout("backup")


def insert(cluster, host, rows):
    psql(cluster, host, "set synchronous_commit = local;" + "insert into split default values;" * rows)


def promote_without_patroni(cluster, host):
    """Even a paused Patroni restarts a node as a replica if a cycle finds it in recovery without standby.signal."""
    pg_ctl = "docker exec patroni pg_ctl"
    cluster.sh(host, f"{pg_ctl} stop")
    cluster.until(lambda: cluster.rest(host)["state"] == "stopped", 30, "Patroni notices the shutdown")
    cluster.sh(host, "pkill -STOP -x patroni")
    cluster.sh(host, f"{pg_ctl} start --log /dev/null && {pg_ctl} promote")
    cluster.sh(host, "pkill -CONT -x patroni")
    cluster.until(lambda: cluster.rest(host)["role"] == "primary", 30, "Patroni notices the promotion")


def rows_in_directory(cluster, host, path):
    cluster.sh(host, f"rm -f {path}/postmaster.pid")  # another process may have that PID now
    inside = f"/var/lib/postgresql/data/{path.rpartition('/')[2]}"
    single = f"docker exec -i patroni postgres --single -D {inside} postgres"
    return int(cluster.sh(host, f"echo 'select count(*) from split' | {single}").split('"')[1])  # noqa: S608


def test_the_remedy_keeps_the_primary_that_has_written_more_on_the_older_timeline(cluster):
    keep = cluster.leader()
    other = next(name for name in DB if name != keep)
    abandoned = cluster.rest(keep)["timeline"] + 1
    psql(cluster, keep, "create table split ()")
    cluster.json("pause")
    promote_without_patroni(cluster, other)
    insert(cluster, keep, 50)
    insert(cluster, other, 3)
    psql(cluster, other, "select pg_switch_wal()")

    finding = cluster.findings()["two-leaders"]
    assert "they diverged at " in finding["evidence"][0]
    # Resuming Patroni would rewind one of the primaries
    assert cluster.json("diagnose", "repair", code=1)["repairs"] == []
    assert cluster.kbpg("resume").code != 0
    ran = cluster.kbpg(*shlex.split(finding["remedy"])[3:], "--yes", "--json")
    assert ran.code == 0, ran.output

    cluster.assert_healthy()
    assert cluster.leader() == keep
    assert {psql(cluster, name, "select count(*) from split") for name in DB} == {"50"}
    assert cluster.one(PROXIES[0], 6432, "select host(inet_server_addr())") == cluster.addresses[keep]
    assert rows_in_directory(cluster, other, json.loads(ran.out)["kept"][other][0]) == 3
    assert cluster.rest(keep)["timeline"] > abandoned, "disaster recovery follows the newest timeline"
    cluster.json("backup", "check")

    keep_a_primary_that_no_replica_follows(cluster, keep, other)


def keep_a_primary_that_no_replica_follows(cluster, keep, other):
    (stopped,) = set(DB) - {keep, other}
    cluster.json("pause")
    cluster.sh(stopped, "docker exec patroni pg_ctl stop")
    promote_without_patroni(cluster, other)
    terminal = Terminal(cluster)
    with suspending_strict_mode(cluster):
        terminal.run(f"kbpg failover demote-others --to {keep} --yes")
    assert f"acknowledged commits will be only on {keep}" in terminal.output
    cluster.assert_healthy()
    assert {psql(cluster, name, "select count(*) from split") for name in DB} == {"50"}
