"""Commands over a real SSH connection: timeouts, lost connections, large transfers and concurrency."""

import fcntl
import hashlib
import http.client
import http.server
import json
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import paramiko
import pytest
from tests.contract.conftest import Sshd, start_sshd, stop
from tests.fakes.clock import Clock
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.common.errors import CommandFailed, CommandTimeout, ConnectionLost, HostError
from kbpg.common.secret import Secret
from kbpg.engine.journal import Journal, Redactor
from kbpg.engine.transport import connection
from kbpg.engine.transport import host as atomic
from kbpg.engine.transport.ssh import SshHost, connect


@dataclass(frozen=True)
class Ask:
    key: str
    script: str


@pytest.fixture
def host(sshd: Sshd) -> Iterator[SshHost]:
    with connect("db-1", "127.0.0.1", sshd.settings) as host:
        yield host


class Blocker:
    """A command that runs until the test releases it."""

    def __init__(self, directory: Path) -> None:
        self.started, self.finished = directory / "started", directory / "finished"
        self._lock = (directory / "lock").open("w")
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        script = directory / "block"
        script.write_text(
            f"#!/bin/sh\ncd {directory}; : >started; flock -w {HANG_TIMEOUT} lock true; : >finished\n"
        )
        script.chmod(0o755)
        self.command = str(script)

    def once_started(self, action: Callable[[], object]) -> None:
        def wait() -> None:
            until(self.started.exists, "the command to start")
            action()

        threading.Thread(target=wait, daemon=True).start()

    def release(self) -> None:
        self._lock.close()


@pytest.fixture
def blocker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Blocker]:
    found = Blocker(tmp_path_factory.mktemp("block"))
    yield found
    found.release()


def runs(marker: str) -> bool:
    """Return whether a local process has the word in its command line."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            if marker.encode() in path.read_bytes().split(b"\0"):
                return True
        except FileNotFoundError, ProcessLookupError:
            continue
    return False


# --- questions


@pytest.mark.parametrize(
    ("script", "status", "stdout"),
    [
        ("echo 'unbalanced", 2, ""),
        ("if true; then", 2, ""),
        ("}", 2, ""),
        (")", 2, ""),
        ("exit 3", 3, ""),
        ("cat <<'X'\n'a' \"b\" $HOME\nX\n", 0, "'a' \"b\" $HOME\n"),
        ("cat <<X\nnever ended", 0, "never ended"),
        ("cat", 0, ""),
        ("read line || echo nothing to read", 0, "nothing to read\n"),
        ("set -e; false; echo not reached", 1, ""),
        ("echo text # and a comment", 0, "text\n"),
        ("printf 'a\\n\\n\\n'", 0, "a\n\n\n"),
        ("printf '\\377\\n'", 0, "\ufffd\n"),
        ("kill -9 $(sh -c 'echo $PPID')", 137, ""),
        ("nonsense-command", 127, ""),
        ("", 0, ""),
    ],
)
def test_query_scripts_are_isolated_from_each_other(
    host: SshHost, script: str, status: int, stdout: str
) -> None:
    answers = host.read([Ask("before", "x=1; echo before"), Ask("it", script), Ask("after", "echo after$x")])

    assert (answers["before"].status, answers["before"].stdout) == (0, "before\n")
    assert (answers["it"].status, answers["it"].stdout) == (status, stdout)
    assert (answers["after"].status, answers["after"].stdout) == (0, "after\n")


def test_stderr_is_captured_per_query(host: SshHost) -> None:
    answers = host.read([Ask("a", "echo one >&2"), Ask("b", "echo two"), Ask("c", "printf three >&2")])
    assert [answers[key].stderr for key in "abc"] == ["one\n", "", "three"]


def test_many_queries_with_large_output(host: SshHost) -> None:
    asks = [Ask(f"q{number}", f"seq {number * 1000}; seq {number * 1000} >&2") for number in range(30)]
    answers = host.read(asks)
    for number in range(30):
        lines = "".join(f"{line}\n" for line in range(1, number * 1000 + 1))
        assert answers[f"q{number}"].stdout == answers[f"q{number}"].stderr == lines


def test_timeout_error_names_the_hanging_query(host: SshHost, blocker: Blocker, clock: Clock) -> None:
    marker = f"300.{os.getpid()}"
    # The script's parent is timeout(1), for which SIGALRM means that the time is up
    slow = f"sleep {marker} & {blocker.command}; grep -qzx 90 /proc/$PPID/cmdline && kill -ALRM $PPID && wait"
    blocker.once_started(lambda: (clock.sleep(90), blocker.release()))
    with pytest.raises(CommandTimeout) as caught:
        host.read([Ask("quick", "true"), Ask("slow", slow), Ask("x", "true")], timeout=90)
    assert str(caught.value) == "db-1: `slow` timed out after 90 s"
    until(lambda: not runs(marker), "the question's process to exit")


def test_background_process_of_a_query_does_not_delay_results(blocker: Blocker, host: SshHost) -> None:
    assert host.read([Ask("a", f"{blocker.command} & echo started")])["a"].stdout == "started\n"
    assert not blocker.finished.exists()


def test_killed_script_reports_the_current_query(host: SshHost) -> None:
    with pytest.raises(HostError, match="db-1: the fact-gathering script exited early at `b`"):
        host.read([Ask("a", "true"), Ask("b", "kill -9 $$"), Ask("c", "true")])


def test_queries_do_not_appear_in_the_process_list(host: SshHost) -> None:
    hidden = "a-key-that-nobody-may-see"
    seen = host.read([Ask("a", f": {hidden}; cat /proc/[0-9]*/cmdline | tr '\\0' ' '")])["a"].stdout
    assert "sh -s" in seen
    assert hidden not in seen


# --- commands


NASTY = ["", " ", "a b", "'", '"', "\\", "$HOME", "`id`", "*", "~", "!x", "ü€", "a\nb", "-n", ";", "#", "a=b"]


def test_arguments_are_passed_verbatim(host: SshHost) -> None:
    output = host.run(["printf", r"<%s>\n", *NASTY])
    assert output.stdout == "".join(f"<{word}>\n" for word in NASTY)


def test_large_input_and_output_at_the_same_time(host: SshHost) -> None:
    piece = os.urandom(1 << 20)
    output = host.run(["sh", "-c", "tee /dev/stderr | sha256sum; cat"], stdin=(piece for _ in range(24)))
    assert output.stdout.split()[0] == hashlib.sha256(piece * 24).hexdigest()
    assert len(output.stderr) > 8 << 20


def test_pending_output_does_not_block_input(host: SshHost) -> None:
    output = host.run(["cat"], stdin=b"0123456789abcdef" * (1 << 19))
    assert output.stdout == "0123456789abcdef" * (1 << 19)


def test_a_command_may_leave_its_input_unread(host: SshHost) -> None:
    def endless() -> Iterator[bytes]:
        while True:
            yield b"x" * 100_000

    assert host.run(["head", "-c", "3"], stdin=endless()).stdout == "xxx"
    assert host.run(["true"], stdin=b"x" * (8 << 20)).ok


def test_failing_input_source_raises_and_leaves_the_connection_usable(host: SshHost, tmp_path: Path) -> None:
    def source() -> Iterator[bytes]:
        yield b"half"
        raise OSError("the source broke")

    with pytest.raises(OSError, match="the source broke"):
        host.run(["sh", "-c", f"cat && touch {tmp_path}/ended"], stdin=source())
    assert host.run(["true"]).ok


def test_killed_command_has_the_shell_exit_status(host: SshHost) -> None:
    assert host.run(["sh", "-c", "kill -TERM $$"], check=False).status == 143


def test_timed_out_command_is_terminated_on_the_host(host: SshHost) -> None:
    marker = f"62.{os.getpid()}"
    with pytest.raises(CommandTimeout) as caught:
        host.run(["sleep", marker], timeout=0.3)
    assert str(caught.value) == f"db-1: `sleep {marker}` timed out after 0.3 s"
    assert not runs(marker)


def test_exit_status_124_before_the_deadline_is_not_a_timeout(host: SshHost) -> None:
    assert host.run(["sh", "-c", "exit 124"], check=False).status == 124


def test_command_failure_shows_stderr(host: SshHost) -> None:
    with pytest.raises(CommandFailed) as caught:
        host.run(["sh", "-c", "echo out; echo why >&2; exit 7"])
    assert caught.value.lines() == [
        "db-1: `sh -c 'echo out; echo why >&2; exit 7'` failed with exit code 7",
        "  why",
    ]


def test_daemon_started_by_a_command_does_not_block_it(blocker: Blocker, host: SshHost) -> None:
    assert host.run(["sh", "-c", f"{blocker.command} & echo started"]).stdout == "started\n"
    assert not blocker.finished.exists()


def test_more_concurrent_commands_than_sshd_allows_sessions(host: SshHost) -> None:
    with ThreadPoolExecutor(24) as pool:
        outputs = pool.map(lambda number: host.run(["sh", "-c", f"sleep 0.1; echo {number}"]), range(24))
        assert [output.stdout for output in outputs] == [f"{number}\n" for number in range(24)]


def test_channel_refusal_without_a_reason_is_retried(host: SshHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """paramiko stores one exception per connection, whichever thread it belongs to."""
    transport: Any = host._link.transport
    opened, refusals = transport.open_session, [paramiko.SSHException("Unable to open channel.")]

    def open_session(**how: Any) -> Any:
        if refusals:
            raise refusals.pop()
        return opened(**how)

    monkeypatch.setattr(transport, "open_session", open_session)
    assert host.run(["echo", "there"]).stdout == "there\n"


def test_stream_can_be_closed_early(host: SshHost) -> None:
    marker = f"63.{os.getpid()}"
    chunks = host.stream(["sh", "-c", f"yes & sleep {marker}"])
    assert next(chunks).startswith(b"y\n")
    chunks.close()  # type: ignore[attr-defined]
    assert host.run(["true"]).ok


# --- files


def test_truncated_upload_leaves_the_file_unchanged(host: SshHost, tmp_path: Path) -> None:
    target = tmp_path / "file"
    target.write_text("old")
    argv = atomic.atomic_write_command(str(target), size=10, owner="0:0", mode=0o600)
    output = host.run(argv, stdin=b"half", check=False)
    assert (output.status, output.stderr) == (1, "file content was truncated in transfer\n")
    assert target.read_text() == "old"
    assert {path.name for path in tmp_path.iterdir()} == {"home", "file"}


def test_invalid_owner_leaves_no_file(host: SshHost, tmp_path: Path) -> None:
    with pytest.raises(CommandFailed):
        host.write(str(tmp_path / "file"), b"secret", owner="no:body", mode=0o600)
    assert [path.name for path in tmp_path.iterdir()] == ["home"]


def test_file_content_and_input_are_not_journaled(sshd: Sshd, tmp_path: Path) -> None:
    with (
        Journal(tmp_path / "journal", "test", Redactor()) as journal,
        connect("db-1", "127.0.0.1", sshd.settings, journal=journal) as host,
    ):
        host.write(str(tmp_path / "file"), b"the content", owner="0:0", mode=0o600)
        host.run(["cat"], stdin=b"the input")
        with pytest.raises(CommandTimeout):
            host.run(["sleep", "9"], timeout=0.1)
        host.read([Ask("a", "true"), Ask("b", "true")])
    assert journal.path is not None
    text = journal.path.read_text()
    lines = [json.loads(line) for line in text.splitlines()]
    assert [(line["command"], line["status"]) for line in lines] == [
        (["write", str(tmp_path / "file"), "0:0", "0600"], 0),
        (["cat"], 0),
        (["sleep", "9"], "timeout"),
        (["read", "a", "b"], 0),
    ]
    assert (lines[1]["sent"], lines[1]["received"]) == (9, 9)
    assert "the content" not in text
    assert "the input" not in text


def test_secrets_are_masked_in_errors(sshd: Sshd, tmp_path: Path) -> None:
    with (
        Journal(tmp_path, "test", Redactor([Secret("pa'ss word")])) as journal,
        connect("db-1", "127.0.0.1", sshd.settings, journal=journal) as host,
    ):
        with pytest.raises(CommandFailed) as caught:
            host.run(["sh", "-c", 'echo "$1" >&2; exit 1', "sh", "pa'ss word"])
        with pytest.raises(CommandTimeout) as late:
            host.run(["sh", "-c", "sleep 9", "sh", "pa'ss word"], timeout=0.0)
    assert "ss word" not in "\n".join([*caught.value.lines(), *late.value.lines(), caught.value.output])


# --- streams


def test_http_over_a_tcp_stream(host: SshHost) -> None:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.path.encode() * 10_000
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        client = http.client.HTTPConnection("127.0.0.1", server.server_port)
        client.sock = host.open_tcp(server.server_port)
        client.request("GET", "/patroni", headers={"Connection": "close"})
        response = client.getresponse()
        client.close()
        assert response.read() == b"/patroni" * 10_000
        server.shutdown()
        thread.join(HANG_TIMEOUT)


def test_tcp_stream_times_out(host: SshHost, sshd: Sshd) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        host.open_tcp(silent.getsockname()[1], timeout=0.2) as stream,
        pytest.raises(TimeoutError),
    ):
        stream.recv(1)


def test_disabled_tcp_forwarding_is_reported(tmp_path: Path, sshd: Sshd) -> None:
    strict = start_sshd(tmp_path, "AllowTcpForwarding no")
    try:
        with (
            connect("db-1", "127.0.0.1", strict.settings, accept_new=True) as host,
            pytest.raises(HostError) as caught,
        ):
            host.open_tcp(strict.port)
        assert caught.value.lines() == [
            "db-1: sshd does not allow TCP forwarding",
            "hint: set `AllowTcpForwarding yes` in its sshd_config",
        ]
    finally:
        stop(strict.process)


# --- messages that arrive late ---


class Gate:
    """Replaces paramiko's `clear_to_send`. Threads named `late` block there with their message built but not sent."""

    def __init__(self, real: threading.Event) -> None:
        self._real = real
        self.reached, self.open = threading.Event(), threading.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def wait(self, seconds: float) -> bool:
        if threading.current_thread().name == "late":
            self.reached.set()
            assert self.open.wait(HANG_TIMEOUT)
        return self._real.wait(seconds)


@pytest.mark.parametrize("next_number", [True, False], ids=["number in use again", "number free"])
@pytest.mark.parametrize("late", ["the end of input", "input"])
def test_no_message_is_sent_on_a_closed_channel(host: SshHost, late: str, *, next_number: bool) -> None:
    transport: Any = host._link.transport
    gate = transport.clear_to_send = Gate(transport.clear_to_send)
    with socket.create_server(("127.0.0.1", 0)) as server:
        stream = host.open_tcp(server.getsockname()[1])
        peer, _ = server.accept()
        send = {
            "the end of input": lambda: stream.shutdown(socket.SHUT_WR),
            "input": lambda: stream.send(b"x"),
        }
        thread = threading.Thread(target=send[late], name="late")
        thread.start()
        assert gate.reached.wait(HANG_TIMEOUT)
        stream.close()
        peer.close()
        host.run(["true"])  # sshd has released the channel number

        def halves() -> Iterator[bytes]:
            yield b"one half, "
            gate.open.set()
            thread.join(HANG_TIMEOUT)
            yield b"the other"

        if next_number:
            assert host.run(["cat"], stdin=halves()).stdout == "one half, the other"
        gate.open.set()
        thread.join(HANG_TIMEOUT)
    assert host.run(["echo", "there"]).stdout == "there\n"


# --- lost connections


def test_killed_session_is_detected_immediately(blocker: Blocker, new_sshd: Sshd) -> None:
    with connect("db-1", "127.0.0.1", new_sshd.settings, accept_new=True) as host:
        session = new_sshd.session()
        blocker.once_started(lambda: os.kill(session, signal.SIGKILL))
        with pytest.raises(ConnectionLost) as caught:
            host.run([blocker.command])
        assert not blocker.finished.exists()
        assert str(caught.value) == f"db-1: the SSH connection was lost while running `{blocker.command}`"
        assert not host.alive
        for attempt in (
            lambda: host.run(["true"]),
            lambda: host.open_tcp(1),
            lambda: host.read([Ask("a", "true")]),
        ):
            with pytest.raises(ConnectionLost):
                attempt()


@pytest.mark.parametrize(
    ("doing", "shown"),
    [
        (lambda host, command: host.run([command]), "/.*/block"),
        (lambda host, command: host.read([Ask("a", "true"), Ask("b", command)]), "b"),
        (
            lambda host, command: host.start_background(
                [command], shown="the guard", marker="never", timeout=HANG_TIMEOUT
            ),
            "the guard",
        ),
    ],
    ids=["run", "read", "hold"],
)
def test_connection_loss_names_the_running_command(
    blocker: Blocker, new_sshd: Sshd, doing: Callable[[SshHost, str], object], shown: str
) -> None:
    with connect("db-1", "127.0.0.1", new_sshd.settings, accept_new=True) as host:
        session = new_sshd.session()

        def kill() -> None:
            host.run(["true"])  # a round trip, so that earlier output has arrived
            os.kill(session, signal.SIGKILL)

        blocker.once_started(kill)
        with pytest.raises(ConnectionLost, match=f"the SSH connection was lost while running `{shown}`"):
            doing(host, blocker.command)


def test_stream_eof_from_a_lost_connection_is_reported_as_connection_loss(
    new_sshd: Sshd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At EOF the reader checks at once whether the connection is lost, possibly before paramiko's thread has
    noticed.
    """
    asked = threading.Event()
    unlink: Any = paramiko.Channel._unlink  # type: ignore[attr-defined]  # private

    def slow(channel: paramiko.Channel) -> None:
        unlink(channel)
        asked.wait(HANG_TIMEOUT)

    monkeypatch.setattr(paramiko.Channel, "_unlink", slow)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        connect("db-1", "127.0.0.1", new_sshd.settings, accept_new=True) as host,
    ):
        session = new_sshd.session()
        stream = host.open_tcp(server.getsockname()[1])
        os.kill(session, signal.SIGKILL)
        assert stream.recv(1) == b""
        lost = host.connection_error()
        asked.set()
    assert isinstance(lost, ConnectionLost)
    assert lost.reason == "the SSH connection was lost"


def test_a_reset_while_a_session_is_opened_is_a_connection_loss(new_sshd):
    """The kernel resets a connection that is closed with unread data."""
    with connect("db-1", "127.0.0.1", new_sshd.settings, accept_new=True) as host:
        session = new_sshd.session()
        packetizer = host._link.transport.packetizer
        write_all = packetizer.write_all

        def write_to_a_dying_server(data):
            packetizer.write_all = write_all
            os.kill(session, signal.SIGSTOP)
            write_all(data)
            os.kill(session, signal.SIGKILL)

        packetizer.write_all = write_to_a_dying_server
        with pytest.raises(ConnectionLost):
            host.run(["true"])


def test_connection_loss_during_send_does_not_raise(new_sshd: Sshd) -> None:
    with connect("db-1", "127.0.0.1", new_sshd.settings, accept_new=True) as host:
        transport: Any = host._link.transport
        with socket.create_server(("127.0.0.1", 0)) as server:
            stream = host.open_tcp(server.getsockname()[1])

            died = threading.Event()

            def dies(data: bytes) -> None:
                died.set()
                raise EOFError

            transport.packetizer.write_all = dies
            stream.send(b"x")
            stream.shutdown(socket.SHUT_WR)
            assert died.wait(HANG_TIMEOUT)
            stream.close()


def test_keepalive_detects_an_unresponsive_host(
    new_sshd: Sshd, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ping, stopped = connection.SshTransport._send_keepalive_or_disconnect, threading.Event()

    def ping_every_second(transport: connection.SshTransport) -> None:
        if stopped.is_set():
            ping(transport)
            clock.sleep(1)

    monkeypatch.setattr(connection.SshTransport, "_send_keepalive_or_disconnect", ping_every_second)
    monkeypatch.setattr(connection, "KEEPALIVE_INTERVAL", 0.1)
    monkeypatch.setattr(connection, "DEAD_PEER_TIMEOUT", 3)
    with connect("db-1", "127.0.0.1", new_sshd.settings, accept_new=True) as host:
        session = new_sshd.session()
        host.run(["true"])
        os.kill(session, signal.SIGSTOP)
        since = clock.now
        stopped.set()
        try:
            with pytest.raises(
                ConnectionLost, match=r"was lost while running `true` \(no response for 3 s\)"
            ):
                host.run(["true"])
            assert clock.now - since == pytest.approx(3)
        finally:
            os.kill(session, signal.SIGKILL)


def test_command_without_output_does_not_trigger_the_keepalive_timeout(
    sshd: Sshd, blocker: Blocker, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    ping, silence = connection.SshTransport._send_keepalive_or_disconnect, 3 * connection.DEAD_PEER_TIMEOUT

    def ping_after_long_silence(transport: connection.SshTransport) -> None:
        if clock.now >= silence:
            blocker.release()
        elif blocker.started.exists() and transport.packetizer.waiting_since is None:
            clock.sleep(connection.DEAD_PEER_TIMEOUT)
        ping(transport)

    monkeypatch.setattr(connection.SshTransport, "_send_keepalive_or_disconnect", ping_after_long_silence)
    monkeypatch.setattr(connection, "KEEPALIVE_INTERVAL", 0.1)
    with connect("db-1", "127.0.0.1", sshd.settings) as host:
        assert host.run([blocker.command], timeout=2 * silence).ok
    assert clock.now == silence


def test_closing_the_connection_aborts_running_commands(blocker: Blocker, sshd: Sshd) -> None:
    host = connect("db-1", "127.0.0.1", sshd.settings)
    blocker.once_started(host.close)
    with pytest.raises(ConnectionLost):
        host.run([blocker.command])


def test_no_threads_or_descriptors_leak(sshd: Sshd) -> None:
    def descriptors() -> int:
        return len(list(Path("/proc/self/fd").iterdir()))

    threads, before = set(threading.enumerate()), descriptors()
    with connect("db-1", "127.0.0.1", sshd.settings) as host:
        host.run(["cat"], stdin=(b"x" for _ in range(10)))
        with (
            host.forward_port(sshd.port) as port,
            socket.create_connection(("127.0.0.1", port), timeout=HANG_TIMEOUT) as stream,
        ):
            assert stream.recv(4) == b"SSH-"
        host.open_tcp(sshd.port).close()
    until(lambda: set(threading.enumerate()) <= threads, "the threads to exit")
    assert descriptors() == before


def test_releasing_a_background_command_returns_its_remaining_output(host: SshHost) -> None:
    script = "echo mark:first; dd bs=1 count=1 2>/dev/null; cat; echo; echo last; echo aside >&2"
    held = host.start_background(["sh", "-c", script], shown="hold", marker="mark:", timeout=HANG_TIMEOUT)
    assert held.answer == "first"
    assert held.send(b"x")
    assert held.release(HANG_TIMEOUT) == "x\nlast\n"
    assert not held.alive


def test_each_reply_of_a_background_command_counts_once(host: SshHost) -> None:
    script = "echo mark:; read -r _; echo reply; read -r _; echo last"
    held = host.start_background(["sh", "-c", script], shown="hold", marker="mark:", timeout=HANG_TIMEOUT)
    held.send(b"\n")
    assert held.await_output("reply", HANG_TIMEOUT)
    held.send(b"\n")
    assert not held.await_output("reply", HANG_TIMEOUT)
    assert held.release(HANG_TIMEOUT).split() == ["last"]


def test_a_background_command_that_does_not_reply_loses_its_input(host: SshHost) -> None:
    held = host.start_background(
        ["sh", "-c", "echo mark:; cat"], shown="hold", marker="mark:", timeout=HANG_TIMEOUT
    )
    assert not held.await_output("reply", 0.1)
    assert not held.alive


def test_releasing_a_background_command_waits_until_the_timeout(
    host: SshHost, blocker: Blocker, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    held: Any = host.start_background(
        ["sh", "-c", f"echo mark:; exec {blocker.command}"],
        shown="hold",
        marker="mark:",
        timeout=HANG_TIMEOUT,
    )
    monkeypatch.setattr(held._session._wake, "wait", clock.sleep)
    assert held.release(0.3) == ""
    assert clock.now == 0.3
    assert not blocker.finished.exists()
