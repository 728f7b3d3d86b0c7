"""A real PgBouncer in front of a local server: a pool needs another connection just as it is paused."""

import re
import select
import shutil
import subprocess
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psycopg
import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT, until
from tests.migration.servers import AS_OWNER, Node, give_to_server

from kbpg.cluster.pool_freeze import PoolFreeze
from kbpg.cluster.pooler_pause import PgBouncerControl
from kbpg.cluster.process_pause import ProcessPause
from kbpg.hosts import sql
from kbpg.inventory.pooler_processes import PoolerProcess
from kbpg.services.pgbouncer import ProcessConsole, fetch_show_rows
from kbpg.wait import Poll

CONFIGURATION = """
[databases]
app = host={directory}
[pgbouncer]
unix_socket_dir = {directory}
auth_type = trust
auth_file = {directory}/users
admin_users = admin
pool_mode = transaction
server_login_retry = 0.2
reserve_pool_size = 5
reserve_pool_timeout = 0.000001
"""


def find_pgbouncer():
    program = shutil.which("pgbouncer")
    if not program or int(re.search(rb" 1\.(\d+)", subprocess.check_output([program, "-V"]))[1]) < 24:
        pytest.skip("needs PgBouncer 1.24 or later")
    return program


def pooled(server, database="app"):
    return closing(server.connect("admin", database, port=6432, prepare_threshold=None))


def show(server, what):
    with pooled(server, "pgbouncer") as console:
        return fetch_show_rows(console, what)


def waiting_clients(server):
    return sum(pool["cl_waiting"] for pool in show(server, "POOLS"))


@contextmanager
def stalled_logins(server):
    postmaster = (server.data / "postmaster.pid").read_text().split()[0]
    server.run("kill", "-STOP", postmaster)
    try:
        yield
    finally:
        server.run("kill", "-CONT", postmaster)


@pytest.fixture
def server(monkeypatch):
    program = find_pgbouncer()
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name, ExitStack() as stack:
        give_to_server(name)
        node = Node(Path(name, "server"), 16)
        stack.callback(node.stop)
        node.initialize()
        node.start()
        (node.directory / "users").write_text('"admin" ""\n')
        (node.directory / "ini").write_text(CONFIGURATION.format(directory=node.directory))
        pooler = stack.enter_context(subprocess.Popen([*AS_OWNER, program, "-q", node.directory / "ini"]))
        stack.callback(pooler.kill)
        Poll(HANG_TIMEOUT, 0.05).until(lambda: show(node, "STATE"), psycopg.OperationalError)
        monkeypatch.setattr(sql, "connect", lambda *_, **__: pooled(node, "pgbouncer"))
        yield node


def test_no_client_is_rejected_if_one_arrives_between_the_check_for_logins_and_pause(server, monkeypatch):
    settings = show(server, "CONFIG")
    control = PgBouncerControl(context(""), FakeHost("px-1"))
    with pooled(server) as busy, pooled(server) as racing, pooled(server) as late, closing(control):
        send_pause = ProcessPause.send_pause

        def lose_the_race(process):
            racing.pgconn.send_query(b"select 1")
            until(lambda: waiting_clients(server) == 1)
            send_pause(process)
            until(lambda: {"key": "paused", "value": "yes"} in show(server, "STATE"))

        monkeypatch.setattr(ProcessPause, "send_pause", lose_the_race)
        busy.execute("begin")
        with stalled_logins(server):
            control.prepare_pause("a switchover", "db-1")
            control.pause()
            busy.execute("commit")
            until(lambda: control.wait_until_paused(0))
            assert show(server, "CONFIG") == settings
            control.resume_clients()
            late.pgconn.send_query(b"select 1")
            until(lambda: waiting_clients(server) == 2 or select.select([late], [], [], 0)[0])
        assert [each.pgconn.get_result().error_message for each in (racing, late)] == [b"", b""]


def test_the_reload_of_the_guard_ends_a_freeze(server):
    settings = show(server, "CONFIG")
    with pooled(server, "pgbouncer") as console:
        PoolFreeze(ProcessConsole(FakeHost("px-1"), console, PoolerProcess())).begin()
        assert show(server, "CONFIG") != settings
        console.execute("RELOAD")
    assert show(server, "CONFIG") == settings
