"""Run one command on one SSH channel: send its input, read both outputs, and wait for its exit until a deadline.

If sudo needs a password, the password is sent on its own, and the command's input only after the command has started:
sudo-rs 0.2.5 and 0.2.6 discard any input that arrives together with the password.
"""

import contextlib
import math
import os
import re
import secrets
import select
import shlex
import signal
import sys
import termios
import threading
import time
import tty
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import paramiko

from kbpg.common.errors import CommandTimeout, ConnectionLost, HostError
from kbpg.common.parallel import Task, join_tasks, run_in_background, signal_handler
from kbpg.common.secret import Secret
from kbpg.common.wait import Poll
from kbpg.engine.transport.connection import DEAD_PEER_TIMEOUT, SshTransport, close_all
from kbpg.engine.transport.host import RELEASE_TIMEOUT
from kbpg.engine.transport.settings import HeldLock, Recorder
from kbpg.engine.transport.tunnel import ChannelSocket

# --- Command lines and output markers ---
# The login shell may be bash, tcsh, fish or another, and its startup files, PAM and sudo may print anything. The line
# is therefore a single `sh -c` without characters that shells interpret differently: those are encoded in octal.
# Root's `sh` prints a random marker on both streams before and after the command, and other output is ignored.


KILL_AFTER = 5
"""Seconds between SIGTERM and SIGKILL when a command times out."""

TIMEOUT_EXIT_CODES = (124, 137)
"""Exit statuses of timeout(1) after it terminated the command with SIGTERM or SIGKILL."""

_MAX_WORD_LENGTH = 900
"""Maximum characters per word of the command line. csh accepts 1024."""

_UNSAFE_CHARACTER = re.compile(r"[^A-Za-z0-9 ,./:=_+@-]")
"""Characters that are encoded in octal."""
_PORTABLE_WORD = re.compile(rf"[ \"-&(-\[\]-~]{{0,{_MAX_WORD_LENGTH}}}")
"""A word that all shells parse the same way in single quotes: printable, without ', \\ and !."""

_DECODE_OCTAL_COMMAND = """sh -c 'IFS=; eval "unset IFS; $(printf %b "$*")"' sh"""

# These fragments are also placed in single quotes
_PRINT_START_MARKER = (
    "LC_ALL=C.UTF-8; export LC_ALL; "
    'kbpg_mark() { printf "\\001%s" "$m"; printf "\\001%s" "$m" >&2; }; kbpg_mark; '
)
# Input that sudo left unread, such as the password, must not reach the command. On input that is not seekable, the
# shell's `read` consumes one character at a time, so it takes nothing beyond the marker line (POSIX).
_SKIP_TO_INPUT_MARKER = 'l=; until [ "$l" = "$m" ]; do IFS= read -r l || exit 126; done; '
# The shell's own message about a command that was killed by a signal is not part of the command's output
_RUN_COMMAND = 'exec 3>&2 2>/dev/null; (exec "$@" 2>&3 3>&-); s=$?; exec 2>&3; kbpg_mark; exit $s'


@dataclass(frozen=True)
class Sudo:
    """The command prefix for running as root, and the password to send on standard input, if any."""

    words: tuple[str, ...] = ()
    password: Secret | None = None


def encode_for_any_shell(command: str) -> str:
    """Return a command line that runs the sh command `command` under any login shell."""
    spelled = _UNSAFE_CHARACTER.sub(
        lambda found: "".join(f"\\0{byte:03o}" for byte in found[0].encode()), command
    )
    words = re.findall(rf"(?:\\0[0-7]{{3}}|[^\\]){{1,{_MAX_WORD_LENGTH // 5}}}", spelled)
    return " ".join([_DECODE_OCTAL_COMMAND, *(f"'{word}'" for word in words)])


def command_line_with_markers(argv: Sequence[str], sudo: Sudo, mark: str) -> str:
    """Return a command line that runs `argv` as root and prints `mark` before and after its output.

    If sudo needs a password, the command's input starts after a line equal to `mark`, which must be sent once the
    first marker has arrived. The locale is C.UTF-8, so messages are in English.
    """
    body = _PRINT_START_MARKER + (_SKIP_TO_INPUT_MARKER if sudo.password else "") + _RUN_COMMAND
    if sudo.words:
        words = (*sudo.words, "sh", "-c", f"m=$0; {body}", mark, *argv)
        return encode_for_any_shell(f"LC_ALL=C.UTF-8 exec {shlex.join(words)}")
    if all(_PORTABLE_WORD.fullmatch(word) for word in argv):
        # The common case, which needs fewer processes than the line below
        return " ".join(["sh -c", *(f"'{word}'" for word in (f"m=$0; {body}", mark, *argv))])
    return encode_for_any_shell(f"m={mark}; set -- {shlex.join(argv)}; {body}")


def wrap_with_timeout(argv: Sequence[str], timeout: float, guard: HeldLock | None) -> tuple[str, ...]:
    """Return a command that runs `argv` for at most `timeout` seconds, even if the controller dies.

    The `guard`'s file is locked while it runs.
    """
    # 0 would disable the timeout
    limit = ("timeout", f"--kill-after={KILL_AFTER}", f"{max(timeout, 0.001):g}")
    return wrap_with_shared_lock((*limit, *argv), guard)


def wrap_with_shared_lock(argv: Sequence[str], guard: HeldLock | None) -> tuple[str, ...]:
    """Return a command that runs `argv` while holding a shared lock on the `guard`'s file."""
    # --close: only flock itself holds the lock. Otherwise a daemon that the command starts would inherit the lock and
    # never release it.
    return (*(("flock", "--shared", "--close", guard.path) if guard else ()), *argv)


class MarkedOutput:
    _MAX_PRESTART_BYTES = 1 << 16
    """Bytes to keep from before the first marker. They explain the failure if no marker arrives."""

    def __init__(self, mark: str) -> None:
        self._mark = b"\x01" + mark.encode()
        self._held = b""
        self.begun = False
        self.ended = False

    def extract_output(self, data: bytes) -> bytes:
        """Return the part of `data` that is command output. A possible partial marker is held back."""
        data = self._held + data
        self._held = b""
        if not self.begun:
            before, found, data = data.partition(self._mark)
            if not found:
                self._held = before[-self._MAX_PRESTART_BYTES :]
                return b""
            self.begun = True
        if self.ended:
            return b""
        inside, found, _ = data.partition(self._mark)
        if found:
            self.ended = True
            return inside
        at = inside.rfind(b"\x01", max(0, len(inside) - len(self._mark) + 1))
        if at >= 0 and self._mark.startswith(inside[at:]):
            inside, self._held = inside[:at], inside[at:]
        return inside

    def flush_remaining(self) -> bytes:
        """Return what was held back when the stream has ended: everything, if the command never started."""
        held = self._held
        self._held = b""
        return held

    @property
    def output_before_start(self) -> bytes:
        """Return what other programs have printed so far, as long as the command has not started."""
        return b"" if self.begun else self._held


# --- Command sessions ---


STDOUT, STDERR = 1, 2

_PACKET_SIZE = 32704
"""Bytes per packet: OpenSSH's limit of 32 KiB, minus the 64 bytes that paramiko reserves."""

_TRAILING_OUTPUT_TIMEOUT = 1.0
"""Seconds to wait for more output if the command has exited but a child process keeps its output open."""

_SESSION_RETRY_TIMEOUT = 3.0
"""Seconds to keep retrying if sshd refuses a session."""


WRONG_PASSWORD = re.compile("try again|incorrect (password|authentication)", re.IGNORECASE)
"""Matches sudo's message for a wrong password."""


class DeadlinePassed(Exception):
    """The command was still running at its deadline; its channel is closed."""


class SessionLost(Exception):
    """The channel or the connection closed before the command reported its exit status."""


class _WakeEvent:
    """An event with several sources. Only the waiter clears it, so no wake-up is lost."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self.set = self._event.set
        self.wait = self._event.wait
        self.reset = self._event.clear

    def clear(self) -> None:
        """Do nothing: one source is empty, but another may still have data."""


class _StatusEvent(threading.Event):
    """paramiko's exit status event, extended to wake the reader."""

    def __init__(self, wake: _WakeEvent) -> None:
        super().__init__()
        self._wake = wake

    def set(self) -> None:
        super().set()
        self._wake.set()


class CommandSession(AbstractContextManager["CommandSession"]):
    """A running command. `sent` and `received` count bytes; `deadline` is monotonic, and may be infinite."""

    def __init__(self, transport: SshTransport, argv: Sequence[str], *, timeout: float, sudo: Sudo) -> None:
        """Start `argv` as root. Raises `paramiko.SSHException` when no channel can be opened."""
        self.sent = 0
        self.received = 0
        self._transport = transport
        self.deadline = time.monotonic() + timeout
        self._wake = _WakeEvent()
        self._feeder: Task[None] | None = None
        self._broken_input: BaseException | None = None
        channel = self._open_channel(timeout)
        channel.in_buffer.set_event(self._wake)
        channel.in_stderr_buffer.set_event(self._wake)
        channel.status_event = _StatusEvent(self._wake)
        self._channel = channel
        self._mark = secrets.token_hex(8)
        self._marked = {STDOUT: MarkedOutput(self._mark), STDERR: MarkedOutput(self._mark)}
        self._waiting: list[bytes | Iterable[bytes]] | None = None
        """Input to send once the command has started, or None if input can be sent immediately."""
        self._send_exec_request(command_line_with_markers(argv, sudo, self._mark))
        if sudo.password:
            self._send_uncounted_line(f"{sudo.password.reveal()}\n")
            self._waiting = []

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _open_channel(self, timeout: float) -> Any:
        for _ in Poll(_SESSION_RETRY_TIMEOUT, 0.02):
            try:
                return self._transport.open_session(timeout=timeout)
            except paramiko.SSHException as exc:
                # paramiko stores one exception per connection; this message appears if another thread consumed it
                refused = isinstance(exc, paramiko.ChannelException) or str(exc) == "Unable to open channel."
                # A session closed on this side counts against sshd's MaxSessions until its process is reaped.
                if not refused or not self._transport.is_active():
                    raise
                refusal = exc
        raise refusal

    def _send_exec_request(self, line: str) -> None:
        # Like Channel.exec_command, but without waiting for the reply, which saves a round trip.
        # A refusal closes the channel, and is detected that way.
        request = paramiko.Message()
        request.add_byte(paramiko.common.cMSG_CHANNEL_REQUEST)
        request.add_int(self._channel.remote_chanid)
        request.add_string("exec")
        request.add_boolean(True)
        request.add_string(line)
        self._transport._send_user_message(request)

    def send_stdin_and_eof(self, data: bytes | Iterable[bytes]) -> None:
        """Send the command's entire standard input and EOF, in the background unless it fits in the window."""
        if self._waiting is not None:
            self._waiting.append(data)
            return
        if isinstance(data, bytes):
            if len(data) <= self._channel.out_window_size:
                self.send(data)
                self._channel.shutdown_write()
                return
            data = (data,)
        self._feeder = run_in_background(self._send_stdin_chunks, data, unattended=True)

    def _send_stdin_chunks(self, chunks: Iterable[bytes]) -> None:
        try:
            for chunk in chunks:
                if not self.send(chunk):
                    return
            self._channel.shutdown_write()
        except BaseException as exc:  # noqa: BLE001
            # Close without sending EOF, so that the command cannot mistake partial input for complete input.
            self._broken_input = exc
            self._channel.close()

    def send(self, data: bytes) -> bool:
        """Send all of `data`. Return False if the command exited first; its exit status gives the reason."""
        view = memoryview(data)
        while view:
            if self._channel.closed or self._channel.eof_sent:
                return False
            try:
                count = self._channel.send(bytes(view[:_PACKET_SIZE]))
            except OSError:
                return False
            self.sent += count
            view = view[count:]
        return True

    def _send_uncounted_line(self, line: str) -> None:
        """Send a line that is not command input, and is not counted in `sent`."""
        before = self.sent
        self.send(line.encode())
        self.sent = before

    def _send_queued_input_once_started(self) -> None:
        """Send the queued input once the command has started, or send EOF to sudo if it rejects the password."""
        if self._waiting is None:
            return
        if self._marked[STDOUT].begun:
            waiting = self._waiting
            self._waiting = None
            self._send_uncounted_line(f"{self._mark}\n")
            for data in waiting:
                self.send_stdin_and_eof(data)
        elif WRONG_PASSWORD.search(self._marked[STDERR].output_before_start.decode(errors="replace")):
            self._waiting = None
            self._channel.shutdown_write()

    def iter_output(self) -> Iterator[tuple[int, bytes]]:
        """Yield (STDOUT or STDERR, bytes) until the command exits. If it never started, yield the other output.

        Raises `DeadlinePassed`, `SessionLost`, or the exception of the standard input iterator.
        """
        channel = self._channel
        quiet_since: float | None = None
        while True:
            self._wake.reset()
            ended = channel.eof_received or channel.closed
            before = self.received
            yield from self._drain_output()
            if ended or all(marked.ended for marked in self._marked.values()):
                break
            self._send_queued_input_once_started()
            if channel.status_event.is_set():
                now = time.monotonic()
                quiet_since = now if self.received > before or quiet_since is None else quiet_since
                if now - quiet_since > _TRAILING_OUTPUT_TIMEOUT:
                    break
            self._enforce_timeouts()
            self._wake.wait(max(0.0, min(0.5, self.deadline - time.monotonic())))
        for stream, marked in self._marked.items():
            if rest := marked.flush_remaining():
                yield stream, rest
        if self._broken_input is not None:
            raise self._broken_input

    def _drain_output(self) -> Iterator[tuple[int, bytes]]:
        channel = self._channel
        for stream, ready, receive in (
            (STDOUT, channel.recv_ready, channel.recv),
            (STDERR, channel.recv_stderr_ready, channel.recv_stderr),
        ):
            while ready():
                if data := self._marked[stream].extract_output(receive(1 << 18)):
                    self.received += len(data)
                    yield stream, data

    def _enforce_timeouts(self) -> None:
        if self._transport.unresponsive_seconds() > DEAD_PEER_TIMEOUT:
            self._transport.close()
        if time.monotonic() >= self.deadline:
            self._channel.close()
            raise DeadlinePassed

    def wait_for_exit_status(self) -> int:
        """Return the exit status, 128 + n after signal n. Raises `DeadlinePassed` or `SessionLost`."""
        channel = self._channel
        while not channel.status_event.is_set():
            self._enforce_timeouts()
            self._wake.reset()
            if not channel.status_event.is_set():
                self._wake.wait(0.5)
        if channel.exit_status < 0:
            raise SessionLost
        return int(channel.exit_status)

    def describe_exit(self) -> str:
        channel = self._channel
        channel.status_event.wait(0.5)  # the status may arrive after the end of the output
        if channel.status_event.is_set() and channel.exit_status >= 0:
            return f"exit status {channel.exit_status}"
        return "no exit status" if channel.eof_received else "SSH channel closed"

    @property
    def alive(self) -> bool:
        """Return whether the command is still running, as far as the controller knows."""
        channel = self._channel
        return bool(self._transport.is_active() and not (channel.closed or channel.eof_received))

    def close_stdin(self) -> None:
        if not self._channel.closed:
            self._channel.shutdown_write()

    def close(self) -> None:
        """Close the channel; a command that still runs loses its input and output."""
        self._channel.close()
        if self._feeder is not None and self._feeder.thread is not threading.current_thread():
            join_tasks([self._feeder], timeout=1.0)


# --- Background commands ---


class SshBackgroundProcess:
    """A command that runs until it is released or the connection closes. `answer` is the rest of its marker line."""

    def __init__(self, session: CommandSession, output: Iterator[tuple[int, bytes]], answer: str) -> None:
        self.answer = answer
        self._session = session
        self._output = output
        self._unread = b""

    @property
    def alive(self) -> bool:
        return self._session.alive

    def send(self, data: bytes) -> bool:
        """Write to its standard input without closing it, and return whether it still appears to be running."""
        with contextlib.suppress(Exception):
            self._session.send(data)
        return self.alive

    def await_output(self, marker: str, seconds: float) -> bool:
        """Return whether it prints `marker` once more within `seconds`. A timeout closes its standard input."""
        expected = marker.encode()
        deadline = self._session.deadline = time.monotonic() + seconds
        with contextlib.suppress(DeadlinePassed, SessionLost, StopIteration):
            while expected not in self._unread:
                stream, data = next(self._output)
                self._unread += data if stream == STDOUT else b""
        self._session.deadline = math.inf
        if expected not in self._unread:
            return False
        self._unread = self._unread.partition(expected)[2]
        return time.monotonic() <= deadline  # this process may have been suspended meanwhile

    def release(self, seconds: float = RELEASE_TIMEOUT) -> str:
        """Close its standard input, wait up to `seconds` for it to exit, and return its remaining output."""
        deadline = time.monotonic() + seconds
        received = self._unread
        # If the connection has failed, the command exits on the host anyway.
        with contextlib.suppress(Exception):
            self._session.deadline = deadline
            self._session.close_stdin()
            for stream, data in self._output:
                received += data if stream == STDOUT else b""
        self._session.close()
        return received.decode(errors="replace")


# --- Authenticated connections ---


MAX_SESSIONS = 8
"""Concurrent commands per connection. sshd allows 10 (MaxSessions), and the lock uses one."""

NETWORK_GRACE = 5.0
"""Seconds that the controller waits past a deadline for the host to report that it terminated the command."""

DescribeCommand = Callable[[], str]
"""Returns the name of the running command, for error messages."""


@dataclass
class CommandRecord:
    status: int | str = "failed"
    session: CommandSession | None = None


class SshConnection:
    """The connection to the host `name`. `transports` are those of the jump hosts, followed by the host's own."""

    def __init__(self, name: str, transports: list[SshTransport], journal: Recorder) -> None:
        self.name = name
        self.journal = journal
        self._transports = transports
        self.transport = transports[-1]
        self._slots = threading.BoundedSemaphore(MAX_SESSIONS)
        self.sudo = Sudo()
        """How commands are run as root."""

    @property
    def alive(self) -> bool:
        """Return whether the connection is up, as far as the controller knows."""
        return self.transport.alive

    def close(self) -> None:
        """End the connection; commands that still run lose their input and output."""
        close_all(self._transports)

    @contextlib.contextmanager
    def open_command_session(
        self, argv: Sequence[str], timeout: float, running: DescribeCommand
    ) -> Iterator[CommandSession]:
        """Run `argv` for at most `timeout` seconds plus `NETWORK_GRACE`.

        Raises `CommandTimeout`, `ConnectionLost`, `HostError`.
        """
        with (
            self._slots,
            self._translate_ssh_errors(running, timeout),
            CommandSession(self.transport, argv, timeout=timeout + NETWORK_GRACE, sudo=self.sudo) as session,
        ):
            yield session

    def start_background(
        self, argv: Sequence[str], shown: str, *, marker: str, timeout: float
    ) -> SshBackgroundProcess:
        """Run `argv` until it is released. Wait up to `timeout` seconds for a line that starts with `marker`.

        Raises `CommandTimeout`, `ConnectionLost`, and `HostError` if it exits without printing that line.
        """
        with self._translate_ssh_errors(lambda: shown, timeout), contextlib.ExitStack() as stack:
            session = stack.enter_context(
                CommandSession(self.transport, argv, timeout=timeout, sudo=self.sudo)
            )
            output = session.iter_output()
            received = {STDOUT: b"", STDERR: b""}
            for stream, data in output:
                received[stream] += data
                _, found, answer = received[STDOUT].partition(marker.encode())
                if found and b"\n" in answer:
                    session.deadline = math.inf
                    stack.pop_all()
                    return SshBackgroundProcess(
                        session, output, answer.decode(errors="replace").partition("\n")[0]
                    )
            if not self.alive:
                raise self.connection_lost_error(shown)
            words = received[STDERR] or received[STDOUT]
            raise HostError(
                self.name, f"`{shown}` failed", detail=words.decode(errors="replace").splitlines()
            )

    def open_tcp(self, peer: tuple[str, int], timeout: float) -> ChannelSocket:
        """Open a TCP connection from the host to `peer`. `timeout` also applies to reads and writes.

        Raises `ConnectionRefusedError`, `TimeoutError`, `ConnectionLost`, `HostError`.
        """
        where = f"{peer[0]}:{peer[1]}"
        try:
            channel = self.transport.open_channel("direct-tcpip", peer, ("127.0.0.1", 0), timeout=timeout)
        except (paramiko.SSHException, EOFError, OSError) as exc:
            if not self.alive:
                raise self.connection_lost_error() from exc
            if isinstance(exc, paramiko.ChannelException) and exc.code == 1:
                raise HostError(
                    self.name,
                    "sshd does not allow TCP forwarding",
                    hint="set `AllowTcpForwarding yes` in its sshd_config",
                ) from exc
            if str(exc).startswith("Timeout"):
                raise TimeoutError(
                    f"{self.name}: connection to {where} timed out after {timeout:g} s"
                ) from exc
            # Also if no reason is given: paramiko stores one exception per connection, and another thread took it.
            raise ConnectionRefusedError(f"{self.name}: could not connect to {where}") from exc
        channel.settimeout(timeout)
        return ChannelSocket(channel)

    @contextlib.contextmanager
    def record_in_journal(self, command: Sequence[str]) -> Iterator[CommandRecord]:
        """Record `command` in the journal when the block exits, even on an error."""
        record = CommandRecord()
        started = time.monotonic()
        try:
            yield record
        except CommandTimeout:
            record.status = "timeout"
            raise
        except ConnectionLost:
            record.status = "connection lost"
            raise
        finally:
            session = record.session
            self.journal.record(
                self.name,
                command,
                status=record.status,
                seconds=time.monotonic() - started,
                sent=session.sent if session else 0,
                received=session.received if session else 0,
            )

    @contextlib.contextmanager
    def _translate_ssh_errors(self, running: DescribeCommand, timeout: float) -> Iterator[None]:
        try:
            yield
        except DeadlinePassed:
            raise self.command_timeout_error(running(), timeout) from None
        except SessionLost as exc:
            raise self.connection_lost_error(running()) from exc
        except (paramiko.SSHException, EOFError) as exc:
            if not self.alive:
                raise self.connection_lost_error(running()) from exc
            if str(exc).startswith("Timeout"):
                raise self.command_timeout_error(running(), timeout) from exc
            raise HostError(self.name, f"could not open an SSH session: {exc}") from exc

    def command_timeout_error(self, command: str, timeout: float) -> CommandTimeout:
        return CommandTimeout(self.name, f"`{command}` timed out after {timeout:g} s")

    def connection_lost_error(self, command: str | None = None) -> ConnectionLost:
        """Return the error for a lost connection. `command` is what was running at the time."""
        why = f" ({self.transport.gave_up})" if self.transport.gave_up else ""
        during = f" while running `{command}`" if command else ""
        return ConnectionLost(
            self.name,
            f"the SSH connection was lost{during}{why}",
            hint="completed changes are kept; run the same command again when the host is reachable",
        )


# --- Interactive terminal ---


_TERMINAL_POLL_INTERVAL = 0.5
"""Seconds between connection checks while the terminal is idle."""
_TERMINAL_CHUNK = 1 << 15


@dataclass
class Terminal:
    """The user's terminal, on both standard input and standard output."""

    forwards_ctrl_c: bool = True
    """Otherwise that key raises `KeyboardInterrupt`."""

    @property
    def term_type(self) -> str:
        return os.environ.get("TERM") or "dumb"

    @staticmethod
    def size() -> tuple[int, int]:
        """Return columns and rows. COLUMNS and LINES are ignored, because they do not follow the window."""
        return os.get_terminal_size()

    def relay_to_channel(self, channel: Any, link: SshConnection) -> None:
        """Relay keystrokes to the channel and its output to the screen, until the channel or the connection closes.

        The terminal settings are always restored.
        """
        with self._raw_mode(), self._forward_window_resizes(channel):
            while not channel.closed:
                readable, _, _ = select.select([channel, sys.stdin], [], [], _TERMINAL_POLL_INTERVAL)
                if channel in readable and not self._copy_channel_to_stdout(channel):
                    break
                if sys.stdin in readable:
                    self._copy_stdin_to_channel(channel)
                if link.transport.unresponsive_seconds() > DEAD_PEER_TIMEOUT:
                    link.transport.close()
        channel.status_event.wait(_TERMINAL_POLL_INTERVAL)

    def _copy_channel_to_stdout(self, channel: Any) -> bool:
        data = channel.recv(_TERMINAL_CHUNK)
        view = memoryview(data)
        while view:
            view = view[os.write(sys.stdout.fileno(), view) :]
        return bool(data)

    def _copy_stdin_to_channel(self, channel: Any) -> None:
        data = os.read(sys.stdin.fileno(), _TERMINAL_CHUNK)
        if not data:
            channel.shutdown_write()
            return
        if b"\x03" in data and not self.forwards_ctrl_c:
            raise KeyboardInterrupt
        with contextlib.suppress(OSError):  # the program has just exited
            channel.sendall(data)

    @contextlib.contextmanager
    def _raw_mode(self) -> Iterator[None]:
        sys.stdout.flush()
        before = termios.tcgetattr(sys.stdin)
        try:
            tty.setraw(sys.stdin)
            yield
        finally:
            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)

    def _forward_window_resizes(self, channel: Any) -> AbstractContextManager[None]:
        def on_resize(signum: int, frame: object) -> None:
            with contextlib.suppress(Exception):
                channel.resize_pty(*self.size())

        return signal_handler(signal.SIGWINCH, on_resize)
