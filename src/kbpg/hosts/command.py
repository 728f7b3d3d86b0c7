"""One command on one SSH channel: its input fed, both outputs drained, its end awaited, up to a deadline.

Where sudo wants a password it gets that alone. The command's input follows when the command has begun: sudo-rs 0.2.5
and 0.2.6 throw away whatever comes together with the password.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import secrets
import select
import shlex
import shutil
import signal
import sys
import termios
import threading
import time
import tty
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import paramiko

from kbpg.errors import CommandTimeout, ConnectionLost, HostError
from kbpg.hosts.connection import DEAD_AFTER, SshTransport, close_all
from kbpg.hosts.host import RELEASE_TIMEOUT
from kbpg.hosts.settings import HeldLock, Recorder
from kbpg.hosts.tunnel import ChannelSocket
from kbpg.secret import Secret

# --- The line that a host's login shell gets, and the marks by which the command's output is told from all other ---
# The login shell may be bash, tcsh, fish or another, and its startup files, PAM and sudo may print what they like. So
# the line is one `sh -c` without a character that shells read differently: the command is spelled in octal. The `sh`
# that is root's prints a random mark on both streams before the command and after it. What stands outside them is no
# answer.


KILL_AFTER = 5
"""Seconds between the TERM and the KILL that end a command at its deadline."""

EXPIRED = (124, 137)
"""Exit statuses of timeout(1) when it ended the command with TERM, or had to use KILL."""

_WORD = 900
"""Characters in a word of the line: csh takes 1024."""

_SPELLED = re.compile(r"[^A-Za-z0-9 ,./:=_+@-]")
"""What is spelled in octal."""
_ALIKE = re.compile(rf"[ \"-&(-\[\]-~]{{0,{_WORD}}}")
"""A word that all shells read alike between single quotes: printable, without ', \\ and !."""

_DECODE = """sh -c 'IFS=; eval "unset IFS; $(printf %b "$*")"' sh"""

# All of this stands between single quotes, too
_START = (
    "LC_ALL=C.UTF-8; export LC_ALL; "
    'kbpg_mark() { printf "\\001%s" "$m"; printf "\\001%s" "$m" >&2; }; kbpg_mark; '
)
# What sudo has left of its own input, such as the password, is not the command's. A shell's `read` takes one
# character after the other where it cannot seek, and so nothing of what follows (POSIX).
_INPUT = 'l=; until [ "$l" = "$m" ]; do IFS= read -r l || exit 126; done; '
# The shell's own word on a command that a signal has ended is not the command's
_RUN = 'exec 3>&2 2>/dev/null; (exec "$@" 2>&3 3>&-); s=$?; exec 2>&3; kbpg_mark; exit $s'


@dataclass(frozen=True)
class Sudo:
    """What comes before commands so that they run as root, and the password it wants on standard input, if any."""

    words: tuple[str, ...] = ()
    password: Secret | None = None


def for_any_shell(command: str) -> str:
    """Return the line that runs the sh command `command` from whatever shell a user has."""
    spelled = _SPELLED.sub(lambda found: "".join(f"\\0{byte:03o}" for byte in found[0].encode()), command)
    words = re.findall(rf"(?:\\0[0-7]{{3}}|[^\\]){{1,{_WORD // 5}}}", spelled)
    return " ".join([_DECODE, *(f"'{word}'" for word in words)])


def marked_line(argv: Sequence[str], sudo: Sudo, mark: str) -> str:
    """Return the line that runs `argv` as root, with `mark` around its output.

    Where sudo wants a password, the command's input begins after a line that is `mark`: it is to be sent when the
    first mark has come. Messages come in English, and text in UTF-8.
    """
    body = _START + (_INPUT if sudo.password else "") + _RUN
    if sudo.words:
        words = (*sudo.words, "sh", "-c", f"m=$0; {body}", mark, *argv)
        return for_any_shell(f"LC_ALL=C.UTF-8 exec {shlex.join(words)}")
    if all(_ALIKE.fullmatch(word) for word in argv):
        # Most commands, and some processes less than by the line below
        return " ".join(["sh -c", *(f"'{word}'" for word in (f"m=$0; {body}", mark, *argv))])
    return for_any_shell(f"m={mark}; set -- {shlex.join(argv)}; {body}")


def limited(argv: Sequence[str], timeout: float, guard: HeldLock | None) -> tuple[str, ...]:
    """Return the command that runs `argv` for `timeout` seconds at most, whatever becomes of the controller.

    The `guard`'s file is kept locked meanwhile.
    """
    # 0 would be no limit at all
    limit = ("timeout", f"--kill-after={KILL_AFTER}", f"{max(timeout, 0.001):g}")
    return under((*limit, *argv), guard)


def under(argv: Sequence[str], guard: HeldLock | None) -> tuple[str, ...]:
    """Return the command that runs `argv` and keeps the `guard`'s file locked meanwhile."""
    # --close: flock itself keeps the lock while the command runs; a daemon that the command starts would
    # inherit it and keep it for ever.
    return (*(("flock", "--shared", "--close", guard.path) if guard else ()), *argv)


class Marked:
    """What a command prints on one of its streams, taken from between the marks."""

    _KEPT = 1 << 16
    """Bytes before the first mark that are kept: they say why none comes."""

    def __init__(self, mark: str) -> None:
        self._mark = b"\x01" + mark.encode()
        self._held = b""
        self.begun = False
        self.ended = False

    def add(self, data: bytes) -> bytes:
        """Return what `data` adds to the command's output. What may be the beginning of a mark is held back."""
        data = self._held + data
        self._held = b""
        if not self.begun:
            before, found, data = data.partition(self._mark)
            if not found:
                self._held = before[-self._KEPT :]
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

    def rest(self) -> bytes:
        """Return what is left when the stream has ended: all of it where the command was never started."""
        held, self._held = self._held, b""
        return held

    @property
    def before(self) -> bytes:
        """Return what was printed so far by others than the command, which has not begun."""
        return b"" if self.begun else self._held


# --- One command on its channel, from its start to its exit status ---


STDOUT, STDERR = 1, 2

_CHUNK = 32704
"""Bytes per packet: what OpenSSH accepts (32 KiB), less the 64 that paramiko takes off."""

_AFTERGLOW = 1.0
"""Seconds to wait for more output when the command has ended but what it started holds its output open."""

_REFUSED_FOR = 3.0
"""Seconds for which sshd may refuse a session before that is an error."""


WRONG_PASSWORD = re.compile("try again|incorrect (password|authentication)", re.IGNORECASE)
"""What sudo says of a password that it does not take."""


class DeadlinePassed(Exception):
    """The command was still running at its deadline; its channel is closed."""


class SessionLost(Exception):
    """The channel or the whole connection ended before the command told its exit status."""


class _Wake:
    """An event for several sources; clearing is the waiter's business, so no wake-up is lost."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self.set = self._event.set
        self.wait = self._event.wait
        self.reset = self._event.clear

    def clear(self) -> None:
        """Ignore that one source has run dry: another may not have."""


class _StatusEvent(threading.Event):
    """paramiko's event for an exit status, which also wakes the reader."""

    def __init__(self, wake: _Wake) -> None:
        super().__init__()
        self._wake = wake

    def set(self) -> None:
        super().set()
        self._wake.set()


class CommandSession:
    """A running command. `sent` and `received` count bytes. Close it, or use it as a context manager."""

    def __init__(self, transport: SshTransport, argv: Sequence[str], *, timeout: float, sudo: Sudo) -> None:
        """Start `argv` as root. Raises `paramiko.SSHException` when no channel can be opened."""
        self.sent = 0
        self.received = 0
        self._transport = transport
        self._deadline = time.monotonic() + timeout
        self._wake = _Wake()
        self._feeder: threading.Thread | None = None
        self._broken_input: BaseException | None = None
        channel = self._open(timeout)
        channel.in_buffer.set_event(self._wake)
        channel.in_stderr_buffer.set_event(self._wake)
        channel.status_event = _StatusEvent(self._wake)
        self._channel = channel
        self._mark = secrets.token_hex(8)
        self._marked = {STDOUT: Marked(self._mark), STDERR: Marked(self._mark)}
        self._waiting: list[bytes | Iterable[bytes]] | None = None
        """The input that is to be sent when the command has begun; None where none has to wait."""
        self._request(marked_line(argv, sudo, self._mark))
        if sudo.password:
            self._send_aside(f"{sudo.password.reveal()}\n")
            self._waiting = []

    def __enter__(self) -> CommandSession:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _open(self, timeout: float) -> Any:
        patience = time.monotonic() + _REFUSED_FOR
        while True:
            try:
                return self._transport.open_session(timeout=timeout)
            except paramiko.SSHException as exc:
                # paramiko keeps one exception per connection: where another thread took it, this is what is left
                refused = isinstance(exc, paramiko.ChannelException) or str(exc) == "Unable to open channel."
                # A session that is closed here still counts in sshd (MaxSessions) until its process is reaped.
                if not refused or not self._transport.is_active() or time.monotonic() > patience:
                    raise
                time.sleep(0.02)

    def _request(self, line: str) -> None:
        # As Channel.exec_command, without waiting for the answer: that would be one more round trip.
        # A refusal closes the channel, and is noticed as such.
        request = paramiko.Message()
        request.add_byte(paramiko.common.cMSG_CHANNEL_REQUEST)
        request.add_int(self._channel.remote_chanid)
        request.add_string("exec")
        request.add_boolean(True)
        request.add_string(line)
        self._transport._send_user_message(request)

    def feed(self, data: bytes | Iterable[bytes]) -> None:
        """Send the command's whole standard input and its end; in the background unless it fits at once."""
        if self._waiting is not None:
            self._waiting.append(data)
            return
        if isinstance(data, bytes):
            if len(data) <= self._channel.out_window_size:
                self._send(data)
                self._channel.shutdown_write()
                return
            data = (data,)
        self._feeder = threading.Thread(target=self._feed_all, args=(data,), name="stdin", daemon=True)
        self._feeder.start()

    def _feed_all(self, chunks: Iterable[bytes]) -> None:
        try:
            for chunk in chunks:
                if not self._send(chunk):
                    return
            self._channel.shutdown_write()
        except BaseException as exc:  # noqa: BLE001
            # Without an end of input, so that the command cannot take half of it for the whole.
            self._broken_input = exc
            self._channel.close()

    def _send(self, data: bytes) -> bool:
        """Send all of `data`; return False when the command ended first, whose exit status will tell why."""
        view = memoryview(data)
        while view:
            if self._channel.closed or self._channel.eof_sent:
                return False
            try:
                count = self._channel.send(bytes(view[:_CHUNK]))
            except OSError:
                return False
            self.sent += count
            view = view[count:]
        return True

    def write(self, data: bytes) -> None:
        """Send a piece of standard input and keep it open."""
        self._send(data)

    def _send_aside(self, line: str) -> None:
        """Send what is not the command's, and so does not count."""
        before = self.sent
        self._send(line.encode())
        self.sent = before

    def _look_for_the_start(self) -> None:
        """Send the command its input if it has begun, or sudo the end of its own if that refuses the password."""
        if self._waiting is None:
            return
        if self._marked[STDOUT].begun:
            waiting, self._waiting = self._waiting, None
            self._send_aside(f"{self._mark}\n")
            for data in waiting:
                self.feed(data)
        elif WRONG_PASSWORD.search(self._marked[STDERR].before.decode(errors="replace")):
            self._waiting = None
            self._channel.shutdown_write()

    def output(self) -> Iterator[tuple[int, bytes]]:
        """Yield (STDOUT or STDERR, bytes) until the command ends. Where it has not begun, what was said instead.

        Raises `DeadlinePassed`, `SessionLost`, or what the iterator of standard input raised.
        """
        channel = self._channel
        quiet_since: float | None = None
        while True:
            self._wake.reset()
            ended = channel.eof_received or channel.closed
            before = self.received
            yield from self._drain()
            if ended or all(marked.ended for marked in self._marked.values()):
                break
            self._look_for_the_start()
            if channel.status_event.is_set():
                now = time.monotonic()
                quiet_since = now if self.received > before or quiet_since is None else quiet_since
                if now - quiet_since > _AFTERGLOW:
                    break
            self._check()
            self._wake.wait(max(0.0, min(0.5, self._deadline - time.monotonic())))
        for stream, marked in self._marked.items():
            if rest := marked.rest():
                yield stream, rest
        if self._broken_input is not None:
            raise self._broken_input

    def _drain(self) -> Iterator[tuple[int, bytes]]:
        channel = self._channel
        for stream, ready, receive in (
            (STDOUT, channel.recv_ready, channel.recv),
            (STDERR, channel.recv_stderr_ready, channel.recv_stderr),
        ):
            while ready():
                if data := self._marked[stream].add(receive(1 << 18)):
                    self.received += len(data)
                    yield stream, data

    def _check(self) -> None:
        if self._transport.silent_for() > DEAD_AFTER:
            self._transport.close()
        if time.monotonic() >= self._deadline:
            self._channel.close()
            raise DeadlinePassed

    def status(self) -> int:
        """Return the exit status, 128 + n after signal n. Raises `DeadlinePassed` or `SessionLost`."""
        channel = self._channel
        while not channel.status_event.is_set():
            self._check()
            self._wake.reset()
            if not channel.status_event.is_set():
                self._wake.wait(0.5)
        if channel.exit_status < 0:
            raise SessionLost
        return int(channel.exit_status)

    def ending(self) -> str:
        """Return how the command ended, for a message: its exit status, or what is known instead."""
        channel = self._channel
        channel.status_event.wait(0.5)  # it may come after the end of the output
        if channel.status_event.is_set() and channel.exit_status >= 0:
            return f"status {channel.exit_status}"
        return "without a status" if channel.eof_received else "its channel closed"

    @property
    def alive(self) -> bool:
        """Return whether the command still runs, as far as is known here."""
        channel = self._channel
        return bool(self._transport.is_active() and not (channel.closed or channel.eof_received))

    def expire_at(self, deadline: float) -> None:
        """Set the deadline, in the seconds of `time.monotonic`; infinity for none."""
        self._deadline = deadline

    def end_input(self) -> None:
        """Close the command's standard input."""
        if not self._channel.closed:
            self._channel.shutdown_write()

    def close(self) -> None:
        """Close the channel; a command that still runs loses its input and output."""
        self._channel.close()
        if self._feeder is not None and self._feeder is not threading.current_thread():
            self._feeder.join(timeout=1.0)


# --- A command that runs until it is let go, or until the connection ends ---


class Held:
    """A command that was started to hold something; `answer` is what it said came of that."""

    def __init__(self, session: CommandSession, output: Iterator[tuple[int, bytes]], answer: str) -> None:
        self.answer = answer
        self._session = session
        self._output = output

    @property
    def alive(self) -> bool:
        """Return whether it still runs, as far as is known here."""
        return self._session.alive

    def send(self, data: bytes) -> bool:
        """Write to its input, which stays open; return whether that could be done, as far as is known here."""
        with contextlib.suppress(Exception):
            self._session.write(data)
        return self.alive

    def release(self, seconds: float = RELEASE_TIMEOUT) -> str:
        """Close its input, wait so many seconds at most until it has ended, and return what it printed since."""
        deadline, said = time.monotonic() + seconds, b""
        # Whatever went wrong with the connection, the host lets go by itself.
        with contextlib.suppress(Exception):
            self._session.expire_at(deadline)
            self._session.end_input()
            for stream, data in self._output:
                said += data if stream == STDOUT else b""
        self._session.close()
        return said.decode(errors="replace")


# --- A logged-in connection to a host: sessions and streams on it, and its failures as kbpg's errors ---


MAX_SESSIONS = 8
"""Commands that run at once on one connection: sshd allows 10 (MaxSessions), and the lock holds one."""

NETWORK_GRACE = 5.0
"""Seconds the controller waits beyond a deadline for the host to report that it ended the command."""

Running = Callable[[], str]
"""Names what is running, for the message when it does not end well."""


@dataclass
class CommandRecord:
    """What the journal will say of a command."""

    status: int | str = "failed"
    session: CommandSession | None = None


class Link:
    """The connection to the host `name`; `transports` are those of jump hosts and, last, the host's own."""

    def __init__(self, name: str, transports: list[SshTransport], journal: Recorder) -> None:
        self.name = name
        self.journal = journal
        self._transports = transports
        self._transport = self.transport = transports[-1]
        self._slots = threading.BoundedSemaphore(MAX_SESSIONS)
        self.sudo = Sudo()
        """How its commands become root's."""

    @property
    def alive(self) -> bool:
        """Return whether the connection is up, as far as is known here."""
        return self._transport.alive

    def close(self) -> None:
        """End the connection; commands that still run lose their input and output."""
        close_all(self._transports)

    @contextlib.contextmanager
    def session(self, argv: Sequence[str], timeout: float, running: Running) -> Iterator[CommandSession]:
        """Run `argv`, `timeout` seconds and a grace at most.

        Raises `CommandTimeout`, `ConnectionLost`, `HostError`.
        """
        with (
            self._slots,
            self._translated(running, timeout),
            CommandSession(self._transport, argv, timeout=timeout + NETWORK_GRACE, sudo=self.sudo) as session,
        ):
            yield session

    def hold(self, argv: Sequence[str], shown: str, *, marker: str, timeout: float) -> Held:
        """Run `argv` until it is let go; wait `timeout` seconds at most for the line that begins with `marker`.

        Raises `CommandTimeout`, `ConnectionLost`, `HostError` when it ends without having said that.
        """
        with self._translated(lambda: shown, timeout), contextlib.ExitStack() as stack:
            session = stack.enter_context(
                CommandSession(self._transport, argv, timeout=timeout, sudo=self.sudo)
            )
            output = session.output()
            said = {STDOUT: b"", STDERR: b""}
            for stream, data in output:
                said[stream] += data
                _, found, answer = said[STDOUT].partition(marker.encode())
                if found and b"\n" in answer:
                    session.expire_at(math.inf)
                    stack.pop_all()
                    return Held(session, output, answer.decode(errors="replace").partition("\n")[0])
            if not self.alive:
                raise self.lost(shown)
            words = said[STDERR] or said[STDOUT]
            raise HostError(
                self.name, f"`{shown}` failed", detail=words.decode(errors="replace").splitlines()
            )

    def stream(self, peer: tuple[str, int], timeout: float) -> ChannelSocket:
        """Open a TCP stream from the host to `peer`; reads and writes on it time out after `timeout` too.

        Raises `ConnectionRefusedError`, `TimeoutError`, `ConnectionLost`, `HostError`.
        """
        where = f"{peer[0]}:{peer[1]}"
        try:
            channel = self._transport.open_channel("direct-tcpip", peer, ("127.0.0.1", 0), timeout=timeout)
        except (paramiko.SSHException, EOFError, OSError) as exc:
            if not self.alive:
                raise self.lost() from exc
            if isinstance(exc, paramiko.ChannelException) and exc.code == 1:
                raise HostError(
                    self.name,
                    "sshd forbids forwarded connections",
                    hint="set `AllowTcpForwarding yes` in its sshd_config",
                ) from exc
            if str(exc).startswith("Timeout"):
                raise TimeoutError(f"{self.name}: no answer from {where} within {timeout:g} s") from exc
            # Also without a reason: paramiko keeps one exception per connection, and another thread took it.
            raise ConnectionRefusedError(f"{self.name}: nothing answers on {where}") from exc
        channel.settimeout(timeout)
        return ChannelSocket(channel)

    @contextlib.contextmanager
    def recorded(self, command: Sequence[str]) -> Iterator[CommandRecord]:
        """Write `command` into the journal when the block ends, however it ends."""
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
    def _translated(self, running: Running, timeout: float) -> Iterator[None]:
        try:
            yield
        except DeadlinePassed:
            raise self.too_late(running(), timeout) from None
        except SessionLost as exc:
            raise self.lost(running()) from exc
        except (paramiko.SSHException, EOFError) as exc:
            if not self.alive:
                raise self.lost(running()) from exc
            if str(exc).startswith("Timeout"):
                raise self.too_late(running(), timeout) from exc
            raise HostError(self.name, f"sshd opens no session: {exc}") from exc

    def too_late(self, command: str, timeout: float) -> CommandTimeout:
        """Return the error for a command that went past its `timeout` seconds."""
        return CommandTimeout(self.name, f"`{command}` did not end within {timeout:g} s")

    def lost(self, command: str | None = None) -> ConnectionLost:
        """Return the error for a connection that broke, `command` being what ran."""
        why = f" ({self._transport.gave_up})" if self._transport.gave_up else ""
        during = f" while `{command}` ran" if command else ""
        return ConnectionLost(
            self.name,
            f"the SSH connection was lost{during}{why}",
            hint="what was done stays done; run the same command again when the host is back",
        )


# --- The user's own terminal, handed over to a program on a host for as long as that runs ---


_ROUND = 0.5
"""Seconds between two looks whether the connection lives, while nothing is typed or written."""
_TERMINAL_CHUNK = 1 << 15


class Terminal:
    """Standard input and output, which both are a terminal."""

    @property
    def kind(self) -> str:
        """Return what programs need to know to draw on it."""
        return os.environ.get("TERM") or "dumb"

    @staticmethod
    def size() -> tuple[int, int]:
        """Return columns and rows."""
        columns, rows = shutil.get_terminal_size()
        return columns, rows

    def join(self, channel: Any, link: Link) -> None:
        """Pass what is typed to the channel and what it writes to the screen, until it ends or the link does.

        Every key goes to the program, Ctrl-C too. The terminal is as before when this returns or raises.
        """
        with self._raw(), self._following_size(channel):
            while not channel.closed:
                readable, _, _ = select.select([channel, sys.stdin], [], [], _ROUND)
                if channel in readable and not self._show(channel):
                    break
                if sys.stdin in readable:
                    self._type(channel)
                if link.transport.silent_for() > DEAD_AFTER:
                    link.transport.close()
        channel.status_event.wait(_ROUND)

    def _show(self, channel: Any) -> bool:
        data = channel.recv(_TERMINAL_CHUNK)
        view = memoryview(data)
        while view:
            view = view[os.write(sys.stdout.fileno(), view) :]
        return bool(data)

    def _type(self, channel: Any) -> None:
        data = os.read(sys.stdin.fileno(), _TERMINAL_CHUNK)
        if not data:
            channel.shutdown_write()
            return
        with contextlib.suppress(OSError):  # it has just ended
            channel.sendall(data)

    @contextlib.contextmanager
    def _raw(self) -> Iterator[None]:
        """Let the terminal pass every key on."""
        sys.stdout.flush()
        before = termios.tcgetattr(sys.stdin)
        try:
            tty.setraw(sys.stdin)
            yield
        finally:
            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)

    @contextlib.contextmanager
    def _following_size(self, channel: Any) -> Iterator[None]:
        """Tell the program when the window changes its size."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return

        def resized(signum: int, frame: object) -> None:
            with contextlib.suppress(Exception):
                channel.resize_pty(*self.size())

        before = signal.signal(signal.SIGWINCH, resized)
        try:
            yield
        finally:
            signal.signal(signal.SIGWINCH, before)
