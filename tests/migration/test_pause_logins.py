"""A real PgBouncer in front of a local server: a pool needs another connection just as it is paused."""

import os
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

from kbpg.cluster import process_pause
from kbpg.cluster.login_burst import FEW_DATABASES
from kbpg.cluster.pool_freeze import PoolFreeze
from kbpg.cluster.pooler_pause import PgBouncerControl
from kbpg.cluster.process_pause import ProcessPause
from kbpg.common.errors import HostError
from kbpg.common.wait import Poll
from kbpg.engine.transport import sql
from kbpg.inventory.model import OwnDatabase
from kbpg.inventory.pooler_processes import PoolerProcess
from kbpg.services.pgbouncer import ProcessConsole, fetch_show_rows
from kbpg.services.templates import render

CONFIGURATION = """
{databases}
[pgbouncer]
unix_socket_dir = {directory}
auth_type = trust
auth_file = {directory}/users
admin_users = admin
default_pool_size = 50
pool_mode = transaction
server_login_retry = 0.2
reserve_pool_size = 5
reserve_pool_timeout = 0.000001
"""
APPLICATION = context("").inventory.cluster.database
LISTED = OwnDatabase(name="listed", pool_size=2)
UNLISTED = "unlisted"


def configuration(directory):
    """kbpg's own pools, which all lead to one database. No connection expires during a test."""
    inventory = context("").inventory.model_copy(update={"databases": (LISTED,)})
    databases = render("pgbouncer/databases.ini.j2", inventory=inventory, haproxies=[str(directory)])
    databases = re.sub(r" (dbname|server_lifetime)=\S+", "", databases)
    databases = re.sub(r"port=\d+", "dbname=app", databases)
    return CONFIGURATION.format(databases=databases, directory=directory)


def find_pgbouncer():
    """The release gate installs the first location."""
    program = shutil.which(f"/var/tmp/kbpg-pgbouncer-{os.geteuid()}/pgbouncer") or shutil.which("pgbouncer")
    if not program or int(re.search(rb" 1\.(\d+)", subprocess.check_output([program, "-V"]))[1]) < 24:
        pytest.skip("needs PgBouncer 1.24 or later")
    return program


def pooled(server, database):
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
        (node.directory / "ini").write_text(configuration(node.directory))
        pooler = stack.enter_context(subprocess.Popen([*AS_OWNER, program, "-q", node.directory / "ini"]))
        stack.callback(pooler.kill)
        Poll(HANG_TIMEOUT, 0.05).until(lambda: show(node, "STATE"), psycopg.OperationalError)
        monkeypatch.setattr(sql, "connect", lambda *_, **__: pooled(node, "pgbouncer"))
        yield node


@pytest.mark.parametrize("database", [APPLICATION, f"{APPLICATION}_ro", LISTED.name, UNLISTED])
def test_no_client_is_rejected_if_one_arrives_between_the_check_for_logins_and_pause(
    server, database, monkeypatch
):
    settings = show(server, "CONFIG")
    control = PgBouncerControl(context(""), FakeHost("px-1"))
    with (
        pooled(server, database) as busy,
        pooled(server, database) as racing,
        pooled(server, database) as late,
        closing(control),
    ):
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


def test_with_many_databases_pause_waits_for_a_login_that_outlasts_the_brief_wait(server, monkeypatch):
    monkeypatch.setattr(process_pause, "LOGIN_TIMEOUT", 0)
    databases = [f"{{name: shop{number}}}" for number in range(FEW_DATABASES + 1)]
    control = PgBouncerControl(context(f"databases: [{', '.join(databases)}]\n"), FakeHost("px-1"))
    with pooled(server, APPLICATION) as busy, pooled(server, APPLICATION) as early, closing(control):
        busy.execute("begin")
        control.prepare_pause("a switchover", "db-1")
        with ExitStack() as stall:
            stall.enter_context(stalled_logins(server))
            early.pgconn.send_query(b"select 1")
            until(lambda: waiting_clients(server) == 1)

            def end_stall_after_the_wait(process):
                has_no_login = process_pause.await_no_server_login(process._for_pause)
                assert {"key": "paused", "value": "no"} in show(server, "STATE")
                stall.close()
                waits.append(has_no_login)
                return has_no_login

            waits = []
            monkeypatch.setattr(ProcessPause, "await_no_server_login", end_stall_after_the_wait)
            control.pause()
        assert (waits[0], waits[-1]) == (False, True)
        assert early.pgconn.get_result().error_message == b""
        control.resume_clients()


def test_a_pool_without_a_size_of_its_own_is_still_limited(server):
    with ExitStack() as stack:
        *busy, surplus = (
            stack.enter_context(pooled(server, LISTED.name)) for _ in range(LISTED.pool_size + 1)
        )
        for client in busy:
            client.execute("begin")
        surplus.pgconn.send_query(b"select 1")
        until(lambda: waiting_clients(server) == 1)
        assert len(show(server, "SERVERS")) == LISTED.pool_size
        busy[0].execute("commit")
        assert surplus.pgconn.get_result().error_message == b""


def test_a_pause_that_someone_else_began_is_left_in_place(server):
    control = PgBouncerControl(context(""), FakeHost("px-1"))
    with pooled(server, "pgbouncer") as console, closing(control):
        console.execute("PAUSE")
        control.prepare_pause("a switchover", "db-1")
        control.pause()
        with pytest.raises(HostError, match="already"):
            until(lambda: control.wait_until_paused(0))
        control.resume_clients()
    assert {"key": "paused", "value": "yes"} in show(server, "STATE")


def test_the_reload_of_the_guard_ends_a_freeze(server):
    settings = show(server, "CONFIG")
    with pooled(server, "pgbouncer") as console:
        PoolFreeze(ProcessConsole(FakeHost("px-1"), console, PoolerProcess())).begin()
        assert show(server, "CONFIG") != settings
        console.execute("RELOAD")
    assert show(server, "CONFIG") == settings
