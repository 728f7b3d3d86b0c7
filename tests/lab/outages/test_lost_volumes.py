"""Volumes that were replaced or never mounted. Each is a bind mount."""

import pytest
from tests.lab.faults import assert_kept, await_findings, primary_and_replicas, write_row
from tests.lab.hints import Terminal

DATA = "/opt/keybuzz/postgres/data"
DISK = "/var/lib/docker/test-disk"
VOLUME = "/mnt/lost"


@pytest.fixture
def lab(cluster):
    cluster.everywhere(f"rm -rf {DISK}; mkdir {DISK}", cluster.db)
    yield cluster
    cluster.everywhere(
        f"touch /etc/fstab; sed -i /test-disk/d /etc/fstab; umount -l {VOLUME}; rm -rf {DISK}",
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
