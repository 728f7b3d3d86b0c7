"""What kbpg needs of a host: the port behind which SSH, and the fake of the tests, stand.

A `Reader` only looks: it answers shell questions (`read`, many in one execution) and opens TCP streams to
the host's services (`dial`). A `Writer` is the only way to change a host: every command is an argument list,
so no value ever reaches a shell unquoted, and what is secret travels by standard input alone.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import socket
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, cast

from kbpg.errors import KbpgError, LockLost
from kbpg.hosts.settings import DEFAULT_KEYS, HostSshSettings, Target, resolve, resolve_jump
from kbpg.local import home, user

if TYPE_CHECKING:
    from pathlib import Path

    from kbpg.errors import HostError
    from kbpg.hosts.trust import Trust


# --- The command that puts a file in place atomically, from its standard input ---


_SCRIPT = """\
set -eu
umask 077
t=$(mktemp "$1.XXXXXXXX")
trap 'rm -f "$t"' EXIT
trap 'exit 1' HUP INT PIPE TERM
cat >"$t"
if [ "$(stat -c %s "$t")" != "$2" ]; then echo "the content did not arrive whole" >&2; exit 1; fi
chown "$3" "$t"
chmod "$4" "$t"
sync "$t"
mv -fT "$t" "$1"
sync "${1%/*}/"
"""
# The size is checked because a connection that breaks looks like the end of the content.
# `sync FILE` is fsync(2) since coreutils 8.24; the directory's makes the rename last.


def write_command(path: str, *, size: int, owner: str, mode: int) -> tuple[str, ...]:
    """Return the command that replaces `path` by its standard input of `size` bytes.

    `path` is absolute, `owner` "uid:gid". The temporary file is 0600 and beside `path`; it is removed when
    anything fails.
    """
    return ("sh", "-c", _SCRIPT, "write", path, str(size), owner, f"{mode:04o}")


# --- The ssh command that does by hand what kbpg does ---


def ssh_command(name: str, address: str, settings: HostSshSettings, command: str) -> str:
    """Return an `ssh` that runs the shell command `command` as root on the host `name`.

    Like kbpg's own connection it takes what the inventory leaves open from ~/.ssh/config, where the host may stand
    under another name than the address that is dialled here: so all of it is spelled out.
    """
    try:
        target = resolve(name, address, settings)
        jumps = list(target.jumps)
        if settings.jump and "@" not in settings.jump:
            # ssh goes there as whoever calls it, kbpg as root
            login = resolve_jump(target, settings.jump, settings).user
            jumps = [settings.jump if login == user() else f"{login}@{settings.jump}"]
    except KbpgError:
        # A ~/.ssh/config that kbpg cannot use: ssh itself may
        return shlex.join(["ssh", name, command])
    words = ["ssh", *(("-p", str(target.port)) if target.port != 22 else ())]
    for key in [target.key] if target.key else target.more_keys:
        # ssh tries its default keys by itself
        words += ["-i", str(key)] if target.key or key.name not in DEFAULT_KEYS else []
    words += ["-J", ",".join(jumps)] if jumps else []
    words += _known_as(target)
    rights = "" if target.user == "root" or not target.sudo else "sudo "
    if rights and any(sign in command for sign in ("&", ";", "|", ">")):
        # sudo takes one command, the shell before it would run the rest
        command = shlex.join(["sh", "-c", command])
    return shlex.join([*words, f"{target.user}@{target.host}", rights + command])


def as_option(path: Path) -> str:
    """Return a path as one value of an option of ssh: it splits at spaces, and % is the start of a token."""
    text = str(path).replace("%", "%%")
    if not any(sign in text for sign in " \t\"'\\#"):
        return text
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _known_as(target: Target) -> list[str]:
    """Return the options for a file of known hosts, and a name in it, that ssh would not use by itself."""
    own, words = home(), list[str]()
    if own is None or target.known_hosts[0] != own / ".ssh" / "known_hosts":
        words += ["-o", f"UserKnownHostsFile={as_option(target.known_hosts[0])}"]
    alias = target.key_name.removeprefix("[").split("]")[0]
    return words if alias == target.host.lower() else [*words, "-o", f"HostKeyAlias={alias}"]


# --- What every host can do, however it is reached: answer questions, run commands, take files ---


RELEASE_TIMEOUT = 2.0
"""Seconds a released command may take to end, where it has nothing left to do."""
DEFAULT_TIMEOUT = 60.0
"""Seconds a command may take when nobody said otherwise: it never waits for ever."""


@dataclass(frozen=True)
class Output:
    """What a command left behind: exit status, what it printed, and how long it took in seconds."""

    status: int
    stdout: str
    stderr: str = ""
    seconds: float = 0.0

    @property
    def ok(self) -> bool:
        """Return whether the command ended with exit status 0."""
        return self.status == 0


class Question(Protocol):
    """One read-only question to a host's shell: `key` is unique, `script` is a POSIX sh fragment."""

    @property
    def key(self) -> str: ...

    @property
    def script(self) -> str: ...


@dataclass(frozen=True)
class Joint:
    """Several questions that share their processes on the host, which cost it more than what they print.

    `prepare` is an sh command that does once what all of them need; where it fails, each is asked by its own
    `script`. `shorts` are fragments, one a question and in their order, that set `s` to the status and do not exit.
    They stand in the script as they are, in one subshell: they share its variables and positional parameters, and a
    mistake in the syntax of one spoils the script.
    """

    prepare: str
    shorts: tuple[str, ...]


class Sociable(Question, Protocol):
    """A question that can be asked together with others whose `kind` is the same."""

    @property
    def kind(self) -> str: ...

    @staticmethod
    def together(questions: Sequence[Any]) -> Joint:
        """Return how to ask all of them, two at least."""
        ...


class Reader(Protocol):
    """A host that can be looked at.

    `name` is the inventory's, `address` the one on the cluster network.
    """

    name: str
    address: str
    trust: Trust | None = None
    """How its services prove who they are; None where nobody said."""

    def read(
        self, questions: Iterable[Question], *, timeout: float = DEFAULT_TIMEOUT
    ) -> Mapping[str, Output]:
        """Answer all questions as root, in one execution; keys are the questions' keys.

        The composed script travels by standard input, so it may hold a hash key. Raises `HostError`.
        """
        ...

    def dial(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        """Open a TCP stream, from the host, to `address` (default: its own cluster address) and `port`.

        What returns behaves like a connected socket. Raises `ConnectionRefusedError` or `TimeoutError` when
        nothing answers there, `HostError` when the host itself is lost.
        """
        ...

    def forward(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        """Listen on a free port of 127.0.0.1 of the controller and pass connections on, as `dial` would."""
        ...

    def note(self, command: Sequence[str], *, status: int | str, seconds: float) -> None:
        """Write into the journal what a service of the host was asked to change through such a stream.

        `command` begins with the service's language (PATCH, SQL) and holds no secret; `status` is its answer, 0 where
        it has none but "done". A host without a journal does nothing.
        """
        return

    def lock_lost(self) -> bool:
        """Return whether this host was locked for kbpg, and is no more although it is still connected.

        Somebody has ended the process that held the lock, and another kbpg may be at work. Where nothing was locked
        nothing is lost.
        """
        return False

    def connection_error(self) -> HostError | None:
        """Return why this host can be asked nothing more, None where it can.

        A connection that has ended is not made again in the same run: what waits for this host waits for nothing.
        """
        return None


class Holding(Protocol):
    """A process on a host that runs until it is let go; `answer` is what it said first."""

    answer: str

    @property
    def alive(self) -> bool:
        """Return whether it still runs, as far as is known here."""
        ...

    def send(self, data: bytes) -> bool:
        """Write to its standard input, which stays open; return whether that could be done."""
        ...

    def release(self, seconds: float = RELEASE_TIMEOUT) -> str:
        """End its standard input, wait so many seconds at most for its end, and return what it printed since."""
        ...


class Writer(Reader, Protocol):
    """A host that may be changed."""

    def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | Iterator[bytes] = b"",
        timeout: float = DEFAULT_TIMEOUT,
        check: bool = True,
    ) -> Output:
        """Run one command as root, `stdin` (never journalled) on its standard input, until `timeout` seconds.

        Raises `CommandFailed` on a non-zero exit when `check`, `CommandTimeout`, `ConnectionLost`.
        """
        ...

    def stream(self, argv: Sequence[str], *, timeout: float = DEFAULT_TIMEOUT) -> Iterator[bytes]:
        """Run one command as root and yield what it writes to standard output; raise like `run`."""
        ...

    def write(self, path: str, content: bytes, *, owner: str, mode: int) -> None:
        """Put `content` at `path` atomically (temporary file beside it, fsync, rename).

        `owner` is numeric, "uid:gid"; the file never exists with a wider mode than `mode`.
        """
        ...

    def hold(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float, guarded: bool = False
    ) -> Holding:
        """Start a command as root that runs until its standard input ends, as it does with this connection.

        Waits `timeout` seconds at most for the line that begins with `marker`; `shown` is what errors call it.
        What is `guarded` keeps others from taking the lock while it runs. Raises `HostError`.
        """
        ...


# --- Changes sent to a service, such as an SQL statement: made under the lock, noted in the journal ---


@dataclass
class JournalNote:
    """What the journal will say of it: 0 once it was done, else why not."""

    status: int | str = "failed"


@contextlib.contextmanager
def noted(host: Reader, command: Sequence[str], *, anyway: bool = False) -> Iterator[JournalNote]:
    """Note `command` in the journal when the block ends, however it ends; `Reader.note` says what it may hold.

    The status is 0 when the block ends well, unless it has set another. Raises `LockLost` before the block where the
    host's lock is held no more; not so for what is done `anyway`, as clients wait for it.
    """
    if not anyway and host.lock_lost():
        raise LockLost(host.name, " ".join(command))
    note, started = JournalNote(), time.monotonic()
    try:
        yield note
        if note.status == "failed":
            note.status = 0
    finally:
        host.note(command, status=note.status, seconds=time.monotonic() - started)


# --- Many questions in one execution: the sh script that asks them, and the reading of what it prints ---
# Each fragment runs by `eval` in a subshell of its own: `exit`, an unbalanced quote, a heredoc or a changed
# variable stays inside it, and a fork costs less than another `sh`. After each one, a boundary nobody can guess
# is printed on both streams, so standard output and standard error stay apart without temporary files. Questions
# that can be asked together (`Sociable`) share one subshell, and the processes that answer them.


_PREAMBLE = "PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin; LC_ALL=C.UTF-8; export PATH LC_ALL"
"""Administration tools are found, and messages come in English, whatever the login's environment is."""


@dataclass(frozen=True)
class Script:
    """A composed script: `text` goes to `sh -s`, `keys` are its questions in the order of their answers."""

    text: bytes
    keys: tuple[str, ...]
    boundary: str


class ScriptAnswers:
    """The answers to a script as they come in."""

    def __init__(self, script: Script) -> None:
        self._keys = script.keys
        self._stdout = bytearray()
        self._stderr = bytearray()
        self._mark = re.compile(rb"\n" + script.boundary.encode() + rb" (\d+)\n")
        self._error_mark = f"\n{script.boundary}\n".encode()

    def add(self, is_stdout: bool, data: bytes) -> bool:
        """Take in what was printed; return whether the last answer is there."""
        (self._stdout if is_stdout else self._stderr).extend(data)
        return self._stderr.endswith(self._error_mark) and self.complete

    @property
    def complete(self) -> bool:
        """Return whether every question has been answered, on both streams."""
        wanted = len(self._keys)
        # The quick count first: this is asked each time that something is printed
        return self._stderr.count(self._error_mark) == wanted and self._answered() == wanted

    def current(self) -> str:
        """Return the key of the question that is being answered, or of the first of those that are asked together."""
        return self._keys[min(self._answered(), len(self._keys) - 1)]

    def last_words(self) -> str:
        """Return the last of what was printed, for the message when the script broke off."""
        return bytes(self._stderr or self._stdout)[-500:].decode(errors="replace")

    def answers(self, seconds: float) -> dict[str, Output]:
        """Return each question's answer, by key; bytes that are not UTF-8 are replaced."""
        parts = self._mark.split(bytes(self._stdout))
        errors = bytes(self._stderr).split(self._error_mark)
        return {
            key: Output(
                status=int(parts[2 * index + 1]),
                stdout=parts[2 * index].decode(errors="replace"),
                stderr=errors[index].decode(errors="replace"),
                seconds=seconds,
            )
            for index, key in enumerate(self._keys)
        }

    def _answered(self) -> int:
        return len(self._mark.findall(self._stdout))


def compose(questions: Sequence[Question], boundary: str) -> Script:
    """Return the script that answers `questions`; `boundary` is a random word.

    Raises `ValueError` when two questions have one key.
    """
    keys = [question.key for question in questions]
    if len(set(keys)) != len(keys):
        twice = sorted({key for key in keys if keys.count(key) > 1})
        raise ValueError(f"one key for several questions: {', '.join(twice)}")
    told = f"told() {{ printf '\\n%s %s\\n' {boundary} $1; printf '\\n%s\\n' {boundary} >&2; }}"
    lines = [_PREAMBLE, told]
    groups = _groups(questions)
    for group in groups:
        lines += _alone(group[0]) if len(group) == 1 else _together(cast("Sequence[Sociable]", group))
    order = tuple(question.key for group in groups for question in group)
    return Script("\n".join([*lines, "exit 0", ""]).encode(), order, boundary)


def _groups(questions: Iterable[Question]) -> list[list[Question]]:
    """Return questions of one kind together, in the order of the first of each; any other by itself."""
    groups: dict[tuple[str | None, str | None], list[Question]] = {}
    for question in questions:
        kind = cast("Sociable", question).kind if hasattr(question, "together") else None
        groups.setdefault((kind, None) if kind else (None, question.key), []).append(question)
    return list(groups.values())


def _alone(question: Question) -> list[str]:
    return [f"(eval {shlex.quote(question.script)}) </dev/null", "told $?"]


def _together(questions: Sequence[Sociable]) -> list[str]:
    joint = questions[0].together(questions)
    shorts = [f"{short}; told $s" for short in joint.shorts]
    alone = [line for question in questions for line in _alone(question)]
    return [f"(if {joint.prepare}; then", *shorts, "else", *alone, "fi) </dev/null"]
