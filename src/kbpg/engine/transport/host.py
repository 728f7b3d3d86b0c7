"""The interface to a host, implemented over SSH and by the fake host of the tests.

A `Reader` is read-only: it runs shell queries (`read`, many in one script) and opens TCP connections to the host's
services (`open_tcp`). A `Writer` is the only way to change a host. Every command is an argument list, so no value
reaches a shell unquoted, and secrets are passed only on standard input.
"""

import contextlib
import re
import shlex
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, cast

from kbpg.common.errors import HostError, KbpgError, LockLost
from kbpg.common.local import current_username, home_directory, load_host_script
from kbpg.engine.transport.settings import DEFAULT_KEYS, Target, resolve_jump_host, resolve_ssh_target
from kbpg.engine.transport.ssh_config import quote_word
from kbpg.engine.transport.trust import Trust
from kbpg.inventory.hosts import Ssh

# --- Atomic file writes ---


_WRITE_FILE_SCRIPT = load_host_script("write-file.sh")


def atomic_write_command(path: str, *, size: int, owner: str, mode: int) -> tuple[str, ...]:
    """Return the command that replaces `path` with its standard input of `size` bytes.

    `path` is absolute, and `owner` is "uid:gid". The temporary file is created next to `path` with mode 0600, and is
    removed on any failure.
    """
    return ("sh", "-c", _WRITE_FILE_SCRIPT, "write", path, str(size), owner, f"{mode:04o}")


# --- Equivalent ssh command lines ---


def format_ssh_command(name: str, address: str, settings: Ssh, command: str) -> str:
    """Return an `ssh` command line that runs the shell command `command` as root on the host `name`.

    Like kbpg's own connection, it takes settings that the inventory omits from ~/.ssh/config. The host may be listed
    there under another name than the address used here, so all settings are spelled out.
    """
    try:
        target = resolve_ssh_target(name, address, settings)
        jumps = list(target.jumps)
        if settings.jump and "@" not in settings.jump:
            # ssh logs in to a jump host as the local user, but kbpg logs in as root
            login = resolve_jump_host(target, settings.jump, settings).user
            jumps = [settings.jump if login == current_username() else f"{login}@{settings.jump}"]
    except KbpgError:
        # kbpg cannot use this ~/.ssh/config, but ssh may be able to
        return shlex.join(["ssh", name, command])
    words = ["ssh", *(("-p", str(target.port)) if target.port != 22 else ())]
    for key in [target.key] if target.key else target.more_keys:
        # ssh tries its default keys by itself
        words += ["-i", str(key)] if target.key or key.name not in DEFAULT_KEYS else []
    words += ["-J", ",".join(jumps)] if jumps else []
    words += _known_hosts_options(target)
    sudo_prefix = "" if target.user == "root" or not target.sudo else "sudo "
    if sudo_prefix and any(sign in command for sign in ("&", ";", "|", ">")):
        # sudo takes one command; the login shell would run the rest
        command = shlex.join(["sh", "-c", command])
    return shlex.join([*words, f"{target.user}@{target.host}", sudo_prefix + command])


def quote_ssh_option_path(path: Path) -> str:
    """Quote a path as the value of an ssh option, in which spaces separate values and % starts a token."""
    return quote_word(str(path).replace("%", "%%"))


def _known_hosts_options(target: Target) -> list[str]:
    """Return the options for the known_hosts file and host key alias, if they differ from ssh's defaults."""
    own = home_directory()
    words = list[str]()
    if own is None or target.known_hosts[0] != own / ".ssh" / "known_hosts":
        words += ["-o", f"UserKnownHostsFile={quote_ssh_option_path(target.known_hosts[0])}"]
    alias = target.key_name.removeprefix("[").split("]")[0]
    return words if alias == target.host.lower() else [*words, "-o", f"HostKeyAlias={alias}"]


# --- Host interfaces ---


RELEASE_TIMEOUT = 2.0
"""Seconds to wait for a released background command to exit, if it has no work left."""
DEFAULT_TIMEOUT = 60.0
"""Default timeout of a command, in seconds. No command runs without one."""
LOW_PRIORITY = ("nice", "-n", "5")
"""A third of a normal process's CPU share. With less, a busy host could not be diagnosed in time."""


@dataclass(frozen=True)
class Output:
    status: int
    stdout: str
    stderr: str = ""

    @property
    def ok(self) -> bool:
        return self.status == 0


class ShellQuery(Protocol):
    """A read-only shell query. `key` is unique, and `script` is a POSIX sh fragment.

    A query whose precision depends on its duration has a true attribute `is_timed`, and keeps the normal priority.
    """

    @property
    def key(self) -> str: ...

    @property
    def script(self) -> str: ...


@dataclass(frozen=True)
class CombinedQueries:
    """Several queries that share their processes, because starting processes is most of their cost.

    `prepare` is an sh command that does the common work once. If it fails, each query runs its own `script`. `shorts`
    has one fragment per query, in order; each sets `s` to its status and does not exit. The fragments are inserted
    verbatim into one subshell: they share its variables and positional parameters, and a syntax error in one breaks
    the whole script.
    """

    prepare: str
    shorts: tuple[str, ...]


SAME_OUTPUT = 256
"""The status with which a fragment that prints nothing repeats the result of the batch's previous fragment."""


class BatchableQuery(ShellQuery, Protocol):
    """A query that can be batched with others of the same `kind`."""

    @property
    def kind(self) -> str: ...

    @staticmethod
    def together(questions: Sequence[Any]) -> CombinedQueries:
        """Return the batched form of two or more queries."""


class Reader(Protocol):
    """Read-only access to a host.

    `name` is its name in the inventory, and `address` is its address on the cluster network.
    """

    name: str
    address: str
    trust: Trust | None = None
    """The TLS settings for verifying its services, or None if not configured."""
    late_login_seconds: float = 0.0
    """How long the SSH login took if its first attempt timed out, else 0."""
    min_timeout: float = 0.0
    """Seconds that queries allow the host's services at least, whatever their usual timeouts are."""

    def read(
        self, questions: Iterable[ShellQuery], *, timeout: float = DEFAULT_TIMEOUT
    ) -> Mapping[str, Output]:
        """Run all queries as root in one script, and return their output by key.

        The script is sent on standard input, so it may contain a hash key. Raises `HostError`.
        """

    def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        """Open a TCP connection from the host to `address` (default: its own cluster address) and `port`.

        The result behaves like a connected socket. Raises `ConnectionRefusedError` or `TimeoutError` if the port does
        not respond, and `HostError` if the connection to the host is lost.
        """

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        """Listen on a free port on the controller's 127.0.0.1, and forward its connections as `open_tcp` does."""

    def record_in_journal(self, command: Sequence[str], *, status: int | str, seconds: float) -> None:
        """Record in the journal a change that was sent to one of the host's services over such a connection.

        `command` starts with the method or language (PATCH, SQL) and contains no secret. `status` is the response, or
        0 for plain success. A host without a journal does nothing.
        """
        return

    def with_min_timeout(self, seconds: float) -> Reader:
        return self

    def with_output_listener(self, listener: Callable[[], None]) -> Reader:
        """Return a reader that calls `listener` whenever a script of `read` has printed something."""
        return self

    def lower_read_priority(self) -> None:
        """From now on, let the host's services take precedence over the processes that `read` starts."""
        return

    def has_lost_lock(self) -> bool:
        """Return whether kbpg has lost its lock on this host although it is still connected.

        The process that held the lock was killed, so another kbpg may be running. False if no lock was taken.
        """
        return False

    def connection_error(self) -> HostError | None:
        """Return the error if the connection to this host was lost, else None.

        A lost connection is not reopened during a run, so there is no point in waiting for such a host.
        """
        return None


class BackgroundProcess(Protocol):
    """A process on a host that runs until it is released. `answer` is the rest of its marker line."""

    answer: str

    @property
    def alive(self) -> bool:
        """Return whether it is still running, as far as the controller knows."""

    def send(self, data: bytes) -> bool:
        """Write to its standard input without closing it, and return whether that succeeded."""

    def await_output(self, marker: str, seconds: float) -> bool:
        """Return whether it prints `marker` once more within `seconds`. A timeout closes its standard input."""

    def release(self, seconds: float = RELEASE_TIMEOUT) -> str:
        """Close its standard input, wait up to `seconds` for it to exit, and return its remaining output."""


class Writer(Reader, Protocol):
    def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | Iterator[bytes] = b"",
        timeout: float = DEFAULT_TIMEOUT,
        check: bool = True,
    ) -> Output:
        """Run one command as root, for at most `timeout` seconds. `stdin` is never written to the journal.

        The effect of `rm`, `mv` and `ln` is durable. A script must sync the directories that it changes.
        Raises `CommandFailed` on a non-zero exit status if `check` is set, `CommandTimeout` and `ConnectionLost`.
        """

    def stream(self, argv: Sequence[str], *, timeout: float = DEFAULT_TIMEOUT) -> Iterator[bytes]:
        """Run one command as root and yield its standard output. Raises the same errors as `run`."""

    def write(self, path: str, content: bytes, *, owner: str, mode: int) -> None:
        """Write `content` to `path` atomically (temporary file in the same directory, fsync, rename).

        `owner` is numeric, "uid:gid"; the file never exists with a wider mode than `mode`.
        """

    def start_background(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float, guarded: bool = False
    ) -> BackgroundProcess:
        """Start a command as root that runs until its standard input closes, at the latest with this connection.

        Waits up to `timeout` seconds for a line that starts with `marker`. `shown` names the command in errors. A
        `guarded` command prevents others from taking the lock while it runs. Raises `HostError`.
        """


# --- Changes sent to a service ---


@dataclass
class JournalStatus:
    """The status for the journal: 0 on success, else the reason for the failure."""

    status: int | str = "failed"


@contextlib.contextmanager
def journaled_change(
    host: Reader, command: Sequence[str], *, anyway: bool = False
) -> Iterator[JournalStatus]:
    """Record `command` in the journal when the block exits. See `Reader.record_in_journal` for its format.

    The status is 0 if the block succeeds without setting another. Raises `LockLost` before the block if the host's
    lock was lost, unless `anyway` is set, which is for actions that clients are waiting for.
    """
    if not anyway and host.has_lost_lock():
        raise LockLost(host.name, " ".join(command))
    note = JournalStatus()
    started = time.monotonic()
    try:
        yield note
        if note.status == "failed":
            note.status = 0
    finally:
        host.record_in_journal(command, status=note.status, seconds=time.monotonic() - started)


# --- Running many queries in one script ---
# Each fragment runs through `eval` in its own subshell, which contains any `exit`, unbalanced quote, heredoc or
# changed variable; a fork also costs less than another `sh`. After each one, a random boundary is printed on both
# streams, so standard output and standard error stay separate without temporary files. Batchable queries
# (`BatchableQuery`) share one subshell and its processes.


_PREAMBLE = "PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin; LC_ALL=C.UTF-8; GOGC=800; export PATH LC_ALL GOGC"
"""Puts the administration tools on the path and forces English messages, whatever the login environment is.
With GOGC, Docker's client exits before its first garbage collection, which saves a sixth of its CPU time."""


@dataclass(frozen=True)
class Script:
    """A composed script. `text` is sent to `sh -s`, and `keys` identify its queries in the order of their output."""

    text: bytes
    keys: tuple[str, ...]
    boundary: str


class ScriptOutput:
    def __init__(self, script: Script) -> None:
        self._keys = script.keys
        self._stdout = bytearray()
        self._stderr = bytearray()
        self._mark = re.compile(rb"\n" + script.boundary.encode() + rb" (\d+)\n")
        self._error_mark = f"\n{script.boundary}\n".encode()

    def add_output(self, is_stdout: bool, data: bytes) -> bool:
        """Append output, and return whether the result of the last query has arrived."""
        (self._stdout if is_stdout else self._stderr).extend(data)
        return self._stderr.endswith(self._error_mark) and self.is_complete

    @property
    def is_complete(self) -> bool:
        expected = len(self._keys)
        # The cheaper count first: this runs for every chunk of output
        return self._stderr.count(self._error_mark) == expected and self._finished_query_count() == expected

    def current_query_key(self) -> str:
        """Return the key of the running query, or of the first query in the running batch."""
        return self._keys[min(self._finished_query_count(), len(self._keys) - 1)]

    def output_tail(self) -> str:
        """Return the end of the output, for the error message if the script exits early."""
        return bytes(self._stderr or self._stdout)[-500:].decode(errors="replace")

    def outputs_by_key(self) -> dict[str, Output]:
        """Return the output of each query by key. Invalid UTF-8 is replaced."""
        parts = self._mark.split(bytes(self._stdout))
        errors = bytes(self._stderr).split(self._error_mark)
        outputs: list[Output] = []
        for index in range(len(self._keys)):
            output = Output(
                status=int(parts[2 * index + 1]),
                stdout=parts[2 * index].decode(errors="replace"),
                stderr=errors[index].decode(errors="replace"),
            )
            outputs.append(outputs[-1] if output.status == SAME_OUTPUT else output)
        return dict(zip(self._keys, outputs, strict=True))

    def _finished_query_count(self) -> int:
        return len(self._mark.findall(self._stdout))


def compose_script(questions: Sequence[ShellQuery], boundary: str) -> Script:
    """Return the script that runs `questions`. `boundary` is a random word.

    Raises `ValueError` if two queries have the same key.
    """
    keys = [question.key for question in questions]
    if len(set(keys)) != len(keys):
        twice = sorted({key for key in keys if keys.count(key) > 1})
        raise ValueError(f"duplicate query keys: {', '.join(twice)}")
    told = f"told() {{ printf '\\n%s %s\\n' {boundary} $1; printf '\\n%s\\n' {boundary} >&2; }}"
    lines = [_PREAMBLE, told]
    groups = _group_batchable_queries(questions)
    for group in groups:
        lines += (
            _script_lines_for_query(group[0])
            if len(group) == 1
            else _script_lines_for_batch(cast("Sequence[BatchableQuery]", group))
        )
    order = tuple(question.key for group in groups for question in group)
    return Script("\n".join([*lines, "exit 0", ""]).encode(), order, boundary)


def _group_batchable_queries(questions: Iterable[ShellQuery]) -> list[list[ShellQuery]]:
    """Group batchable queries by kind, in order of first appearance. Every other query is a group of its own."""
    groups: dict[tuple[str | None, str | None], list[ShellQuery]] = {}
    for question in questions:
        kind = cast("BatchableQuery", question).kind if hasattr(question, "together") else None
        groups.setdefault((kind, None) if kind else (None, question.key), []).append(question)
    return list(groups.values())


def _script_lines_for_query(question: ShellQuery) -> list[str]:
    return [f"(eval {shlex.quote(question.script)}) </dev/null", "told $?"]


def _script_lines_for_batch(questions: Sequence[BatchableQuery]) -> list[str]:
    joint = questions[0].together(questions)
    shorts = [f"{short}; told $s" for short in joint.shorts]
    alone = [line for question in questions for line in _script_lines_for_query(question)]
    return [f"(if {joint.prepare}; then", *shorts, "else", *alone, "fi) </dev/null"]
