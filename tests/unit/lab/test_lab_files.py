"""The files of a lab directory."""

from ipaddress import IPv4Network
from pathlib import Path

import paramiko
import pytest
import yaml

from kbpg.common.local import replace_file
from kbpg.drills.lab.docker import assign_host_addresses
from kbpg.drills.lab.images import BuildSettings
from kbpg.drills.lab.lab import (
    ensure_ssh_key,
    remove_inventory_and_credentials,
    render_inventory,
    render_known_hosts,
    ssh_arguments,
)
from kbpg.inventory import template
from kbpg.inventory.consensus import NewConsensus
from kbpg.inventory.load import load, parse
from kbpg.inventory.template import Answers, NamedAddress

HOSTS = assign_host_addresses(IPv4Network("172.29.77.0/24"), ["spare-01"])
PLAIN = BuildSettings()
FULL = BuildSettings(
    ca_bundle="/etc/ssl/own: #1.pem", args={"PIP_CERT": "/etc/ssl/own.pem", "A": "it's"}, wheels="/tmp/w h"
)


def test_inventory_has_five_hosts_and_settings_for_a_shared_machine() -> None:
    assert yaml.safe_load(render_inventory(HOSTS, PLAIN)) == {
        "cluster": {"name": "keybuzz", "database": "keybuzz"},
        "credentials": "credentials/postgres.env",
        "consensus": "etcd",
        "failover": "fast",
        "backup": {"repositories": [{"type": "host"}]},
        "monitoring": {},
        "query_history": {},
        "ssh": {"user": "root", "key": "id_ed25519", "known_hosts": "known_hosts"},
        "prepare": {"sysctls": "report", "clock": "report", "install_docker": False},
        "versions": {"postgresql": 18, "pgvector": "0.8.7", "python": "3.15"},
        "postgresql": {"memory": "1GB"},
        "build": {"network": "host"},
        "db": [
            {"name": "db-master-01", "address": "172.29.77.120"},
            {"name": "db-slave-01", "address": "172.29.77.121"},
            {"name": "db-slave-02", "address": "172.29.77.122"},
        ],
        "proxies": [
            {"name": "haproxy-01", "address": "172.29.77.11"},
            {"name": "haproxy-02", "address": "172.29.77.12"},
        ],
    }


@pytest.mark.parametrize("consensus", NewConsensus)
def test_the_lab_differs_from_a_new_inventory_only_where_a_shared_machine_requires_it(consensus):
    lab = parse(render_inventory(HOSTS, PLAIN, consensus=consensus), "inventory.yaml")
    db, proxies = (
        tuple(NamedAddress(each.name, each.address) for each in hosts) for hosts in (lab.db, lab.proxies)
    )
    new = parse(
        template.render_inventory(Answers("keybuzz", db, proxies, consensus=consensus)), "inventory.yaml"
    )
    differences = {
        "ssh": True,
        "prepare": {"sysctls", "clock", "install_docker"},
        "postgresql": {"memory"},
        "build": {"network"},
        "backup": {"repositories": {0: {"host"}}},
    }
    assert lab.model_dump(exclude=differences) == new.model_dump(exclude=differences)
    assert (lab.consensus, lab.repository_host) == (consensus, new.repository_host)


def test_build_settings_round_trip_through_yaml() -> None:
    assert yaml.safe_load(render_inventory(HOSTS, FULL))["build"] == {
        "network": "host",
        "ca_bundle": "/etc/ssl/own: #1.pem",
        "args": {"PIP_CERT": "/etc/ssl/own.pem", "A": "it's"},
        "wheels": "/tmp/w h",
    }


def test_kbpg_reads_the_inventory(tmp_path: Path) -> None:
    for settings in (PLAIN, FULL):
        (tmp_path / "inventory.yaml").write_text(render_inventory(HOSTS, settings))
        inventory = load(tmp_path / "inventory.yaml")
        assert [host.address for host in inventory.db] == ["172.29.77.120", "172.29.77.121", "172.29.77.122"]


def test_known_hosts_name_addresses_and_drop_comments() -> None:
    assert render_known_hosts({"172.29.77.120": "ssh-ed25519 AAAA root@db-master-01"}) == (
        "172.29.77.120 ssh-ed25519 AAAA\n"
    )


def test_ssh_key_is_created_once_and_is_private(tmp_path: Path) -> None:
    line = ensure_ssh_key(tmp_path)
    private = tmp_path / "id_ed25519"
    key = paramiko.Ed25519Key.from_private_key_file(str(private))
    assert line.split()[:2] == ["ssh-ed25519", key.get_base64()]
    assert private.stat().st_mode & 0o777 == 0o600
    before = private.read_bytes()
    assert ensure_ssh_key(tmp_path) == line
    assert private.read_bytes() == before


def test_file_is_replaced_atomically_with_its_mode(tmp_path: Path) -> None:
    target = tmp_path / "known_hosts"
    target.write_text("old")
    target.chmod(0o644)
    replace_file(target, b"new", mode=0o600)
    assert target.read_text() == "new"
    assert target.stat().st_mode & 0o777 == 0o600
    assert [file.name for file in tmp_path.iterdir()] == ["known_hosts"]


def test_down_keeps_the_key_and_removes_stale_files(tmp_path: Path) -> None:
    ensure_ssh_key(tmp_path)
    (tmp_path / "credentials").mkdir()
    for name in ("inventory.yaml", "known_hosts", "credentials/postgres.env"):
        (tmp_path / name).write_text("")
    remove_inventory_and_credentials(tmp_path)
    assert sorted(file.name for file in tmp_path.iterdir()) == [".gitignore", "id_ed25519", "id_ed25519.pub"]
    remove_inventory_and_credentials(tmp_path)


def test_ssh_uses_only_the_lab_key_and_known_hosts() -> None:
    assert ssh_arguments(Path(".lab"), "172.29.77.11", ["docker", "ps"]) == [
        "ssh", "-i", ".lab/id_ed25519", "-o", "IdentitiesOnly=yes",
        "-o", "UserKnownHostsFile=.lab/known_hosts", "-o", "StrictHostKeyChecking=yes",
        "root@172.29.77.11", "docker", "ps",
    ]  # fmt: skip
