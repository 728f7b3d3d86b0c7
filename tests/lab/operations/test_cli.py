"""`kbpg psql`, `kbpg logs` and `kbpg status --watch`."""

import os
import pty
import select
import signal
import subprocess
import sys
import termios
import time

import pytest
from tests.lab.commands import assert_no_secrets, run, run_with_input
from tests.lab.faults import psql, replica
from tests.lab.harness import DB, ENVIRONMENT, KBPG, PROXIES, Lab, killed_on_exit

pytestmark = pytest.mark.keeps_cluster


class Person:
    """A user at a terminal, who waits for each prompt before typing."""

    def __init__(self, lab: Lab, *args: str) -> None:
        self.shown = b""
        self.terminal, device = pty.openpty()
        termios.tcsetwinsize(device, (24, 80))
        streams = [(os.POSIX_SPAWN_DUP2, device, stream) for stream in range(3)]
        environment = os.environ | {"TERM": "xterm", "COLUMNS": "80", "LINES": "24"}
        argv = ["setsid", "--ctty", *KBPG, "-i", str(lab.inventory), *args]
        self.pid = os.posix_spawnp(argv[0], argv, environment, file_actions=streams)
        os.close(device)

    def sees(self, text: str, deadline: float = 20) -> None:
        ends = time.monotonic() + deadline
        while text.encode() not in self.shown:
            assert time.monotonic() < ends, f"{text} is not shown: {self.shown.decode(errors='replace')}"
            if select.select([self.terminal], [], [], 0.2)[0]:
                self.shown += os.read(self.terminal, 65536)

    def types(self, text: str) -> None:
        self.shown = b""
        os.write(self.terminal, text.encode())

    def leaves(self, deadline: float = 20) -> int:
        """Wait for the program to exit, and return its exit code."""
        ends = time.monotonic() + deadline
        while True:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                return os.waitstatus_to_exitcode(status)
            assert time.monotonic() < ends, f"it goes on: {self.shown.decode(errors='replace')}"
            if select.select([self.terminal], [], [], 0.1)[0]:
                try:
                    self.shown += os.read(self.terminal, 65536)
                except OSError:  # the other end is closed: the program is exiting
                    time.sleep(0.05)


def test_psql_on_the_primary_and_on_a_replica(cluster):
    query = "select pg_is_in_recovery(), current_user"
    assert run(cluster, "psql", "--host", replica(cluster), "-c", query, "--", "-At").out == "t|kb_admin\n"
    done = run_with_input(
        cluster, f"{query};\nselect nonsense;", "psql", "--", "-At", "-v", "ON_ERROR_STOP=1"
    )
    assert (done.returncode, done.stdout) == (1, "f|kb_admin\n")
    assert 'column "nonsense" does not exist' in done.stderr


def test_interactive_psql_forwards_ctrl_c_and_does_not_expose_the_password(cluster):
    person = Person(cluster, "psql", "--pooled")
    person.sees("keybuzz=>")
    processes = "cat /proc/[0-9]*/cmdline /proc/[0-9]*/environ | tr '\\0' ' '; docker inspect patroni"
    assert_no_secrets(cluster, cluster.everywhere(processes, DB))
    files = "docker exec patroni ls /run/postgresql"
    cluster.until(
        lambda: "kbpg-pass" not in str(cluster.everywhere(files, DB)), 20, "the password file is gone"
    )

    person.types("select pg_sleep(60);\n")
    sleeping = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"
    cluster.until(lambda: cluster.one(PROXIES[0], 5432, sleeping), 10, "the query runs")
    person.types("\x03")
    person.sees("canceling statement due to user request")
    person.types("\\q\n")
    assert person.leaves() == 0


def test_an_interrupt_cancels_the_statement_and_later_ones_do_not_run(cluster):
    mistake = "update public.mistaken set n = 1 where pg_sleep(120) is not null"
    later = "insert into public.mistaken values (2)"
    commands = ("-c", mistake, "-c", later)
    script = f"{mistake}; {later};\n{later};\n"
    cancelled = "its current transaction was cancelled"

    def ask(query):
        return cluster.one(PROXIES[0], 5432, query, admin=True)

    def is_running():
        return ask(
            "select count(*) from pg_stat_activity where state = 'active' and query ~ '^update public'"
        )

    with cluster.connect(PROXIES[0], 6432) as owner:
        owner.execute("create table public.mistaken as select 0 as n")
        for words, text, number in (
            ((), script, signal.SIGINT),
            (("--pooled",), script, signal.SIGINT),
            (commands, "", signal.SIGTERM),
        ):
            argv = [*KBPG, "-i", str(cluster.inventory), "psql", *words]
            pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
            with killed_on_exit(subprocess.Popen(argv, env=ENVIRONMENT, text=True, **pipes)) as process:
                process.stdin.write(text)
                process.stdin.flush()
                cluster.until(is_running, 20, "the statement runs")
                process.send_signal(number)
                errors = process.communicate(timeout=30)[1]
            assert (process.returncode, cancelled in errors) == (128 + number, True), errors
            assert not is_running()

        person = Person(cluster, "psql", "--pooled", *commands)
        cluster.until(is_running, 20, "the statement runs")
        person.types("\x03")
        person.sees(cancelled)
        assert person.leaves() == 130
        assert not is_running()
        assert owner.execute("table public.mistaken").fetchall() == [(0,)]
        owner.execute("drop table public.mistaken")
    files = "docker exec patroni ls /run/postgresql"
    cluster.until(
        lambda: "kbpg-pass" not in str(cluster.everywhere(files, DB)), 20, "the password files are gone"
    )


def test_interactive_psql_follows_the_size_of_the_terminal(cluster):
    person = Person(cluster, "psql", "--pooled")
    person.sees("keybuzz=>")
    termios.tcsetwinsize(person.terminal, (41, 133))
    person.types("\\! until stty size | grep -w 133; do sleep 0.1; done\n")
    person.sees("41 133")
    person.types("\\q\n")
    assert person.leaves() == 0


@pytest.mark.parametrize("command", ["status", "diagnose", "validate"])
def test_verbose_shows_the_commands_on_the_hosts(cluster, command):
    assert f"{DB[0]} $ " in cluster.kbpg(command, "-v").err


def test_status_is_redrawn_in_place_on_a_terminal(cluster):
    cursor_up = "\x1b[1A"
    person = Person(cluster, "status", "--watch")
    person.sees(f"primary {cluster.leader()}")
    person.types("")
    person.sees(cursor_up)
    person.types("\x03")
    assert person.leaves() == 0


def test_logs_are_followed_until_ctrl_c(cluster: Lab) -> None:
    leader = cluster.leader()
    with killed_on_exit(cluster.start("logs", "--host", leader, "patroni", "-f", "-n", "0")) as following:
        follows = "ps ax | grep '[d]ocker logs --follow' | grep -vc 'sh -c' || true"
        cluster.until(lambda: int(cluster.sh(leader, follows)) > 0, 20, "it follows")
        psql(cluster, leader, "do $$ begin raise warning 'said just now'; end $$")
        assert following.stdout
        ready, _, _ = select.select([following.stdout], [], [], 20)
        assert ready, "nothing is said"
        while "said just now" not in (line := following.stdout.readline()):
            assert line, "it ended"
        following.send_signal(signal.SIGINT)
        assert following.wait(10) == 0
        assert following.stderr
        assert following.stderr.read() == ""
    cluster.until(lambda: int(cluster.sh(leader, follows)) == 0, 10, "nobody follows any more")


def test_logs_follow_a_restarted_container_and_skip_a_hung_docker(cluster: Lab) -> None:
    restarted, hung = PROXIES
    cluster.sh(hung, "kill -STOP $(cat /run/docker.pid)")
    try:
        with killed_on_exit(cluster.start("logs", "-f", "-n", "1", "--grep", "process up")) as following:

            def next_line() -> str:
                assert select.select([following.stdout], [], [], 60)[0], "no output"
                return following.stdout.readline()

            before = next_line()
            cluster.sh(restarted, "docker restart --time 1 pgbouncer")
            after = next_line()
            assert restarted in before
            assert after > before
            following.send_signal(signal.SIGINT)
            assert f"{hung}: Docker has not responded" in following.communicate(timeout=30)[1]
    finally:
        cluster.sh(hung, "kill -CONT $(cat /run/docker.pid)")


def test_more_logs_than_one_ssh_connection_can_carry(cluster: Lab) -> None:
    code = (
        "import kbpg.cli.inspecting.logs as logs, kbpg.__main__; logs.MAX_SESSIONS = 1; kbpg.__main__.main()"
    )
    words = ("-i", cluster.inventory, "logs", "--host", PROXIES[0], "--since", "1d")
    output = subprocess.check_output([sys.executable, "-c", code, *words], text=True, timeout=120)
    assert "Loading success" in output
    assert "process up: PgBouncer" in output
