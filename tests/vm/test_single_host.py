"""A bare server with systemd becomes a single-host cluster from the inventory that `kbpg init` writes.

It needs no lab: the guest has a network of its own, without a route out.
"""

import socket
from contextlib import suppress
from dataclasses import asdict

import psycopg
import pytest
import yaml
from pytest_socket import socket_allow_hosts
from tests.lab.harness import Lab
from tests.vm.guest import BOOT_ID, GUEST_PGVECTOR, GUEST_PGVECTOR_IMAGE, guest_without_lab, kbpg

from kbpg.drills.lab.images import detect_build_settings
from kbpg.drills.lab.lab import SSH_KEY_FILE

pytestmark = [pytest.mark.docker, pytest.mark.vm, pytest.mark.ordered, pytest.mark.timeout(3600)]

NAME = "db-1"
PGBOUNCER, POSTGRESQL = 6432, 5434
UNITS = "docker chrony kbpg-firewall kbpg-containers"


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    with guest_without_lab(tmp_path_factory.mktemp("single-host")) as machine:
        yield machine


def write_inventory(guest):
    """The changes only give access to the guest and to packages."""
    kbpg(guest, "init", f"--db={NAME}={guest.address}", "--combined", "--user=root")
    path = guest.directory / "inventory.yaml"
    settings = yaml.safe_load(path.read_text())
    assert settings["prepare"] is None
    settings["ssh"] |= {"key": SSH_KEY_FILE, "known_hosts": guest.known_hosts.name, "connect_timeout": 60}
    settings["versions"]["pgvector"] = GUEST_PGVECTOR
    settings["build"] |= asdict(detect_build_settings(guest.directory, GUEST_PGVECTOR_IMAGE, print))
    path.write_text(yaml.safe_dump(settings))


def connect(guest):
    return psycopg.connect(kbpg(guest, "uri", "--show-password")["uri"], autocommit=True, connect_timeout=60)


def insert(guest, row):
    with connect(guest) as connection:
        connection.execute("create table if not exists vm_rows (n int)")
        connection.execute("insert into vm_rows values (%s)", (row,))


def await_rows(guest, expected):
    def has_rows():
        with suppress(psycopg.OperationalError), connect(guest) as connection:
            return connection.execute("select array_agg(n order by n) from vm_rows").fetchone() == (expected,)

    Lab.until(has_rows, 600, f"the rows {expected}", interval=10)


def probe(guest, port):
    """Return whether the firewall lets this machine's packets through, whether or not a service is listening."""
    socket_allow_hosts([guest.address], allow_unix_socket=True)
    try:
        with suppress(ConnectionRefusedError):
            socket.create_connection((guest.address, port), 10).close()
    except TimeoutError:
        return "filtered"
    return "reachable"


def assert_prepared(guest):
    assert guest.sh(f"systemctl is-active {UNITS}").split() == ["active"] * len(UNITS.split())
    assert guest.sh("systemctl --failed --no-legend") == ""
    assert guest.sh("sysctl -n vm.swappiness net.core.somaxconn").split() == ["1", "16384"]
    assert guest.sh("docker info --format '{{.LiveRestoreEnabled}}'") == "true"
    assert (probe(guest, PGBOUNCER), probe(guest, POSTGRESQL)) == ("reachable", "filtered")


def test_prepare(guest):
    assert guest.sh("command -v docker; command -v chronyd; command -v nft", check=False) == ""
    write_inventory(guest)
    kbpg(guest, "step", "00")
    kbpg(guest, "step", "01")
    assert_prepared(guest)


def test_preparation_survives_a_reboot(guest):
    guest.reboot()
    assert_prepared(guest)
    assert set(kbpg(guest, "step", "01")["counts"]) == {"ok"}


def test_install(guest):
    kbpg(guest, "apply-all")
    insert(guest, 1)
    Lab.until(lambda: kbpg(guest, "backup", "list")["backups"], 600, "the first backup", interval=20)


def test_cluster_survives_a_reboot(guest):
    boot = guest.sh(BOOT_ID)
    kbpg(guest, "reboot", "--host", NAME)
    assert guest.sh(BOOT_ID) != boot
    await_rows(guest, [1])
    assert "not properly shut down" not in guest.sh("docker logs patroni 2>&1")
    assert_prepared(guest)
    assert kbpg(guest, "plan")["changes"] == []


def test_cluster_survives_a_power_loss(guest):
    insert(guest, 2)
    with guest.powered_off():
        pass
    await_rows(guest, [1, 2])
    assert_prepared(guest)
    assert kbpg(guest, "plan")["changes"] == []
