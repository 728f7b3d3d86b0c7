"""The controller as a host: real commands on this machine."""

import os
import select
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.common.errors import CommandFailed, CommandTimeout, HostError
from kbpg.engine.transport.controller import LocalHost

pytestmark = pytest.mark.external


@dataclass(frozen=True)
class Asked:
    """A query."""

    key: str
    script: str


class Recorded:
    """A journal in memory that knows one secret."""

    def __init__(self) -> None:
        self.lines: list[tuple[tuple[str, ...], int | str]] = []

    def record(
        self,
        host: str,
        command: Sequence[str],
        *,
        status: int | str,
        seconds: float,
        sent: int = 0,
        received: int = 0,
    ) -> None:
        self.lines.append((tuple(command), status))

    def mask(self, text: str) -> str:
        return text.replace("secret", "***")


def test_queries_run_in_one_execution() -> None:
    journal = Recorded()
    answers = LocalHost(journal).read(
        [Asked("a", "echo one; echo two >&2; exit 3"), Asked("b", 'printf %s "$0\'x"'), Asked("c", "exit")]
    )
    assert (answers["a"].status, answers["a"].stdout, answers["a"].stderr) == (3, "one\n", "two\n")
    assert answers["b"].stdout.endswith("'x")
    assert answers["c"].ok
    assert journal.lines == [(("read", "a", "b", "c"), 0)]


def test_read_without_queries_executes_nothing() -> None:
    journal = Recorded()
    assert LocalHost(journal).read([]) == {}
    assert journal.lines == []


def test_run_returns_status_stdout_and_stderr() -> None:
    journal = Recorded()
    output = LocalHost(journal).run(["sh", "-c", "cat; echo e >&2; exit 4"], stdin=b"in", check=False)
    assert (output.status, output.stdout, output.stderr) == (4, "in", "e\n")
    assert journal.lines[0][1] == 4


def test_command_failure_masks_secrets() -> None:
    with pytest.raises(CommandFailed) as caught:
        LocalHost(Recorded()).run(["sh", "-c", "echo the secret >&2; exit 1"])
    assert caught.value.status == 1
    assert "secret" not in "\n".join(caught.value.lines())


def test_killed_command_has_the_shell_exit_status() -> None:
    assert LocalHost().run(["sh", "-c", "kill -9 $$"], check=False).status == 137


def test_missing_command_is_an_error() -> None:
    with pytest.raises(HostError, match="could not run no-such-command: no such file"):
        LocalHost().run(["no-such-command"])


@pytest.fixture
def deadline_after_output(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start a command's timeout only once it has printed something: starting a shell can take any time."""
    start = LocalHost._start_process

    def started(host: LocalHost, argv: Sequence[str]) -> subprocess.Popen[bytes]:
        process = start(host, argv)
        assert select.select([process.stdout], [], [], HANG_TIMEOUT)[0]
        return process

    monkeypatch.setattr(LocalHost, "_start_process", started)


def has_exited(pid: int) -> bool:
    try:
        return "\nState:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True


@pytest.mark.usefixtures("deadline_after_output")
def test_timeout_kills_the_whole_process_group(tmp_path: Path) -> None:
    journal = Recorded()
    with pytest.raises(CommandTimeout, match=r"timed out after 0\.3 s"):
        LocalHost(journal).run(
            ["sh", "-c", f"cd {tmp_path}; sleep 300 & echo $! > pid; echo; wait; touch finished"], timeout=0.3
        )
    assert not (tmp_path / "finished").exists()
    assert journal.lines[0][1] == "timeout"
    pid = int((tmp_path / "pid").read_text())
    until(lambda: has_exited(pid), "the command's child to exit")


def test_input_is_accepted_in_chunks() -> None:
    def chunks() -> Iterator[bytes]:
        for _ in range(64):
            yield b"x" * 65536

    assert LocalHost().run(["wc", "-c"], stdin=chunks()).stdout.strip() == str(64 * 65536)


def test_unread_input_is_not_an_error() -> None:
    assert LocalHost().run(["true"], stdin=iter([b"x" * (1 << 20)] * 4)).ok


def test_failing_input_source_raises() -> None:
    def chunks() -> Iterator[bytes]:
        yield b"x"
        raise ValueError("the source broke")

    with pytest.raises(ValueError, match="the source broke"):
        LocalHost().run(["cat"], stdin=chunks())


def test_stream_yields_output_and_raises_on_failure_or_timeout() -> None:
    host = LocalHost(Recorded())
    assert b"".join(host.stream(["printf", "abc"])) == b"abc"
    with pytest.raises(CommandFailed, match="exit code 2"):
        list(host.stream(["sh", "-c", "echo out; echo err >&2; exit 2"]))
    with pytest.raises(CommandTimeout):
        list(host.stream(["sleep", "60"], timeout=0.2))


@pytest.mark.usefixtures("deadline_after_output")
def test_stream_times_out_while_its_reader_is_busy() -> None:
    journal = Recorded()
    stream = LocalHost(journal).stream(["sh", "-c", "echo $$; sleep 300"], timeout=0.5)
    pid = int(next(stream))
    until(lambda: has_exited(pid), "the command to exit")
    with pytest.raises(CommandTimeout, match=r"timed out after 0\.5 s"):
        next(stream)
    assert journal.lines[0][1] == 137


@pytest.mark.usefixtures("deadline_after_output")
def test_stream_times_out_if_a_child_keeps_stdout_open(tmp_path: Path) -> None:
    with pytest.raises(CommandTimeout):
        list(LocalHost().stream(["sh", "-c", f"(sleep 300; touch {tmp_path}/finished) & echo"], timeout=0.3))
    assert not (tmp_path / "finished").exists()


def test_closing_a_stream_kills_its_command() -> None:
    journal = Recorded()
    stream = LocalHost(journal).stream(["yes"])
    assert next(stream).startswith(b"y\n")
    stream.close()  # type: ignore[attr-defined]
    assert journal.lines == [(("yes",), 137)]


def test_write_is_atomic_and_sets_the_mode(tmp_path: Path) -> None:
    path = tmp_path / "file"
    journal = Recorded()
    LocalHost(journal).write(str(path), b"content", owner=f"{os.getuid()}:{os.getgid()}", mode=0o640)
    assert path.read_bytes() == b"content"
    assert stat.S_IMODE(path.stat().st_mode) == 0o640
    assert [entry.name for entry in tmp_path.iterdir()] == ["file"]
    assert journal.lines[0][0][:2] == ("write", str(path))
    with pytest.raises(CommandFailed):
        LocalHost().write(str(tmp_path / "none" / "file"), b"", owner="0:0", mode=0o600)


def test_open_tcp_accepts_only_loopback_addresses() -> None:
    host = LocalHost()
    with socket.create_server(("127.0.0.1", 0)) as server:
        accepted = threading.Thread(target=lambda: server.accept()[0].close())
        accepted.start()
        host.open_tcp(server.getsockname()[1]).close()
        accepted.join(HANG_TIMEOUT)
    with pytest.raises(HostError, match="only loopback addresses are supported here"):
        host.open_tcp(80, address="192.0.2.1")


@pytest.mark.external
def test_an_abandoned_stream_does_not_keep_kbpg_from_exiting():
    """As when the only host that receives an image is lost."""
    program = """
from kbpg.engine.transport.controller import LocalHost
chunks = LocalHost().stream(["yes"], timeout=600)
next(chunks)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=30)
