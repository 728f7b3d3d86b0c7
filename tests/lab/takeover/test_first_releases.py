"""Clusters of the first three releases are taken over while clients write."""

import shlex

import pytest
from tests.lab.backups import PROXY, REPOSITORY, REPOSITORY_HOST, BackupCluster, until
from tests.lab.faults import psql
from tests.lab.harness import DB, REST
from tests.lab.layouts import raise_etcd_term
from tests.lab.releases import (
    FORMAT_1,
    FORMAT_2,
    FORMAT_3,
    install_release,
    running_with,
)
from tests.lab.taking_over import assert_only_pgbouncers_restart_was_noticed, take_over

pytestmark = pytest.mark.postgresql_16


@pytest.fixture
def bare(bare):
    return BackupCluster(bare)


@pytest.mark.layout("raft")
def test_format_1_keeps_its_tables_and_privileges(bare, tmp_path):
    """The application did not own its database then."""
    bare.edit(failover="fast")
    install_release(bare, FORMAT_1, tmp_path)
    with bare.connect(PROXY, 5432) as application:
        application.execute("create table orders as select 7 as n")
    bare.sql(
        "create role reader; grant usage on schema kb_app to reader; grant select on kb_app.orders to reader"
    )

    take_over(bare)

    with bare.connect(PROXY, 5432) as application:
        assert application.execute("select n from orders").fetchone() == (7,)
        application.execute("create table more (n int); create schema tenant; create extension citext")
        assert application.execute("select 'more'::regclass = 'kb_app.more'::regclass").fetchone() == (True,)
    assert psql(bare, bare.leader(), "set role reader; table kb_app.orders", "keybuzz") == "7"


@pytest.mark.layout("raft")
def test_format_2_keeps_its_backups(bare, tmp_path):
    bare.edit(backup={"repositories": [{"type": "host"}], "prove_every": 0})
    bare.set("build", packages=["pgbackrest=2.55.1-1"])  # that release installs the newest
    install_release(bare, FORMAT_2, tmp_path)
    until(
        lambda: bare.exists(REPOSITORY_HOST, f"{REPOSITORY}/backup/*/2*/backup.manifest"),
        120,
        "the first backup",
    )
    bare.sql("select pg_sleep(1)")  # pgBackRest records whole seconds
    table, target = bare.create_table(1), bare.now()
    bare.insert(table, 2)

    take_over(bare)

    assert bare.restored_rows(table, target) == [1]
    assert bare.json("backup", "list")["gaps"] == []


def cause_a_split_brain(cluster, source, primary, behind):
    """Format 3 promotes any node on a new etcd. The primary rejects that etcd, so it notices no pause either."""
    raise_etcd_term(cluster)
    psql(cluster, primary, "create table split ()")
    cluster.sh(behind, "docker stop patroni")
    until(lambda: behind not in cluster.rest(primary, "/failsafe"), 30, "the replica to leave")
    psql(cluster, primary, "insert into split default values;" * 200)
    cluster.everywhere("docker rm -f etcd; rm -rf /opt/keybuzz/postgres/etcd/data", DB)
    until(lambda: cluster.rest(primary).get("failsafe_mode_is_active"), 30, "failsafe mode")
    with running_with(source, cluster, "apply-all"):
        role = f"curl -s -m 3 {cluster.curl(behind, REST, '/patroni')}; true"
        cluster.until(lambda: '"role": "primary"' in cluster.sh(behind, role), 90, "a second primary")


@pytest.mark.layout("etcd")
def test_format_3_is_taken_over_after_its_split_brain(bare, tmp_path):
    install_release(bare, FORMAT_3, tmp_path)
    primary, behind = bare.leader(), bare.replicas()[-1]
    cause_a_split_brain(bare, tmp_path, primary, behind)
    result = bare.json(*shlex.split(bare.findings()["two-leaders"]["remedy"])[3:])
    assert (result["leader"], list(result["kept"])) == (primary, [behind])
    bare.await_streaming(60)

    assert_only_pgbouncers_restart_was_noticed(take_over(bare))

    assert {psql(bare, name, "select count(*) from split") for name in DB} == {"200"}
