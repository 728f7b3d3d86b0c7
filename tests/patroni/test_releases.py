"""Every supported Patroni release takes kbpg's patches and hooks, and runs a real PostgreSQL with them."""

import http.client
import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from tests.fakes.ports import reserved_port
from tests.migration.servers import programs
from tests.patroni.releases import INVENTORY, RELEASES, Build

from kbpg.inventory.rules import OLDEST_PATRONI
from kbpg.wait import Poll

NOBODY = 65534
TIMEOUT = 180


class Api:
    def __init__(self, port):
        self.port = port

    def request(self, path, method="GET", headers=()):
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)) as connection:
            connection.request(method, path, headers=dict(headers))
            response = connection.getresponse()
            response.text = response.read().decode()
            return response

    def read(self, path):
        return json.loads(self.request(path).text)

    def wait_for_primary(self):
        assert Poll(TIMEOUT, 0.5).until(lambda: self.request("/primary").status == 200, OSError)


def configuration(directory, port):
    dynamic = {
        "ttl": 10,
        "loop_wait": 1,
        "retry_timeout": 4,
        "synchronous_mode": True,
        "synchronous_mode_strict": True,
    }
    postgresql = f"127.0.0.1:{reserved_port()}"
    return {
        "scope": "test",
        "name": "a",
        "restapi": {"listen": f"127.0.0.1:{port}", "connect_address": f"127.0.0.1:{port}"},
        "raft": {
            "self_addr": f"127.0.0.1:{reserved_port()}",
            "partner_addrs": [],
            "data_dir": f"{directory}/raft",
        },
        "bootstrap": {"dcs": dynamic, "initdb": ["no-sync", {"locale": "C"}, {"encoding": "UTF8"}]},
        "watchdog": {"mode": "off"},
        "postgresql": {
            "listen": postgresql,
            "connect_address": postgresql,
            "data_dir": f"{directory}/pgdata",
            "bin_dir": str(programs(16)),
            "pgpass": f"{directory}/pgpass",
            "authentication": {"superuser": {"username": "admin"}, "replication": {"username": "replicator"}},
            "parameters": {"unix_socket_directories": str(directory), "fsync": "off"},
        },
    }


@contextmanager
def running(build):
    api = Api(reserved_port())
    directory = build.directory
    (directory / "patroni.yml").write_text(json.dumps(configuration(directory, api.port)))
    launcher = shutil.copy(Path(__file__).with_name("outside_container.py"), directory)
    user = NOBODY if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    if user:
        shutil.chown(directory, user)
    argv = [sys.executable, launcher, "guard", "patroni", "patroni.yml"]
    environment = {"PYTHONPATH": str(build.packages), "PATH": os.defpath}
    with subprocess.Popen(argv, cwd=directory, env=environment, user=user) as process:
        try:
            yield api
        finally:
            process.terminate()


@pytest.fixture
def directory():
    """Unlike `tmp_path`, another user can reach it."""
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        yield Path(name)


def test_the_list_spans_from_the_oldest_release_to_the_default():
    assert RELEASES[0] == OLDEST_PATRONI
    assert RELEASES[-1] == INVENTORY.versions.patroni


@pytest.mark.parametrize("release", RELEASES)
def test_a_node_is_built_fenced_and_promoted_again(release, directory):
    build = Build(release, directory)
    for step in (build.apply_patches(), build.check_hooks()):
        assert (step.returncode, step.stdout) == (0, ""), step.stderr

    with running(build) as api:
        api.wait_for_primary()
        assert api.read("/patroni")["patroni"]["version"] == release
        assert api.request("/primary", headers={"Kbpg-Check": "1"}).headers["Connection"] == "keep-alive"
        assert api.request("/replica", "OPTIONS").status == 503
        assert "\nkbpg_node_recent_fencings 0\n" in api.request("/metrics").text
        assert api.read("/site")["writable"]
        assert api.request("/everything").text == "no replica can take over"
        assert "kbpg_no_standby" in (directory / "pgdata/postgresql.conf").read_text()

        assert api.request("/fence", "POST").text == "fenced"
        assert api.request("/primary").status == 503
        assert api.read("/patroni")["kbpg"]["fenced"] == "kbpg failover fence"

        api.wait_for_primary()
        assert Poll(TIMEOUT, 0.5).until(lambda: api.read("/timeline")["timeline"] == 2)
