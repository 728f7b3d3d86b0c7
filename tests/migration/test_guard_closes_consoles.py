"""The guard's last step, with a real PgBouncer: nothing that kbpg sends afterwards takes effect."""

import shutil
import signal
import subprocess
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import psycopg
import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.waiting import HANG_TIMEOUT, until
from tests.migration.servers import AS_OWNER, give_to_server
from tests.migration.test_pause_logins import find_pgbouncer

from kbpg.cluster import pooler_pause
from kbpg.cluster.pool_freeze import PoolFreeze
from kbpg.common.wait import Poll
from kbpg.inventory.pooler_processes import PoolerProcess
from kbpg.services.pgbouncer import ProcessConsole

pytestmark = pytest.mark.skipif(not shutil.which("socat"), reason="needs socat")

CONFIGURATION = """
[databases]
[pgbouncer]
unix_socket_dir = {directory}
auth_type = trust
auth_file = {directory}/users
admin_users = admin
default_pool_size = 50
reserve_pool_timeout = 2
"""


@pytest.fixture
def pooler():
    program = find_pgbouncer()
    with tempfile.TemporaryDirectory(prefix="kbpg-") as directory, ExitStack() as stack:
        give_to_server(directory)
        Path(directory, "users").write_text('"admin" ""\n')
        Path(directory, "ini").write_text(CONFIGURATION.format(directory=directory))
        process = stack.enter_context(subprocess.Popen([*AS_OWNER, program, "-q", f"{directory}/ini"]))
        stack.callback(process.kill)

        def connect():
            connection = psycopg.connect(
                host=directory,
                port=6432,
                user="admin",
                dbname="pgbouncer",
                autocommit=True,
                prepare_threshold=None,
            )
            return ProcessConsole(FakeHost("px-1"), stack.enter_context(closing(connection)), PoolerProcess())

        Poll(HANG_TIMEOUT, 0.05).until(connect, psycopg.OperationalError)
        yield SimpleNamespace(process=process, connect=connect, socket=f"{directory}/.s.PGSQL.6432")


def resume(pooler, client_ids, frozen=""):
    connections = [f"{pooler.socket}={each}" for each in client_ids]
    words = ["resume", str(pooler.process.pid), frozen, *connections]
    argv = [*AS_OWNER, "sh", "-c", pooler_pause._RESUME_SCRIPT, *words]
    return subprocess.run(argv, check=False, timeout=HANG_TIMEOUT).returncode


@pytest.mark.parametrize("command", ["PAUSE", "SET default_pool_size = '1'"])
def test_a_late_command_has_no_effect(pooler, command):
    first, second, other = (pooler.connect() for _ in range(3))
    settings = other.show("CONFIG")
    assert resume(pooler, first.own_client_ids() + second.own_client_ids()) == 0
    for console in (first, second):
        with pytest.raises(psycopg.OperationalError):
            console.execute(command)
    assert not other.is_paused()
    assert other.show("CONFIG") == settings


def test_earlier_commands_are_undone(pooler):
    own, other = pooler.connect(), pooler.connect()
    settings = other.show("CONFIG")
    client_ids = own.own_client_ids()
    PoolFreeze(own).begin()
    own.execute("PAUSE")
    assert other.is_paused()
    assert resume(pooler, client_ids, frozen="yes") == 0
    until(lambda: not other.is_paused() and other.show("CONFIG") == settings)


def test_a_connection_that_is_already_closed_is_no_failure(pooler):
    own, other = pooler.connect(), pooler.connect()
    client_ids = own.own_client_ids()
    own.execute("PAUSE")
    own.connection.close()
    assert resume(pooler, client_ids) == 0
    until(lambda: not other.is_paused())


def test_it_fails_while_pgbouncer_does_not_respond(pooler):
    client_ids = pooler.connect().own_client_ids()
    pooler.process.send_signal(signal.SIGSTOP)
    assert resume(pooler, client_ids) == 1
