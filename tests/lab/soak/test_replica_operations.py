"""Everyday operations on a cluster with replica-only hosts."""

import pytest
from tests.lab import replicas
from tests.lab.commands import run
from tests.lab.faults import add_stale_raft_member
from tests.lab.harness import DB, HOSTS, Diagnosis
from tests.lab.layouts import power
from tests.lab.load import no_client_errors
from tests.lab.replicas import DELAYED, READER, query

from kbpg.drills.lab.images import ensure_base_images

pytestmark = pytest.mark.postgresql_16

REPLICA = {"replica_only": True}
ROLES = {READER: REPLICA, DELAYED: {"delay": "1h"}}


def test_a_delayed_replica_with_old_passwords_on_an_old_timeline(bare):
    lab = bare
    replicas.install(lab, ROLES, monitoring={"server": READER})
    replicas.await_healthy(lab)
    run(lab, "credentials", "rotate", "superuser", "replication", "pgbouncer", "raft", "--yes")
    replicas.await_healthy(lab)
    run(lab, "switchover", "--yes")
    replicas.await_healthy(lab)
    run(lab, "config", "set", "max_locks_per_transaction=48", "--yes")
    replicas.await_healthy(lab)
    lab.until(lambda: lab.kbpg("diagnose").code == 0, 40, Diagnosis(lab))
    run(lab, "plan")
    run(lab, "validate")

    time = replicas.create_and_drop_table(lab)
    assert "already past" in run(lab, *replicas.restore_command("2h"), code=1).err
    assert "WAL replay is resumed" in run(lab, "restore", "discard").output
    lab.interrupt("restore.load", *replicas.restore_command(time))
    assert lab.rest(DELAYED)["xlog"]["paused"]
    assert replicas.assert_table_is_restored(lab, time)["reused"]
    assert not lab.rest(DELAYED)["xlog"]["paused"]

    run(lab, "restore", "--to", time, "--yes")
    replicas.await_healthy(lab)
    assert query(lab, DELAYED, "select count(*) from public.orders", "keybuzz") == "1000"


@pytest.mark.parametrize("store", ["raft", "etcd"])
def test_roles_change_while_clients_write(bare, store):
    lab, voters = bare, (*DB[1:], DELAYED)
    replicas.install(lab, ROLES, consensus=store)
    replicas.await_healthy(lab)
    roles = {DB[0]: {"delay": "1h"}, READER: REPLICA}
    with no_client_errors(lab, [READER], 1):
        replicas.set_roles(lab, roles)
        assert "it is the primary: switch over first" in run(lab, "plan", code=3).out
        assert "still has a vote" in run(lab, "step", "02", "--yes", code=1).err
        run(lab, "apply-all", "--yes")
        replicas.await_healthy(lab, voters)
    assert query(lab, DB[0], "show recovery_min_apply_delay") == "1h"
    assert query(lab, DELAYED, "show recovery_min_apply_delay") == "0"
    run(lab, "plan")

    lab.everywhere("docker kill patroni etcd; cd /opt/keybuzz/postgres && rm -rf raft/* etcd/data", voters)
    run(lab, "apply-all", "--yes")
    replicas.await_healthy(lab, voters)

    if store == "raft":
        primary = lab.leader()
        for port in (7001, 7002, 7003):
            add_stale_raft_member(lab, primary, port)
        lab.until(lambda: lab.rest(primary)["role"] == "replica", 60, "the loss of the quorum")
        run(lab, "consensus", "rebuild", "--yes")
        replicas.await_healthy(lab, voters)

    replicas.set_roles(lab, roles, HOSTS[1:])
    run(lab, "apply-all", "--yes")
    replicas.await_healthy(lab, voters)
    assert "patroni" not in lab.containers(DB[0])


@pytest.mark.layout("raft")
def test_a_replica_takes_over_only_from_a_voter_that_is_given_up(bare):
    lab, (lost, heir) = bare, DB[:2]
    lab.set("ports", postgresql=replicas.PORT)
    replicas.set_roles(lab, {heir: REPLICA}, [lost, heir])
    lab.apply()
    replicas.await_healthy(lab, [lost])
    query(lab, lost, "create table kept as select 42")

    for hosts in ([heir], [lost, heir]):
        replicas.set_roles(lab, {lost: REPLICA}, hosts)
        assert "may still have a vote" in run(lab, "consensus", "rebuild", "--yes", code=1).err
    assert "fewer hosts at a time" in run(lab, "apply-all", "--yes", code=1).err
    assert "still has a vote" in run(lab, "apply-all", "--yes", "--host", heir, code=1).err

    lab.sh(lost, "docker kill patroni")
    power("kill", lost)
    assert f"--without {lost}" in run(lab, "consensus", "rebuild", "--yes", code=1).err
    run(lab, "consensus", "rebuild", "--yes", "--without", lost)
    replicas.set_roles(lab, {}, [heir])
    run(lab, "apply-all", "--yes")
    replicas.await_healthy(lab, [heir])
    assert query(lab, heir, "table kept") == "42"


@pytest.mark.layout("raft")
def test_replicas_are_removed_for_a_new_store_and_for_an_upgrade(bare):
    """Follow the hint of each refusal."""
    lab, (voter, replica) = bare, DB[:2]
    upgrade = ("upgrade", "--to", "18", "--in-place", "--yes")

    def apply_with(*hosts):
        replicas.set_roles(lab, {replica: REPLICA}, hosts)
        run(lab, "apply-all", "--yes")
        replicas.await_healthy(lab, [voter])

    ensure_base_images(print, 18, lab.pgvector)
    lab.set("ports", postgresql=replicas.PORT)
    apply_with(voter, replica)
    query(lab, voter, "create table kept as select 42")

    lab.edit(consensus="etcd")
    assert "remove them from db:" in run(lab, "apply-all", "--yes", code=1).err
    apply_with(voter)
    apply_with(voter, replica)
    assert lab.json("consensus", "status")["store"] == "etcd"
    assert query(lab, replica, "table kept") == "42"

    assert "remove them from db:" in run(lab, *upgrade, code=1).err
    apply_with(voter)
    run(lab, *upgrade)
    run(lab, "upgrade", "finish", "--yes")
    lab.sh(replica, "rm -rf /opt/keybuzz")
    apply_with(voter, replica)
    assert query(lab, replica, "table kept; show server_version").startswith("42\n18.")


def test_plan_warns_about_a_zone_with_two_voters(cluster):
    for zones, warned in (("abcab", False), ("aabab", True)):
        zone = dict(zip(HOSTS, zones, strict=True))
        for key in ("db", "proxies"):
            cluster.edit(**{key: [each | {"zone": zone[each["name"]]} for each in cluster.settings[key]]})
        output = run(cluster, "plan").output
        assert output.count("without zone") == output.count("zone a, etcd would have no quorum") == warned
