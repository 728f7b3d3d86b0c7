"""Outages that need a person. The commands that kbpg prints lead out, and lose no row without consent."""

import pytest
from tests.lab.backups import BackupCluster
from tests.lab.faults import await_findings, primary_and_replicas, psql
from tests.lab.hints import Terminal
from tests.lab.layouts import power
from tests.lab.load import writing
from tests.lab.outage_operator import POWER_OFF, Operator, inject
from tests.lab.store_faults.test_etcd_faults import RAISE_ALARM

NO_PRIMARY = ("cluster", "no-leader")


def await_cause(lab, text):
    lab.until(lambda: text in await_findings(lab, {NO_PRIMARY})[NO_PRIMARY]["seen"], 90, text)
    return await_findings(lab, {NO_PRIMARY})[NO_PRIMARY]


def test_commits_that_only_the_lost_primary_has_need_consent(cluster):
    cluster.set("cluster", synchronous="quorum")
    cluster.apply()
    primary, *replicas = primary_and_replicas(cluster)
    cluster.everywhere("docker stop patroni", tuple(replicas))
    with cluster.connect(cluster.proxies[0], 6432) as connection:
        connection.execute("create table public.kept as select generate_series(1, 100) as n")
    power("kill", primary)
    cluster.everywhere("docker start patroni", tuple(replicas))

    finding = await_cause(cluster, f"only {primary} had to confirm the newest commits")
    assert finding["remedy"].startswith(f"bring {primary} back; as a last resort")
    terminal = Terminal(cluster)
    terminal.run(f"kbpg failover --to {replicas[0]} --yes", code=1)
    assert "--accept-loss" in terminal.output

    power("start", primary)
    cluster.await_streaming(120)
    assert psql(cluster, cluster.leader(), "select count(*) from public.kept", "keybuzz") == "100"


def advises_resume(lab):
    return await_findings(lab, {NO_PRIMARY})[NO_PRIMARY]["remedy"].endswith(" resume")


def test_a_lost_primary_needs_no_consent_if_the_replicas_have_every_commit(cluster):
    """Only its disk is lost. In a pause, a host that is out of reach could still be a primary."""
    primary, *replicas = primary_and_replicas(cluster)
    terminal = Terminal(cluster)
    with writing(cluster):
        terminal.run("kbpg pause --yes")
        inject(cluster, {primary: "empty-disk"})
        await_cause(cluster, "maintenance mode")
        cluster.until(lambda: advises_resume(cluster), 90, "the advice to resume")
        if terminal.run(f"kbpg failover --to {replicas[0]} --yes", code=None):
            terminal.follow(r"kbpg failover --to \S+ --yes")
        assert "/sync key shows" in terminal.output
        terminal.run("kbpg resume")
        operator = Operator(cluster)
        operator.recover()
    assert not operator.gave_consent


def test_plan_and_a_rebuild_name_the_failover_if_two_disks_are_empty(cluster):
    primary, replica, intact = primary_and_replicas(cluster)
    inject(cluster, {primary: "empty-disk", replica: "empty-disk"})
    await_cause(cluster, f"may have commits that {intact} lacks")
    failover = f"kbpg failover --to {intact} --accept-loss"
    terminal = Terminal(cluster)
    for command in ("kbpg plan", "kbpg consensus rebuild --yes"):
        assert terminal.run(command, code=None) != 0
        assert failover in terminal.output

    terminal.follow(failover, code=1)
    terminal.add("--yes")
    cluster.await_streaming(120)
    assert cluster.leader() == intact


def test_a_full_etcd_is_repaired_without_the_lost_primary(cluster):
    primary, replica, _ = primary_and_replicas(cluster)
    with writing(cluster):
        cluster.sh(replica, RAISE_ALARM.replace("ADDRESS", cluster.addresses[replica]))
        inject(cluster, {primary: POWER_OFF})
        operator = Operator(cluster, [primary])
        operator.recover()
    assert operator.commands[0].endswith("diagnose repair")
    assert not operator.gave_consent


@pytest.mark.layout("backup")
def test_a_restore_is_the_way_out_if_no_node_has_readable_data(cluster):
    cluster = BackupCluster(cluster)
    table = cluster.create_table(1)
    cluster.archive()
    primary, first, second = primary_and_replicas(cluster)
    inject(cluster, {primary: "pg_control", first: "empty-disk", second: "empty-disk"})
    operator = Operator(cluster)
    operator.recover()
    assert operator.commands[0].endswith("restore --to latest")
    assert psql(cluster, cluster.leader(), f"select count(*) from {table}", "keybuzz") == "1"  # noqa: S608
