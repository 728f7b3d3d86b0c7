"""Locking several hosts, all or none. Automatic release is tested against real servers in tests/contract."""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from threading import Timer
from types import SimpleNamespace
from typing import cast

import pytest
from tests.fakes.fake_host import FakeBackgroundProcess, FakeHost
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.common.errors import HostError, LockHeld, Unreachable
from kbpg.engine import lock
from kbpg.engine.lock import HostLocks
from kbpg.engine.transport.command import SshConnection
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.ssh import SshHost


class Busy(FakeHost):
    """A host that is locked by another process. `told` is the host's response."""

    told = "held"

    def start_background(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float
    ) -> FakeBackgroundProcess:
        self.held = FakeBackgroundProcess(self.told)
        return self.held


class Gone(FakeHost):
    """A host that cannot be reached."""

    def start_background(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float
    ) -> FakeBackgroundProcess:
        raise Unreachable(self.name, "no answer")


def acquire(*hosts: FakeHost) -> None:
    with HostLocks.acquire(hosts, who="root@here", doing="apply-all"):
        pytest.fail("the lock was had")


def test_all_hosts_are_guarded_while_the_lock_is_held() -> None:
    hosts = [FakeHost("a"), FakeHost("b")]
    with HostLocks.acquire(hosts, who="root@here", doing="apply-all"):
        assert [host.guard.path for host in hosts if host.guard] == ["/run/kbpg.commands.lock"] * 2
        assert not any(host.has_lost_lock() for host in hosts)
    assert [host.guard for host in hosts] == [None, None]
    assert [host.held.alive for host in hosts if host.held] == [False, False]


def test_terminated_lock_process_loses_only_that_host_lock() -> None:
    hosts = [FakeHost("a"), FakeHost("b")]
    with HostLocks.acquire(hosts, who="root@here", doing="apply-all"):
        assert hosts[0].held is not None
        hosts[0].held.alive = False
        assert [host.has_lost_lock() for host in hosts] == [True, False]
    assert not hosts[0].has_lost_lock()


@pytest.mark.parametrize(
    ("connected", "held", "lost"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_broken_connection_is_not_a_lost_lock(connected: bool, held: bool, lost: bool) -> None:
    host = SshHost("a", "192.0.2.1", cast(SshConnection, SimpleNamespace(alive=connected)))
    assert not host.has_lost_lock()
    host.guard = SimpleNamespace(path="", alive=held)
    assert host.has_lost_lock() is lost


def test_exception_releases_the_lock() -> None:
    host = FakeHost("a")
    with pytest.raises(RuntimeError), HostLocks.acquire([host], who="root@here", doing="apply-all"):
        raise RuntimeError
    assert host.guard is None
    assert host.held is not None
    assert not host.held.alive


def test_locking_no_hosts_succeeds() -> None:
    with HostLocks.acquire([], who="root@here", doing="apply-all"):
        pass


@pytest.mark.parametrize("other", [Busy, Gone])
def test_one_failed_lock_releases_the_others(other: type[FakeHost]) -> None:
    free = FakeHost("free")
    with pytest.raises((LockHeld, HostError)):
        acquire(free, other("other"))
    assert free.guard is None
    assert free.held is not None
    assert not free.held.alive


def test_every_locked_host_is_reported() -> None:
    first, second = Busy("first"), Busy("second")
    first.told = "held\twho root@there\tsince 2026-11-23T10:00:00+00:00\tdoing step 03\tpid 77\t"
    second.told = "running\twho root@there\tsince 2026-11-23T10:00:00+00:00\tdoing step 03\tpid 78\t"
    with pytest.raises(LockHeld) as caught:
        acquire(first, FakeHost("free"), second)
    assert caught.value.lines() == [
        "first: locked by root@there (step 03) since 2026-11-23T10:00:00+00:00",
        "  also second: a command started by root@there (step 03) is still running, "
        "although that kbpg process has exited",
        "hint: wait for it to finish; if that kbpg process no longer exists: ssh first kill 77",
    ]


def test_held_lock_takes_precedence_over_an_unreachable_host() -> None:
    with pytest.raises(LockHeld):
        acquire(Gone("gone"), Busy("busy"))


def test_unidentified_holder_is_reported_as_another_user() -> None:
    with pytest.raises(LockHeld) as caught:
        acquire(Busy("busy"))
    assert caught.value.message == "busy: locked by another user (unknown command) since just now"
    assert caught.value.hint == "wait for it to finish"


@pytest.mark.external
@pytest.mark.parametrize(("wait_timeout", "told"), [(0, "running"), (HANG_TIMEOUT, "ok")])
def test_the_last_command_of_a_killed_kbpg_is_waited_for(
    wait_timeout: int, told: str, tmp_path: Path
) -> None:
    """Uses the real lock script, with a command that holds its file as kbpg's commands do."""
    script = lock._LOCK_SCRIPT.replace("exec cat >/dev/null", "")
    argv = ["flock", "--shared", str(tmp_path / "kbpg.commands.lock"), "sh", "-c", "echo began; read line"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as command:
        assert command.stdin is not None
        assert command.stdout is not None
        assert command.stdout.readline() == b"began\n"
        if wait_timeout:
            Timer(0.3, command.stdin.close).start()
        words = [str(tmp_path), "root@h", "now", "apply-all", str(wait_timeout)]
        output = LocalHost().run(["sh", "-c", script, "kbpg-lock", *words])
    assert output.stdout.startswith(f"{lock._MARKER}{told}")


FORMER = "who root@former\nsince then\ndoing step 03\npid 111\n"


@pytest.mark.external
def test_process_waiting_for_a_previous_command_is_reported_as_the_holder(tmp_path: Path) -> None:
    """A third process must be told the waiting one's PID. The earlier holder's PID may have been reused."""
    holder = tmp_path / "kbpg.holder"
    holder.write_text(FORMER)
    words = [str(tmp_path), "root@second", "now", "apply-all"]
    script = ["sh", "-c", lock._LOCK_SCRIPT, "kbpg-lock", *words]
    command = ["flock", "--shared", str(tmp_path / "kbpg.commands.lock"), "sh", "-c", "echo began; read line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as former:
        assert former.stdin is not None
        assert former.stdout is not None
        assert former.stdout.readline() == b"began\n"
        # Its wait for the command times out when its input is closed
        gated = 'flock() { [ "$1" != --timeout ] || read line; command flock "$@"; }\n' + lock._LOCK_SCRIPT
        waiting = ["sh", "-c", gated, "kbpg-lock", *words, "0.01"]
        with subprocess.Popen(waiting, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as second:
            until(lambda: f"pid {second.pid}\n" in holder.read_text(), "the second holder")
            third = LocalHost().run([*script, "0"]).stdout
            in_vain, _ = second.communicate()
        former.stdin.close()
    told = "who root@second\tsince now\tdoing apply-all\tpid"
    assert third == f"{lock._MARKER}held\t{told} {second.pid}\t\n"
    assert in_vain == f"{lock._MARKER}running\twho root@former\tsince then\tdoing step 03\tpid 111\t\n"
    assert holder.read_text() == FORMER


def test_holder_description_is_one_line() -> None:
    class Curious(FakeHost):
        words: tuple[str, ...] = ()

        def start_background(
            self, argv: Sequence[str], *, shown: str, marker: str, timeout: float
        ) -> FakeBackgroundProcess:
            self.words = tuple(argv)
            return FakeBackgroundProcess("ok")

    host = Curious("a")
    with HostLocks.acquire([host], who="root@h\nere", doing="apply\tall", directory="/run/x"):
        pass
    assert (host.words[4], host.words[5], host.words[7]) == ("/run/x", "root@h ere", "apply all")
