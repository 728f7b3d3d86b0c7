"""The lock on a real host: how its holder is reported, and its release however the holder exits."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.contract.conftest import Sshd
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.common.errors import HostError, LockHeld, LockLost
from kbpg.engine.lock import HostLocks, LockTaken
from kbpg.engine.transport.host import journaled_change
from kbpg.engine.transport.ssh import SshHost, connect

HOLDER = """
import json, sys
from pathlib import Path
from types import SimpleNamespace
from kbpg.engine.lock import HostLocks
from kbpg.engine.transport.ssh import connect

settings = json.loads(sys.argv[1])
settings |= {"key": Path(settings["key"]), "known_hosts": Path(settings["known_hosts"])}
host = connect("db-1", "127.0.0.1", SimpleNamespace(**settings))
with HostLocks.acquire([host], who="root@first", doing="apply-all", directory=sys.argv[2]):
    print("held", flush=True)
    if sys.argv[3:]:
        host.run(sys.argv[3:])
    sys.stdin.read()
"""
"""A separate controller process: it takes the lock, runs an optional command, and waits."""


@pytest.fixture
def hosts(sshd: Sshd) -> Iterator[tuple[SshHost, SshHost]]:
    with (
        connect("db-1", "127.0.0.1", sshd.settings) as first,
        connect("db-1", "127.0.0.1", sshd.settings) as second,
    ):
        yield first, second


def controller(sshd: Sshd, directory: Path, *command: str) -> subprocess.Popen[str]:
    """Start another kbpg, and return once it holds the lock."""
    settings = {
        "host": "127.0.0.1",
        "port": sshd.port,
        "user": "root",
        "key": str(sshd.settings.key),
        "jump": None,
        "known_hosts": str(sshd.settings.known_hosts),
        "connect_timeout": HANG_TIMEOUT,
        "sudo": True,
        "fingerprints": [],
        "jump_fingerprints": [],
    }
    process = subprocess.Popen(
        [sys.executable, "-c", HOLDER, json.dumps(settings), str(directory), *command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "held\n"
    return process


def end(process: subprocess.Popen[str]) -> None:
    with process:
        process.kill()


def refusal(host: SshHost, directory: Path) -> LockHeld | None:
    """Return why the lock cannot be acquired, or None if it can."""
    try:
        with HostLocks.acquire([host], who="root@second", doing="plan", directory=str(directory), timeout=0):
            return None
    except LockHeld as error:
        return error


def test_lock_error_reports_holder_command_and_start_time(
    hosts: tuple[SshHost, SshHost], tmp_path: Path
) -> None:
    with HostLocks.acquire([hosts[0]], who="root@install-01", doing="apply-all", directory=str(tmp_path)):
        error = refusal(hosts[1], tmp_path)
    holder = dict(line.split(" ", 1) for line in (tmp_path / "kbpg.holder").read_text().splitlines())
    assert error is not None
    assert error.lines() == [
        f"db-1: locked by root@install-01 (apply-all) since {holder['since']}",
        f"hint: wait for it to finish; if that kbpg process no longer exists: ssh db-1 kill {holder['pid']}",
    ]


def test_lock_files_are_accessible_only_to_their_owner(
    hosts: tuple[SshHost, SshHost], tmp_path: Path
) -> None:
    with HostLocks.acquire([hosts[0]], who="a", doing="b", directory=str(tmp_path)):
        modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.glob("kbpg.*")}
    assert modes == {
        "kbpg.lock": 0o600,
        "kbpg.commands.lock": 0o600,
        "kbpg.yielding.lock": 0o600,
        "kbpg.holder": 0o644,
    }


def test_missing_lock_directory_is_an_error(hosts: tuple[SshHost, SshHost], tmp_path: Path) -> None:
    with pytest.raises(HostError, match="db-1: `take the lock` failed") as caught:
        refusal(hosts[0], tmp_path / "none")
    assert "kbpg.lock" in caught.value.detail[0]


def test_one_locked_host_releases_the_other_locks(
    hosts: tuple[SshHost, SshHost], new_sshd: Sshd, tmp_path: Path
) -> None:
    first, second = hosts
    with connect("db-2", "127.0.0.1", new_sshd.settings, accept_new=True) as other:
        # Every host is this machine, so the second connection finds the lock taken by the first.
        with (
            pytest.raises(LockHeld),
            HostLocks.acquire([first, other], who="a", doing="b", directory=str(tmp_path)),
        ):
            pytest.fail("one lock was had twice")
        assert (first.guard, other.guard) == (None, None)
        assert refusal(second, tmp_path) is None


def test_lock_is_released_when_the_controller_exits(
    sshd: Sshd, hosts: tuple[SshHost, SshHost], tmp_path: Path
) -> None:
    process = controller(sshd, tmp_path)
    assert refusal(hosts[0], tmp_path)
    with process:
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait(HANG_TIMEOUT) == 0
    assert refusal(hosts[0], tmp_path) is None


def test_lock_is_released_when_the_controller_is_killed(
    sshd: Sshd, hosts: tuple[SshHost, SshHost], tmp_path: Path
) -> None:
    process = controller(sshd, tmp_path)
    assert refusal(hosts[0], tmp_path)
    end(process)
    until(lambda: refusal(hosts[0], tmp_path) is None, "the lock to be released")


def test_lock_is_held_until_the_last_command_of_a_killed_controller_exits(
    sshd: Sshd, hosts: tuple[SshHost, SshHost], tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    process = controller(sshd, tmp_path, "sh", "-c", f"cat {gate}; touch {tmp_path}/done")

    def reason() -> str:
        error = refusal(hosts[0], tmp_path)
        assert error is not None
        return error.message

    with gate.open("w"):  # the command runs for as long as this is open
        end(process)
        until(lambda: "locked by" not in reason(), "the controller's session to end")
        assert (
            reason() == "db-1: a command started by root@first (apply-all) is still running, "
            "although that kbpg process has exited"
        )
    until(lambda: refusal(hosts[0], tmp_path) is None, "the lock to be released")
    assert (tmp_path / "done").exists()


def test_daemon_started_by_a_command_does_not_hold_the_lock(
    hosts: tuple[SshHost, SshHost], tmp_path: Path
) -> None:
    with HostLocks.acquire([hosts[0]], who="a", doing="b", directory=str(tmp_path)):
        hosts[0].run(["sh", "-c", "sleep 10 >/dev/null 2>&1 &"])
    assert refusal(hosts[1], tmp_path) is None


def test_every_command_holds_the_commands_lock(hosts: tuple[SshHost, SshHost], tmp_path: Path) -> None:
    free = ["flock", "--nonblock", "--exclusive", str(tmp_path / "kbpg.commands.lock"), "true"]
    with HostLocks.acquire([hosts[0]], who="a", doing="b", directory=str(tmp_path)):
        assert hosts[0].run(free, check=False).status == 1
        told = b"".join(hosts[0].stream(["sh", "-c", '"$@" || echo locked', "sh", *free]))
        assert told == b"locked\n"
        assert hosts[1].run(free, check=False).ok
    assert hosts[0].run(free, check=False).ok


def test_a_lost_lock_stops_the_next_command(hosts: tuple[SshHost, SshHost], tmp_path: Path) -> None:
    with HostLocks.acquire([hosts[0]], who="a", doing="b", directory=str(tmp_path)):
        holder = dict(line.split(" ", 1) for line in (tmp_path / "kbpg.holder").read_text().splitlines())
        os.kill(int(holder["pid"]), signal.SIGTERM)
        until(hosts[0].has_lost_lock, "the loss of the lock")
        with pytest.raises(LockLost, match="db-1: kbpg lost its lock on this host, so `true` was not run"):
            hosts[0].run(["true"])
        with (
            pytest.raises(LockLost, match="so `POST /switchover` was not run"),
            journaled_change(hosts[0], ("POST", "/switchover")),
        ):
            pytest.fail("it was sent")
    assert not hosts[0].has_lost_lock()


def lock(host, directory, doing, **more):
    return HostLocks.acquire([host], who="root", doing=doing, directory=str(directory), timeout=0, **more)


def await_yielding(directory, answer):
    until(lambda: (directory / "kbpg.holder").read_text().endswith(f"yields {answer}\n"))


def test_only_an_urgent_command_takes_a_yielded_lock_and_ignores_its_commands(hosts, tmp_path):
    first, second = hosts
    warnings = []
    with lock(first, tmp_path, "reboot") as locks, ExitStack() as waiting:
        waiting.enter_context(locks.yielding())
        apt = first.start_background(
            ["sh", "-c", "echo started; cat"], shown="apt", marker="start", timeout=HANG_TIMEOUT, guarded=True
        )
        await_yielding(tmp_path, "yes")
        assert "locked by root (reboot)" in refusal(second, tmp_path).message
        for doing in ("failover", "reinit"):
            with lock(second, tmp_path, doing, urgent=True, warn=warnings.append):
                second.run(["true"])
        assert [text.partition(";")[0] for text in warnings] == ["took the lock from root (reboot)"]
        assert "still running" in refusal(second, tmp_path).message
        apt.release()
        until(first.has_lost_lock)
        with pytest.raises(LockTaken):
            waiting.close()
        with pytest.raises(LockLost):
            first.run(["true"])


def test_a_lock_cannot_be_taken_before_or_after_it_is_yielded(hosts, tmp_path):
    first, second = hosts
    with lock(first, tmp_path, "reboot") as locks:
        for _ in range(2):
            with pytest.raises(LockHeld), lock(second, tmp_path, "failover", urgent=True):
                pass
            with locks.yielding():
                await_yielding(tmp_path, "yes")
            await_yielding(tmp_path, "no")
