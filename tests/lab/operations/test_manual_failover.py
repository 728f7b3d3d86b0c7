"""`kbpg pause`, `kbpg failover` and `kbpg resume`, and the choice of a primary while volumes are missing."""

import re

import pytest
from tests.lab.commands import assert_row_on, run, write_row
from tests.lab.faults import cut, primary_and_replicas, psql, role
from tests.lab.harness import DB
from tests.lab.hints import Terminal

DATA = "/opt/keybuzz/postgres/data"
DISK = "/opt/keybuzz/test-disk"
BOOT_WITHOUT_VOLUME = (
    f"set -e; mv {DATA} {DISK}; mkdir {DATA}; echo '{DISK} {DATA} none bind,nofail' >>/etc/fstab; "
    "docker start patroni"
)


def test_manual_failover_promotes_only_a_node_with_every_acknowledged_write(cluster):
    old = cluster.leader()
    ahead, behind = (host for host in DB if host != old)
    run(cluster, "pause")
    assert all(cluster.rest(host).get("pause") for host in DB)
    assert "kbpg resume" in run(cluster, "apply-all", code=1).err

    stop_replication(cluster, behind)
    write_row(cluster)
    cluster.sh(old, "docker kill patroni")
    cluster.until(lambda: "replication_state" not in cluster.rest(ahead), 40, f"{ahead} stops streaming")
    refusal = run(cluster, "failover", "--to", behind, "--yes", code=1).err
    assert f"{behind} is not the most advanced node" in refusal

    cluster.sh(behind, "iptables -F INPUT")
    run(cluster, "failover", "--to", ahead, "--yes")
    run(cluster, "resume")
    cluster.sh(old, "docker start patroni")
    cluster.await_streaming(90)
    assert cluster.leader() == ahead
    assert_row_on(cluster, *DB)


@pytest.fixture
def cleared_fstab(cluster):
    yield
    cluster.everywhere("touch /etc/fstab; sed -i /test-disk/d /etc/fstab", DB)


@pytest.mark.layout("etcd")
@pytest.mark.usefixtures("cleared_fstab")
def test_nodes_without_their_volumes_may_have_acknowledged_writes(cluster):
    primary, replica, behind = primary_and_replicas(cluster)
    hide_acknowledged_writes(cluster, primary, replica, behind)

    terminal = Terminal(cluster)
    terminal.run(f"kbpg failover --to {behind} --yes", code=1)
    assert f"may have commits that {behind} lacks" in terminal.output
    assert "no data loss" not in terminal.output
    assert role(cluster, behind) == "replica"

    mount_as_printed(cluster, terminal, primary, replica)
    assert_writes_are_back(cluster)


@pytest.mark.layout("etcd")
@pytest.mark.usefixtures("cleared_fstab")
def test_a_rebuild_waits_for_the_nodes_without_their_volumes(cluster):
    primary, replica, behind = primary_and_replicas(cluster)
    hide_acknowledged_writes(cluster, primary, replica, behind)
    cluster.everywhere("docker kill etcd", DB)

    terminal = Terminal(cluster)
    terminal.run("kbpg consensus rebuild --yes", code=1)
    assert "may have commits that the other nodes lack" in terminal.output
    assert set(re.findall(r"--without (\S+)", terminal.output)) == {primary, replica}
    assert psql(cluster, behind, "select pg_is_in_recovery()") == "t"

    mount_as_printed(cluster, terminal, primary, replica)
    terminal.run("kbpg consensus rebuild --yes")
    assert_writes_are_back(cluster)


def hide_acknowledged_writes(lab, primary, replica, behind):
    """Commit rows that `behind` lacks, and restart the other nodes without their volumes."""
    stop_replication(lab, behind)
    lab.until(lambda: member_role(lab, primary, behind) == "replica", 40, f"{behind} is not synchronous")
    with lab.connect(lab.proxies[0], 6432) as connection:
        connection.execute("create table public.kept (n int)")
        for n in range(100):
            connection.execute("insert into public.kept values (%s)", (n,))
    lab.everywhere("docker kill patroni", (primary, replica))
    lab.everywhere(BOOT_WITHOUT_VOLUME, (primary, replica))
    lab.sh(behind, "iptables -F INPUT")


def mount_as_printed(lab, terminal, *hosts):
    for host in hosts:
        terminal.follow_in_shell(rf"ssh .*@{re.escape(lab.addresses[host])} .*mount .*")


def assert_writes_are_back(lab):
    lab.await_streaming(120)
    assert psql(lab, lab.leader(), "select count(*) from public.kept", "keybuzz") == "100"


def member_role(lab, through, host):
    """Return the role that the consensus store has for `host`."""
    return next(each["role"] for each in lab.rest(through, "/cluster")["members"] if each["name"] == host)


def stop_replication(lab, host):
    """Only replication stops. The port stays blocked, or the primary's host would deliver its queued data."""
    lab.sh(host, cut("INPUT -i eth0 -p tcp --sport 5432"))
    receiver = psql(lab, host, "select pid from pg_stat_wal_receiver")
    lab.sh(host, f"docker exec patroni sh -c 'kill {receiver}'")
    lab.until(lambda: "replication_state" not in lab.rest(host), 20, f"{host} stops streaming")
