"""Interrupting `kbpg psql`, with a real sshd, psql, PgBouncer and PostgreSQL. Only Docker is a stand-in."""

import os
import pty
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import PIPE

import psycopg
import pytest
from tests.contract.conftest import require_sshd, start_sshd, stop
from tests.fakes.waiting import HANG_TIMEOUT, until
from tests.migration.servers import AS_OWNER, Node, give_to_server, programs
from tests.migration.test_pause_logins import find_pgbouncer

from kbpg.common.wait import Poll

# Like `docker exec`, it passes on no signal and no hangup. Every address is replaced with the local socket.
DOCKER = """#!/bin/bash
[ ! -e {directory}/docker-is-down ] || exit 1
until [ "$1" = patroni ]; do
  [ "$1" != --env ] || export "$2"
  shift
done
shift
export PGHOST={directory} PGUSER=admin PGDATABASE=app PGSSLMODE=disable
exec setsid --fork --wait "${{@//\\/run\\/postgresql/{directory}}}"
"""
PGBOUNCER = """
[databases]
app = host={directory}
[pgbouncer]
unix_socket_dir = {directory}
auth_type = trust
auth_file = {directory}/users
admin_users = admin
pool_mode = transaction
"""
MISTAKE = "update t set n = 1 where pg_sleep(600) is not null"
LATER = "insert into t values (2)"
CANCELLED = "its current transaction was cancelled"


class Host:
    def __init__(self, node, sshd):
        self.node = node
        self.settings = sshd.settings

    @contextmanager
    def psql(self, *words, text="", **streams):
        """Standard input stays open after `text`."""
        ssh = (str(self.settings.port), self.settings.key, self.settings.known_hosts)
        argv = [sys.executable, "-m", "tests.contract.local_psql", *ssh, *words]
        streams = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE} | streams
        with subprocess.Popen(argv, text=True, cwd=Path(__file__).parents[2], **streams) as process:
            try:
                if text:
                    process.stdin.write(text)
                    process.stdin.flush()
                yield process
            finally:
                process.kill()

    def sessions(self, condition):
        others = "backend_type = 'client backend' and pid <> pg_backend_pid()"
        return len(self.node.admin(f"select pid from pg_stat_activity where {others} and {condition}"))  # noqa: S608

    def await_mistake(self):
        until(lambda: self.sessions("wait_event = 'PgSleep'"), "the statement to run")

    def assert_nothing_changed(self):
        until(lambda: not self.sessions("state <> 'idle'"), "the statement to stop")
        assert self.node.admin("table t") == [(0,)]

    def console(self, command):
        with self.node.connect("admin", "pgbouncer", port=6432, prepare_threshold=None) as console:
            cursor = console.execute(command)
            return cursor.fetchall() if cursor.description else None


@pytest.fixture(scope="module")
def running_host():
    require_sshd()
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name, ExitStack() as stack:
        give_to_server(name)
        node = Node(Path(name, "server"), 16)
        stack.callback(node.stop)
        node.initialize()
        node.start()
        docker = Path(name, "docker")
        docker.write_text(DOCKER.format(directory=node.directory))
        docker.chmod(0o755)
        sshd = start_sshd(Path(name), f"SetEnv SHLVL=2 PATH={name}:{programs(16)}:/usr/bin:/bin")
        stack.callback(stop, sshd.process)
        yield Host(node, sshd)


@pytest.fixture
def host(running_host):
    running_host.node.admin("create table t as select 0 as n")
    yield running_host
    running_host.node.admin(
        "select pg_terminate_backend(pid) from pg_stat_activity where datname = 'app' and pid <> pg_backend_pid();"
        "drop table t"
    )


@pytest.fixture
def pgbouncer(host):
    directory = host.node.directory
    (directory / "users").write_text('"admin" ""\n')
    (directory / "ini").write_text(PGBOUNCER.format(directory=directory))
    with subprocess.Popen([*AS_OWNER, find_pgbouncer(), "-q", directory / "ini"]) as process:
        try:
            Poll(HANG_TIMEOUT, 0.05).until(lambda: host.console("show state"), psycopg.OperationalError)
            yield
        finally:
            process.kill()


def interrupt(process, number=signal.SIGINT):
    """Return the standard error."""
    process.send_signal(number)
    assert process.wait(HANG_TIMEOUT) == 128 + number
    return process.stderr.read()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_cancels_a_piped_statement_and_nothing_later_runs(host, number):
    with host.psql(text=f"{MISTAKE}; {LATER};\n\\connect\n{LATER};\n") as process:
        host.await_mistake()
        (report,) = interrupt(process, number).splitlines()
    assert CANCELLED in report
    assert not host.sessions("true")
    host.assert_nothing_changed()


@pytest.mark.parametrize("route", [[], ["--pooled"]], ids=["superuser", "pooled"])
def test_later_commands_do_not_run_and_another_psql_is_left_alone(host, route, request):
    if route:
        request.getfixturevalue("pgbouncer")
    with host.psql(*route, text="begin; select 1;\n") as other:
        until(lambda: host.sessions("state = 'idle in transaction'"))
        with host.psql(*route, "-c", MISTAKE, "-c", LATER) as process:
            host.await_mistake()
            assert CANCELLED in interrupt(process)
        assert other.communicate("commit;", timeout=HANG_TIMEOUT)[0].endswith("COMMIT\n")
    host.assert_nothing_changed()


def test_ctrl_c_on_a_terminal_stops_later_commands(host):
    keyboard, device = pty.openpty()
    try:
        with host.psql("-c", MISTAKE, "-c", LATER, stdin=device, stdout=device) as process:
            host.await_mistake()
            os.write(keyboard, b"\x03")
            assert process.wait(HANG_TIMEOUT) == 130
            assert CANCELLED in process.stderr.read()
    finally:
        os.close(keyboard)
        os.close(device)
    host.assert_nothing_changed()


def test_a_statement_that_ctrl_c_has_cut_short_does_not_run(host):
    with host.psql(text="select 1;\nupdate t set n = 1\n") as process:
        process.stdout.readline()
        process.send_signal(signal.SIGINT)
        process.stdin.close()
        assert process.wait(HANG_TIMEOUT) == 130
        assert "stopped between statements" in process.stderr.read()
    host.assert_nothing_changed()


def test_a_commit_that_waits_for_a_standby_is_not_reported_as_cancelled(host):
    host.node.admin("alter system set synchronous_standby_names = 'absent'")
    host.node.admin("select pg_reload_conf()")
    try:
        with host.psql("-c", "update t set n = 1") as process:
            until(lambda: host.sessions("wait_event = 'SyncRep'"))
            assert "had already committed" in interrupt(process)
    finally:
        host.node.admin("alter system reset synchronous_standby_names")
        host.node.admin("select pg_reload_conf()")
    assert host.node.admin("table t") == [(1,)]


def test_a_session_that_has_changed_its_name_is_cancelled_by_psql(host):
    with host.psql(text=f"set application_name = migration;\n{MISTAKE};\n{LATER};\n") as process:
        host.await_mistake()
        assert "is unknown" in interrupt(process)
    host.assert_nothing_changed()


@pytest.mark.usefixtures("pgbouncer")
def test_a_statement_that_waits_in_a_paused_pgbouncer_does_not_run_later(host):
    with host.psql("--pooled", text="select 1;\n") as process:
        process.stdout.readline()
        host.console("pause")
        process.stdin.write(f"{LATER};\n")
        process.stdin.flush()
        until(lambda: "waiting" in str(host.console("show clients")))
        assert "is unknown" in interrupt(process)
    host.console("resume")
    with host.psql("--pooled", "-c", "select 1") as process:
        assert process.wait(HANG_TIMEOUT) == 0
    host.assert_nothing_changed()


def test_a_failure_to_stop_psql_is_reported(host):
    marker = host.node.directory / "docker-is-down"
    with host.psql("-c", MISTAKE) as process:
        host.await_mistake()
        marker.touch()
        process.send_signal(signal.SIGINT)
        code = process.wait(HANG_TIMEOUT)
        marker.unlink()
        assert code not in (0, 130)
        assert "could not stop psql, so its statements may still run" in process.stderr.read()


def test_a_closed_pipe_cancels_the_running_statement_and_fails(host):
    with host.psql("-c", "select generate_series(1, 20000)", "-c", MISTAKE, "-c", LATER) as process:
        host.await_mistake()
        process.stdout.close()
        assert process.wait(HANG_TIMEOUT) == 1
        assert CANCELLED in process.stderr.read()
    host.assert_nothing_changed()


def test_a_closed_pipe_after_the_last_statement_is_no_error(host):
    with host.psql("-c", "select generate_series(1, 20000)") as process:
        process.stdout.readline()
        until(lambda: not host.sessions("true"))
        process.stdout.close()
        assert process.wait(HANG_TIMEOUT) == 0
