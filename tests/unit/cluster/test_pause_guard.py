"""The PgBouncer pause guard, run by a real shell with a fake `docker` that logs its arguments."""

import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.cluster import pooler_pause
from kbpg.cluster.pooler_pause import (
    CONFIRMED,
    EXPIRED,
    FAILED,
    RESUMED,
    LeftoverPause,
    parse_pause_state_file,
    pause_time_limit,
    start_pause_guard,
)
from kbpg.inventory.pooler_processes import PoolerProcess
from kbpg.services.state_file import PAUSE_STATE

DOCKER = """#!/bin/sh
echo "$@" >> "$DOCKER_LOG"
case "$1 $2" in
  "inspect pgbouncer") echo "${RUNS:-true}" ;;
  "exec pgbouncer")
    [ ! -e "$HANGS" ] || exec /bin/sleep 600
    [ ! -e "$BROKEN" ] ;;
  *) cat "$STATS" ;;
esac
"""
# The guard's clock is a file. It advances only when a test sets it, or by TICK seconds per sleep if enabled
DATE = """#!/bin/sh
[ "$1" != +%s ] || exec tail -n 1 "$CLOCK"
exec /bin/date "$@"
"""
SLEEP = """#!/bin/sh
[ -n "$TICK" ] || exec /bin/sleep 0.02
echo $(($(date +%s) + TICK)) >> "$CLOCK"
"""
CONNECTIONS = ("socket=7", "socket=8")
STATS = "primary,{name},0,0,0,1,,9,9,9,,0,,0,0,0,0,{status},1,1,0\n"


class Shell:
    """One guard, with its fake `docker` and its state file."""

    def __init__(self, directory: Path) -> None:
        self.note, self.log, self.stats = (directory / name for name in ("pause", "log", "stats"))
        self.broken, self.hangs = directory / "broken", directory / "hangs"
        for name, text in (("docker", DOCKER), ("date", DATE), ("sleep", SLEEP)):
            (directory / name).write_text(text)
            (directory / name).chmod(0o755)
        self.clock = directory / "clock"
        self.set_time(0)
        self.log.touch()
        self.leads("db-2", "UP")
        self.environment = {
            "PATH": f"{directory}:{os.environ['PATH']}",
            "DOCKER_LOG": str(self.log),
            "CLOCK": str(self.clock),
            "STATS": str(self.stats),
            "BROKEN": str(self.broken),
            "HANGS": str(self.hangs),
        }

    def start(
        self,
        *,
        limit: int = 8,
        hold: int = 600,
        silence: str = "600",
        leaving: str = "db-2",
        persistence: str = "60",
        docker_timeout: str = "600",
        **more: str,
    ) -> None:
        words = (
            str(self.note),
            str(limit),
            silence,
            "pgbouncer",
            "haproxy",
            leaving,
            "switchover from a to b",
            persistence,
            docker_timeout,
            str(hold),
            "SCRIPT",
            *CONNECTIONS,
        )
        self.process = subprocess.Popen(
            ["setsid", "--wait", "sh", "-c", pooler_pause._GUARD_SCRIPT, "kbpg-guard", *words],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            process_group=0,
            env={**self.environment, **more},
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == b"kbpg-guard:armed\n"

    def leads(self, name: str, status: str) -> None:
        self.stats.write_text(STATS.format(name=name, status=status))

    def report(self, word: bytes) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(word)

    def hang_up(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()

    def set_time(self, seconds: int) -> None:
        with self.clock.open("a") as file:
            file.write(f"{seconds}\n")

    @property
    def now(self) -> int:
        return int(self.clock.read_text().split()[-1])

    def end(self) -> int:
        return self.process.wait(HANG_TIMEOUT)

    def printed(self) -> str:
        """Wait for the guard to exit, and return what it printed after it was armed."""
        assert self.process.stdout is not None
        return self.process.stdout.read().decode()

    @property
    def tries(self) -> int:
        return self.log.read_text().count("exec pgbouncer sh -c SCRIPT")

    @property
    def resumed(self) -> bool:
        return self.tries > 0


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    found = Shell(tmp_path)
    yield found
    for pipe in (found.process.stdin, found.process.stdout):
        if pipe:
            pipe.close()
    if found.process.poll() is None:
        os.kill(found.process.pid, signal.SIGKILL)
        found.process.wait(HANG_TIMEOUT)


def left(shell: Shell) -> LeftoverPause:
    found = parse_pause_state_file(shell.note.read_text())
    assert found is not None
    return found


@pytest.mark.external
def test_completed_pause_leaves_no_state_file(shell: Shell) -> None:
    shell.start()
    shell.report(b"..h.d")
    assert shell.end() == 0
    assert not shell.note.exists()
    assert not shell.resumed


@pytest.mark.external
@pytest.mark.parametrize("last_word", [b"d", b"r", b""], ids=["done", "asked to resume", "kbpg is killed"])
def test_direct_logins_are_held_until_the_guard_exits(shell: Shell, last_word: bytes) -> None:
    shell.start(hold=20, leaving="db-1")
    shell.report(b"hl" + last_word)
    shell.hang_up()
    assert shell.end() == 0
    assert re.findall(r"hold-logins (\d+)", shell.log.read_text()) == ["20", "0"]
    assert "hold-logins 0" in shell.log.read_text().splitlines()[-1]


@pytest.mark.external
def test_guard_resumes_on_request_and_removes_the_state_file(shell: Shell) -> None:
    shell.start()
    shell.report(b".r")
    assert shell.end() == 0
    assert shell.resumed
    assert not shell.note.exists()
    assert shell.printed() == f"{RESUMED}\n"


@pytest.mark.external
def test_failed_resume_is_retried_until_it_succeeds(shell: Shell) -> None:
    shell.broken.touch()
    shell.start()
    shell.report(b".hr")
    until(lambda: shell.tries >= 3)
    lines = left(shell).lines
    assert lines[-1].endswith(
        "RESUME failed on the PgBouncer console: the guard could not resume pgbouncer yet and is retrying"
    )
    assert len(lines) == 3
    assert not left(shell).was_resumed
    assert not left(shell).may_still_be_active(context(), time.time())
    shell.broken.unlink()
    assert shell.end() == 0
    assert not shell.note.exists()
    assert shell.printed() == f"{CONFIRMED}\n{RESUMED}\n"


@pytest.mark.external
def test_resume_that_keeps_failing_is_reported_and_keeps_the_state_file(shell: Shell) -> None:
    shell.broken.touch()
    shell.start(persistence="5", TICK="1")
    shell.report(b"r")
    assert shell.end() == 1
    assert (shell.tries, shell.now) == (6, 5)
    assert left(shell).lines[-1].endswith("the guard could not resume pgbouncer")
    assert shell.printed() == f"{FAILED}\n"


@pytest.mark.external
def test_hanging_docker_command_is_retried(shell: Shell) -> None:
    shell.hangs.touch()
    shell.start(docker_timeout="0.3")
    shell.hang_up()
    until(lambda: shell.tries >= 2)
    shell.hangs.unlink()
    assert shell.end() == 0
    assert left(shell).was_resumed


@pytest.mark.external
def test_stopped_pgbouncer_counts_as_resumed(shell: Shell) -> None:
    shell.broken.touch()
    shell.start(RUNS="false")
    shell.report(b"r")
    assert shell.end() == 0
    assert shell.tries == 1
    assert shell.printed() == f"{RESUMED}\n"


@pytest.mark.external
def test_guard_resumes_if_kbpg_dies_before_the_switchover(shell: Shell) -> None:
    shell.start()
    shell.report(b".")
    shell.hang_up()
    assert shell.end() == 0
    assert shell.resumed
    first, last = left(shell).lines
    assert first.endswith("switchover from a to b: pausing the clients of pgbouncer")
    assert last.endswith("killed or lost its connection: the guard let the clients of pgbouncer resume")
    assert left(shell).was_resumed


@pytest.mark.external
def test_guard_waits_for_the_new_primary_if_kbpg_dies_during_the_switchover(shell: Shell) -> None:
    shell.start()
    shell.report(b".h")
    shell.hang_up()
    until(lambda: shell.log.read_text().count("exec haproxy") >= 2)
    assert not shell.resumed
    shell.leads("db-3", "DOWN 1/2")
    shell.leads("db-3", "UP 1/2")
    assert shell.end() == 0
    assert shell.resumed
    assert len(left(shell).lines) == 3


@pytest.mark.external
def test_guard_resumes_at_the_time_limit_if_the_switchover_fails(shell: Shell) -> None:
    shell.start(limit=2, TICK="1")
    shell.report(b".h")
    shell.hang_up()
    assert shell.end() == 0
    assert shell.resumed
    assert shell.now == 2


@pytest.mark.external
def test_guard_resumes_when_heartbeats_stop(shell: Shell) -> None:
    shell.start(silence="0.5")
    assert shell.end() == 0
    assert shell.resumed
    assert "kbpg was killed or lost its connection" in left(shell).lines[-1]


@pytest.mark.external
def test_time_limit_applies_while_kbpg_is_still_connected(shell: Shell) -> None:
    shell.start(limit=1)
    shell.report(b".h")
    until(lambda: len(left(shell).lines) == 2)
    assert not shell.resumed
    shell.set_time(1)
    with suppress(BrokenPipeError):  # it may have seen the time already
        shell.report(b".")
    assert shell.end() == 0
    assert shell.resumed
    assert "the pause reached its limit of 1 s" in left(shell).lines[-1]


@pytest.mark.external
@pytest.mark.parametrize("leaving", ["db-2", ""], ids=["switchover", "restart in place"])
def test_an_extended_pause_outlasts_the_connection(shell: Shell, leaving: str) -> None:
    shell.start(limit=8, leaving=leaving, TICK="4")
    shell.report(b"h++")
    shell.process.stdin.close()
    assert shell.end() == 0
    assert shell.resumed
    assert left(shell).extra_seconds == 20
    assert shell.clock.read_text().split()[-1] == "28"


@pytest.mark.external
def test_guard_survives_sighup(shell: Shell) -> None:
    """It survives both the exit of its session leader and a direct SIGHUP, and does not resume PgBouncer for
    either.
    """
    shell.start()
    leader = shell.process.pid
    (guard,) = Path(f"/proc/{leader}/task/{leader}/children").read_text().split()
    os.killpg(leader, signal.SIGHUP)
    os.kill(int(guard), signal.SIGHUP)
    time.sleep(0.3)
    shell.report(b".")
    assert not shell.resumed
    shell.hang_up()
    until(lambda: shell.resumed)


@pytest.mark.external
def test_failed_resume_after_a_disconnect_is_recorded(shell: Shell) -> None:
    shell.broken.touch()
    shell.start(persistence="1", TICK="1")
    shell.hang_up()
    assert shell.end() == 1
    assert not left(shell).was_resumed
    assert left(shell).lines[-1].endswith("the guard could not resume pgbouncer")


@pytest.mark.external
def test_guard_does_not_start_if_the_state_file_cannot_be_written(shell: Shell, tmp_path: Path) -> None:
    shell.note = tmp_path / "nowhere" / "pause"
    with pytest.raises(AssertionError):
        shell.start()
    assert shell.process.wait(HANG_TIMEOUT) != 0


@pytest.mark.external
def test_guard_confirms_requests_until_it_begins_to_resume(shell: Shell) -> None:
    shell.broken.touch()
    shell.start(leaving="")
    shell.report(b".f?h!")  # an unknown word ends the pause, as silence does
    until(lambda: shell.resumed)
    shell.report(b"?h")
    shell.broken.unlink()
    assert shell.printed().split() == [CONFIRMED] * 3 + [EXPIRED]


# --- around the script ---------------------------------------------------------------------------------


def test_commands_sent_to_the_guard() -> None:
    host = FakeHost("px-1")
    guard = start_pause_guard(context(), host, "switchover", "db-2", ())
    guard.send_heartbeat()
    assert guard.announce_switchover()
    guard.stop_guard()
    assert host.watches[0].sent == b".hd"
    assert not host.watches[0].alive


@pytest.mark.parametrize(
    ("alive", "printed", "wanted"),
    [
        (True, "kbpg-guard:resumed\n", RESUMED),
        (True, "kbpg-guard:failed\n", FAILED),
        (True, "kbpg-guard:expired\n", EXPIRED),
        (True, "", ""),
        (False, "kbpg-guard:resumed\n", ""),
    ],
)
def test_resume_result_is_read_from_the_guard_output(alive: bool, printed: str, wanted: str) -> None:
    host = FakeHost("px-1")
    guard = start_pause_guard(context(), host, "switchover", "db-2", ())
    host.watches[0].last, host.watches[0].alive = printed, alive
    assert guard.resume_pgbouncer() == wanted


@pytest.mark.parametrize(("count", "directory"), [(1, ""), (2, "/process-1-of-2")])
def test_guard_is_told_which_connections_to_close(count: int, directory: str) -> None:
    host = Mock()
    consoles = [Mock(process=PoolerProcess(1, count), own_client_ids=lambda n=n: [n]) for n in (7, 8)]
    start_pause_guard(context(), host, "switchover", "db-2", consoles)
    argv = host.start_background.call_args.args[0]
    socket = f"/run/pgbouncer{directory}/.s.PGSQL.6432"
    assert argv[argv.index("kbpg-guard") + 11 :] == [
        pooler_pause._RESUME_SCRIPT,
        f"{socket}=7",
        f"{socket}=8",
    ]


def test_guard_retries_for_at_least_a_minute() -> None:
    assert pooler_pause.RESUME_RETRY_SECONDS >= 60


@pytest.mark.parametrize(("wait_timeout", "wanted"), [(60, 20), (0, 20), (12, 8), (1, 2)])
def test_pause_limit_is_below_query_wait_timeout(wait_timeout: int, wanted: int) -> None:
    assert pause_time_limit(context(f"pgbouncer: {{query_wait_timeout: {wait_timeout}}}\n")) == wanted


def test_state_file_path_and_parsing() -> None:
    assert PAUSE_STATE.path(context()) == "/opt/keybuzz/kbpg/pause"
    assert parse_pause_state_file(None) is parse_pause_state_file("\n") is None


@pytest.mark.parametrize(
    ("lines", "lasts"),
    [
        (("2026-11-23T16:00:00Z clients wait",), True),
        (("2026-11-23T15:59:00Z clients wait",), False),
        (
            ("2026-11-23T16:00:00Z clients wait", "2026-11-23T16:00:01Z the guard let the clients go on"),
            False,
        ),
        (("something else",), False),
    ],
)
def test_whether_a_leftover_pause_may_still_be_active(lines: tuple[str, ...], lasts: bool) -> None:
    now = 1795449602.0  # 2026-11-23 16:00:02 UTC
    assert LeftoverPause(lines).may_still_be_active(context(), now) is lasts


@pytest.mark.external
@pytest.mark.parametrize(("said", "frozen"), [(b"f", "yes"), (b"fu", "")])
def test_pgbouncer_is_reloaded_only_if_its_pools_are_frozen(shell: Shell, said: bytes, frozen: str) -> None:
    shell.start()
    shell.report(said)
    shell.hang_up()
    assert shell.end() == 0
    assert shell.log.read_text() == f"exec pgbouncer sh -c SCRIPT resume 1 {frozen} socket=7 socket=8\n"


@pytest.mark.external
@pytest.mark.parametrize(
    ("held_at", "words", "limit"),
    [(2, b"h", 22), (14, b"h", 34), (18, b"h", 35), (2, b"h+", 32)],
)
def test_time_that_transactions_did_not_need_is_not_added_to_the_hold(
    shell: Shell, held_at: int, words: bytes, limit: int
) -> None:
    shell.start(limit=35, hold=20, TICK="1")
    shell.set_time(held_at)
    shell.report(words)
    shell.hang_up()
    assert shell.end() == 0
    assert (shell.resumed, shell.now) == (True, limit)


@pytest.mark.external
def test_guard_ends_a_pause_whose_transactions_never_finish(shell: Shell) -> None:
    shell.start(limit=35, hold=20)
    shell.set_time(35)
    with suppress(BrokenPipeError):
        shell.report(b".")
    assert shell.end() == 0
    assert shell.resumed
    assert "the pause reached its limit of 35 s" in left(shell).lines[-1]


@pytest.mark.parametrize(
    ("settings", "limit", "hold"),
    [("", "35", "20"), ("transaction_wait: 5", "25", "20"), ("query_wait_timeout: 12", "11", "8")],
)
def test_guard_gets_the_limits_of_the_inventory(settings: str, limit: str, hold: str) -> None:
    host = Mock()
    start_pause_guard(context(f"pgbouncer: {{{settings}}}\n"), host, "switchover", "db-2", ())
    argv = host.start_background.call_args.args[0]
    parameters = argv[argv.index("kbpg-guard") :]
    assert (parameters[2], parameters[10]) == (limit, hold)
