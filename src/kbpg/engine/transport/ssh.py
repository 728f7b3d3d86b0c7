"""A host reached over SSH: one connection with many channels, safe for use by several threads."""

import copy
import secrets
import shlex
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import cast

from kbpg.common.errors import CommandFailed, HostError, LockLost
from kbpg.common.prompts import Prompter, SudoPasswords, YesNoPrompt
from kbpg.engine.transport import host
from kbpg.engine.transport.command import (
    STDERR,
    STDOUT,
    TIMEOUT_EXIT_CODES,
    CommandSession,
    SshBackgroundProcess,
    SshConnection,
    wrap_with_shared_lock,
    wrap_with_timeout,
)
from kbpg.engine.transport.connection import close_all, open_connection
from kbpg.engine.transport.durability import with_directory_sync
from kbpg.engine.transport.host import DEFAULT_TIMEOUT, Output, ShellQuery, Writer
from kbpg.engine.transport.settings import HeldLock, NullRecorder, Recorder, resolve_ssh_target
from kbpg.engine.transport.sudo import detect_sudo_method
from kbpg.engine.transport.tunnel import PortForward
from kbpg.inventory.hosts import Ssh

_MAX_STDERR_BYTES = 1 << 16  # bytes of a streamed command's standard error, for its error message


def connect(
    name: str,
    address: str,
    settings: Ssh,
    *,
    journal: Recorder | None = None,
    ask: YesNoPrompt | None = None,
    accept_new: bool = False,
    passwords: SudoPasswords | None = None,
) -> SshHost:
    """Connect to a host, log in, and verify that commands can run as root.

    `name` and `address` come from the inventory. `ask` prompts whether to trust an unknown host key and, if it can
    prompt for secrets, for a sudo password that is not in `passwords`. Raises `Unreachable`, `HostKeyError` and
    `AccessDenied`.
    """
    target = resolve_ssh_target(name, address, settings)
    transports = open_connection(target, settings, ask=ask, accept_new=accept_new)
    try:
        link = SshConnection(name, transports, journal or NullRecorder())
        prompter = ask if isinstance(ask, Prompter) else None
        link.sudo = detect_sudo_method(link, target, passwords=passwords, prompter=prompter)
        return SshHost(name, address, link)
    except BaseException:
        close_all(transports)
        raise


class SshHost(Writer, AbstractContextManager["SshHost"]):
    """A host with an open SSH connection. Close it, or use it as a context manager.

    The holder of the host's lock sets `guard`. While it is set, every command that may change something holds a
    shared lock on the guard's file for as long as it runs, even if the controller dies.
    """

    def __init__(self, name: str, address: str, link: SshConnection) -> None:
        self.name = name
        self.address = address
        self.guard: HeldLock | None = None
        self._link = link
        self._read_priority: tuple[str, ...] = ()
        self._output_listener: Callable[[], None] = lambda: None

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        self._link.close()

    @property
    def alive(self) -> bool:
        return self._link.alive

    def read(
        self, questions: Iterable[ShellQuery], *, timeout: float = DEFAULT_TIMEOUT
    ) -> Mapping[str, Output]:
        """Run all queries as root in one script.

        Raises `CommandTimeout`, which names the query that timed out, and `ConnectionLost`.
        """
        queries = list(questions)
        composed = host.compose_script(queries, secrets.token_hex(16))
        if not composed.keys:
            return {}
        with self._link.record_in_journal(("read", *composed.keys)) as record:
            started = time.monotonic()
            reading = host.ScriptOutput(composed)
            is_timed = any(getattr(query, "is_timed", False) for query in queries)
            priority = () if is_timed else self._read_priority
            argv = wrap_with_timeout((*priority, "sh", "-s"), timeout, guard=None)
            with self._link.open_command_session(argv, timeout, reading.current_query_key) as session:
                record.session = session
                session.send_stdin_and_eof(composed.text)
                for stream, data in session.iter_output():
                    self._output_listener()
                    # Do not wait for EOF: a process that a query left running may keep the output open.
                    if reading.add_output(stream == STDOUT, data):
                        break
            seconds = time.monotonic() - started
            if not reading.is_complete:
                raise self._incomplete_script_error(reading, session, seconds, timeout)
            record.status = 0
            return reading.outputs_by_key()

    def with_min_timeout(self, seconds: float) -> SshHost:
        extended = copy.copy(self)
        extended.min_timeout = seconds
        return extended

    def with_output_listener(self, listener: Callable[[], None]) -> SshHost:
        listened = copy.copy(self)
        listened._output_listener = listener
        return listened

    def lower_read_priority(self) -> None:
        self._read_priority = host.LOW_PRIORITY

    def _incomplete_script_error(
        self, reading: host.ScriptOutput, session: CommandSession, seconds: float, timeout: float
    ) -> HostError:
        if seconds >= timeout:
            return self._link.command_timeout_error(reading.current_query_key(), timeout)
        if not self.alive:
            return self._link.connection_lost_error(reading.current_query_key())
        message = self._link.journal.mask(reading.output_tail())
        how = f"after {seconds:.1f} s ({session.describe_exit()})"
        return HostError(
            self.name,
            f"the fact-gathering script exited early at `{reading.current_query_key()}` {how}",
            detail=message.splitlines(),
        )

    def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        """`timeout` also applies to reads and writes. Raises `HostError` if sshd does not allow forwarding."""
        peer = (address or self.address, port)
        return cast("socket.socket", self._link.open_tcp(peer, max(timeout, self.min_timeout)))

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        def open_remote_end() -> socket.socket:
            stream = self.open_tcp(port, address=address)
            stream.settimeout(None)
            return stream

        return PortForward(open_remote_end)

    def record_in_journal(self, command: Sequence[str], *, status: int | str, seconds: float) -> None:
        self._link.journal.record(self.name, command, status=status, seconds=seconds)

    def has_lost_lock(self) -> bool:
        """Return whether the lock was lost while the connection is up. A lost connection is reported separately."""
        guard = self.guard
        return guard is not None and not guard.alive and self.alive

    def connection_error(self) -> HostError | None:
        return None if self.alive else self._link.connection_lost_error()

    def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | Iterator[bytes] = b"",
        timeout: float = DEFAULT_TIMEOUT,
        check: bool = True,
    ) -> Output:
        """Run one command as root. The host terminates it after `timeout` seconds, even if the controller has died.

        An iterator is read in another thread, and its exception is raised here. To the command, a lost connection
        looks like EOF, so it must check for truncated input itself. A command killed by signal n has status 128 + n.
        Raises `CommandFailed` if `check` is set, `CommandTimeout` and `ConnectionLost`.
        """
        return self._run(with_directory_sync(argv), argv, stdin=stdin, timeout=timeout, check=check)

    def _run(
        self,
        argv: Sequence[str],
        shown: Sequence[str],
        *,
        stdin: bytes | Iterator[bytes],
        timeout: float,
        check: bool,
    ) -> Output:
        """Run `argv`. `shown` is the command as it appears in errors and in the journal."""
        outputs = {STDOUT: bytearray(), STDERR: bytearray()}
        with self._running(argv, shown, stdin, timeout) as session:
            for stream, data in session.iter_output():
                outputs[stream] += data
        stdout, stderr = (data.decode(errors="replace") for data in outputs.values())
        output = Output(session.wait_for_exit_status(), stdout, stderr)
        if check and not output.ok:
            raise self._command_failed_error(shown, output.status, stderr or stdout, stdout)
        return output

    def stream(self, argv: Sequence[str], *, timeout: float = DEFAULT_TIMEOUT) -> Iterator[bytes]:
        """Run one command as root and yield its standard output. Raises the same errors as `run`, after the output.

        A consumer that stops early closes the command's output, which terminates most commands.
        """
        errors = bytearray()
        with self._running(argv, argv, b"", timeout) as session:
            for stream, data in session.iter_output():
                if stream == STDOUT:
                    yield data
                else:
                    errors += data
                    del errors[:-_MAX_STDERR_BYTES]
        if status := session.wait_for_exit_status():
            raise self._command_failed_error(argv, status, errors.decode(errors="replace"))

    def write(self, path: str, content: bytes, *, owner: str, mode: int) -> None:
        """Write `content` to `path` atomically. A lost connection leaves the old file in place."""
        argv = host.atomic_write_command(path, size=len(content), owner=owner, mode=mode)
        shown = ("write", path, owner, f"{mode:04o}")
        self._run(argv, shown, stdin=content, timeout=DEFAULT_TIMEOUT, check=True)

    def start_background(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float, guarded: bool = False
    ) -> SshBackgroundProcess:
        command = wrap_with_shared_lock(argv, self.guard if guarded else None)
        with self._link.record_in_journal((shown,)) as record:
            held = self._link.start_background(command, shown, marker=marker, timeout=timeout)
            record.status = 0
            return held

    def _command_failed_error(
        self, argv: Sequence[str], status: int, output: str, stdout: str = ""
    ) -> CommandFailed:
        mask = self._link.journal.mask
        return CommandFailed(self.name, mask(shlex.join(argv)), status, mask(output), mask(stdout))

    @contextmanager
    def _running(
        self, argv: Sequence[str], shown: Sequence[str], stdin: bytes | Iterator[bytes], timeout: float
    ) -> Iterator[CommandSession]:
        """Start `argv`. The block reads its output, and afterwards the command has exited."""
        command = self._link.journal.mask(shlex.join(shown))
        if self.has_lost_lock():
            raise LockLost(self.name, command)
        words = wrap_with_timeout(argv, timeout, guard=self.guard)
        with self._link.record_in_journal(shown) as record:
            started = time.monotonic()
            with self._link.open_command_session(words, timeout, lambda: command) as session:
                record.session = session
                session.send_stdin_and_eof(stdin)
                yield session
                record.status = session.wait_for_exit_status()
            if record.status in TIMEOUT_EXIT_CODES and time.monotonic() - started >= timeout:
                raise self._link.command_timeout_error(command, timeout)
