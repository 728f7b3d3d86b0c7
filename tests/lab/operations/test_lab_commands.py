"""`kbpg lab status` and `kbpg lab ssh`."""

import pytest
from tests.lab.commands import run
from tests.lab.harness import DB, HOSTS

pytestmark = pytest.mark.keeps_cluster


def test_status_lists_the_running_hosts(cluster):
    status = cluster.json("lab", "status", "--dir", str(cluster.directory))
    running = {host["name"]: host["address"] for host in status["hosts"] if host["state"] == "running"}
    assert status["up"]
    assert all(running[name] == cluster.addresses[name] for name in HOSTS)


def test_ssh_runs_a_command_on_a_host(cluster):
    ssh = ("lab", "ssh", "--dir", str(cluster.directory))
    assert run(cluster, *ssh, DB[1], "--", "hostname").out == cluster.sh(DB[1], "hostname")
    assert "the lab has no host nope" in run(cluster, *ssh, "nope", code=2).err


def test_a_second_lab_is_refused(cluster, tmp_path):
    ran = cluster.kbpg("lab", "up", "--dir", str(tmp_path))
    assert ran.code
    assert f"belongs to another lab: {cluster.directory.resolve()}" in ran.err
