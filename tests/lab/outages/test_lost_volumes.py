"""Volumes that were replaced or never mounted. Each is a bind mount."""

import re

import pytest
from tests.lab.backups import BackupCluster
from tests.lab.faults import assert_kept, await_findings, primary_and_replicas, write_row
from tests.lab.hints import Terminal
from tests.lab.load import no_client_errors

DATA = "/opt/keybuzz/postgres/data"
DISK = "/var/lib/docker/test-disk"
VOLUME = "/mnt/lost"


@pytest.fixture
def lab(cluster):
    cluster.everywhere(f"rm -rf {DISK}; mkdir {DISK}", cluster.db)
    yield cluster
    # A running node would create files while its volume is being removed
    cluster.everywhere("docker ps -aq | xargs -r docker rm -f", cluster.db)
    cluster.everywhere(
        f"touch /etc/fstab; sed -i /test-disk/d /etc/fstab; umount -l {VOLUME} /mnt/kbpg-*; rm -rf {DISK}",
        cluster.db,
    )


def move_and_lose_volume(lab, host):
    """Leave the node stopped, and its volume empty and not mounted."""
    entry = f"{DISK} {VOLUME} none bind,nofail"
    lab.sh(host, f"set -e; rm -rf {VOLUME}; mkdir -p {VOLUME}; echo '{entry}' >>/etc/fstab; mount {VOLUME}")
    Terminal(lab).run(f"kbpg move-data --yes --to {VOLUME} --host {host}")
    kill = f"docker kill $(docker ps -q --filter volume={DATA})"
    lab.sh(host, f"set -e; {kill}; umount -l {VOLUME}; rm -r {DISK}/kbpg-data-*")


def volume_finding(lab, host):
    return await_findings(lab, {(host, "volume-unmounted")})[host, "volume-unmounted"]


def assert_runs_on_the_volume(lab, host):
    lab.sh(
        host,
        "docker exec patroni grep 'test-disk/kbpg-data-.* /var/lib/postgresql/data ' /proc/self/mountinfo",
    )


def test_a_replica_is_cloned_onto_the_volume_that_replaces_its_own(lab):
    _, host, _ = primary_and_replicas(lab)
    write_row(lab)
    move_and_lose_volume(lab, host)
    lab.sh(host, f"mount {VOLUME}")

    finding = volume_finding(lab, host)
    assert f"{DATA} is a link to {VOLUME}/kbpg-data-" in finding["seen"]
    command = finding["remedy"].split("`")[1]
    lab.sh(host, f"umount -l {VOLUME}")
    lab.sh(host, command, check=False)
    assert lab.sh(host, f"ls -A {VOLUME}") == ""

    lab.sh(host, f"mount {VOLUME}")
    lab.sh(host, command)
    assert_kept(lab)
    assert_runs_on_the_volume(lab, host)
    assert "volume-unmounted" not in lab.findings()


@pytest.mark.layout("backup")
def test_a_restore_without_a_primary_names_the_replaced_volume(lab):
    cluster = BackupCluster(lab)
    primary, host, other = primary_and_replicas(lab)
    table = cluster.create_table(1)
    target = cluster.now()
    cluster.insert(table, 2)
    cluster.archive()
    move_and_lose_volume(lab, host)
    lab.sh(host, f"mount {VOLUME}")
    broken = (primary, other)
    lab.everywhere(f"rmdir {DATA}/pgdata/pg_notify", broken)
    lab.everywhere("docker exec -u 999 patroni pg_ctl stop --no-wait -m immediate", broken)
    lab.until(lambda: all(lab.rest(each)["state"] != "running" for each in broken), 30, "PostgreSQL stops")

    terminal = Terminal(lab)
    restore = f"kbpg restore --yes --to {target}"
    terminal.run(restore, code=1)
    assert f"{DATA} is a link to {VOLUME}/kbpg-data-" in terminal.output
    terminal.follow_in_shell(rf"ssh .*@{re.escape(lab.addresses[host])} .*mountpoint .*")
    terminal.run(restore)
    cluster.assert_rows_on_every_node(table, [1])
    assert_runs_on_the_volume(lab, host)


def test_nodes_that_run_beneath_their_volumes_move_onto_them(lab):
    primary, replica, _ = primary_and_replicas(lab)
    write_row(lab)
    with no_client_errors(lab):
        for host in (replica, primary):
            lab.sh(host, f"touch {DISK}/unrelated; echo '{DISK} {DATA} none bind,nofail' >>/etc/fstab")
            finding = volume_finding(lab, host)
            assert "PostgreSQL is running on the directory beneath it" in finding["seen"]
            change_mount_point, move = finding["remedy"].split("`")[1::2]
            lab.sh(host, change_mount_point)
            Terminal(lab).run(f"{move} --yes")
            assert_runs_on_the_volume(lab, host)
            lab.sh(host, f"test -e {DISK}/unrelated && test -s {DATA}.old-*/pgdata/PG_VERSION")
    assert_kept(lab)
    assert "volume-unmounted" not in lab.findings()
