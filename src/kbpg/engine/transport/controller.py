"""The controller as a host: commands run locally, as the user who runs kbpg."""

import contextlib
import io
import os
import secrets
import shlex
import signal
import socket
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import IO, cast

from kbpg.common.errors import CommandFailed, CommandTimeout, HostError, describe_os_error
from kbpg.common.parallel import call_later, run_in_background
from kbpg.engine.transport import host
from kbpg.engine.transport.host import DEFAULT_TIMEOUT, BackgroundProcess, Output, ShellQuery, Writer
from kbpg.engine.transport.settings import NullRecorder, Recorder

_READ_SIZE = 1 << 18
"""Bytes read at once from a streamed command."""


class LocalHost(Writer):
    """The controller. `name` and `address` identify it in messages."""

    def __init__(self, journal: Recorder | None = None, *, name: str = "controller") -> None:
        self.name = name
        self.address = "127.0.0.1"
        self._journal = journal or NullRecorder()

    def read(
        self, questions: Iterable[ShellQuery], *, timeout: float = DEFAULT_TIMEOUT
    ) -> Mapping[str, Output]:
        composed = host.compose_script(list(questions), secrets.token_hex(16))
        if not composed.keys:
            return {}
        status, stdout, stderr = self._execute(
            ("sh", "-s"), composed.text, timeout, shown=("read", *composed.keys)
        )
        reading = host.ScriptOutput(composed)
        reading.add_output(True, stdout)
        reading.add_output(False, stderr)
        if status != 0 or not reading.is_complete:
            raise HostError(
                self.name, f"the fact-gathering script exited early at `{reading.current_query_key()}`"
            )
        return reading.outputs_by_key()

    def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | Iterator[bytes] = b"",
        timeout: float = DEFAULT_TIMEOUT,
        check: bool = True,
    ) -> Output:
        status, stdout, stderr = self._execute(argv, stdin, timeout, shown=argv)
        output = Output(status, _decode_output(stdout), _decode_output(stderr))
        if check and not output.ok:
            raise self._command_failed_error(argv, status, output.stderr or output.stdout, output.stdout)
        return output

    def stream(self, argv: Sequence[str], *, timeout: float = DEFAULT_TIMEOUT) -> Iterator[bytes]:
        started = time.monotonic()
        process = self._start_process(argv)
        late = call_later(timeout, _kill_process_group, process)
        try:
            _require_pipe(process.stdin).close()
            # Unbuffered: a thread that holds the buffer's lock when Python exits would make it abort
            reader = run_in_background(cast("io.BufferedReader[io.FileIO]", process.stderr).raw.readall)
            while chunk := os.read(_require_pipe(process.stdout).fileno(), _READ_SIZE):
                yield chunk
            process.wait()
            errors = reader.result()
        finally:
            late.cancel()
            _kill_and_close_pipes(process)
            seconds = time.monotonic() - started
            status = _shell_exit_status(process.wait())
            self._journal.record(self.name, tuple(argv), status=status, seconds=seconds)
        if seconds >= timeout:
            raise self._command_timeout_error(argv, timeout)
        if status != 0:
            raise self._command_failed_error(argv, status, _decode_output(errors))

    def write(self, path: str, content: bytes, *, owner: str, mode: int) -> None:
        argv = host.atomic_write_command(path, size=len(content), owner=owner, mode=mode)
        shown = ("write", path, owner, f"{mode:04o}")
        status, _, stderr = self._execute(argv, content, DEFAULT_TIMEOUT, shown=shown)
        if status != 0:
            raise self._command_failed_error(shown, status, _decode_output(stderr))

    def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        """Open a TCP connection to a local port. Other addresses are rejected."""
        if address not in (None, "127.0.0.1", "::1"):
            raise HostError(
                self.name, f"cannot connect to {address}: only loopback addresses are supported here"
            )
        return socket.create_connection((address or self.address, port), timeout=timeout)

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        raise HostError(self.name, f"cannot forward port {port}: it is already local")

    def record_in_journal(self, command: Sequence[str], *, status: int | str, seconds: float) -> None:
        self._journal.record(self.name, command, status=status, seconds=seconds)

    def start_background(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float, guarded: bool = False
    ) -> BackgroundProcess:
        """Raise `HostError`: nothing on the controller needs to outlive kbpg."""
        raise HostError(self.name, f"background commands are not supported on the controller: {shown}")

    # --- Processes ---

    def _execute(
        self, argv: Sequence[str], stdin: bytes | Iterator[bytes], timeout: float, *, shown: Sequence[str]
    ) -> tuple[int, bytes, bytes]:
        started = time.monotonic()
        status: int | str = "failed"
        process = self._start_process(argv)
        try:
            feeder = run_in_background(_write_stdin, process.stdin, stdin)
            process.stdin = None  # otherwise communicate() closes it at once
            stdout, stderr = process.communicate(timeout=timeout)
            status = _shell_exit_status(process.returncode)
            feeder.result()
        except subprocess.TimeoutExpired as exc:
            status = "timeout"
            raise self._command_timeout_error(shown, timeout) from exc
        finally:
            _kill_and_close_pipes(process)
            self._journal.record(self.name, tuple(shown), status=status, seconds=time.monotonic() - started)
        return int(status), stdout, stderr

    def _start_process(self, argv: Sequence[str]) -> subprocess.Popen[bytes]:
        pipe = subprocess.PIPE
        environment = {**os.environ, "LC_ALL": "C.UTF-8"}
        try:
            # A new session, so that the whole process group can be killed on timeout
            return subprocess.Popen(
                list(argv), stdin=pipe, stdout=pipe, stderr=pipe, env=environment, start_new_session=True
            )
        except OSError as exc:
            raise HostError(self.name, f"could not run {argv[0]}: {describe_os_error(exc)}") from exc

    def _command_failed_error(
        self, argv: Sequence[str], status: int, output: str, stdout: str = ""
    ) -> CommandFailed:
        mask = self._journal.mask
        return CommandFailed(self.name, mask(shlex.join(argv)), status, mask(output), mask(stdout))

    def _command_timeout_error(self, argv: Sequence[str], timeout: float) -> CommandTimeout:
        command = self._journal.mask(shlex.join(argv))
        return CommandTimeout(self.name, f"`{command}` timed out after {timeout:g} s")


def _write_stdin(pipe: IO[bytes], stdin: bytes | Iterator[bytes]) -> None:
    """Write in chunks, because an image may not fit into memory twice, until the process closes the pipe."""
    with contextlib.suppress(BrokenPipeError), pipe:
        for chunk in (stdin,) if isinstance(stdin, bytes) else stdin:
            pipe.write(chunk)


def _shell_exit_status(code: int) -> int:
    """Return the exit status as a shell reports it: 128 + n after signal n."""
    return 128 - code if code < 0 else code


def _kill_process_group(process: subprocess.Popen[bytes]) -> None:
    """Kill the process group, and leave the pipes open for their readers."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def _kill_and_close_pipes(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        _kill_process_group(process)
        process.wait()
    for pipe in (process.stdin, process.stdout, process.stderr):
        if pipe:
            pipe.close()


def _require_pipe(pipe: IO[bytes] | None) -> IO[bytes]:
    assert pipe is not None  # noqa: S101 (all three are pipes)
    return pipe


def _decode_output(data: bytes) -> str:
    return data.decode(errors="replace")
