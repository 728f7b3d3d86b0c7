"""A fake host for tests. Its state is in dictionaries, and anything unsupported raises an exception.

The contract tests run against both it and a real host, which keeps the two consistent.
"""

import shlex
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any

from kbpg.common.errors import CommandFailed, HostError
from kbpg.engine.transport.host import DEFAULT_TIMEOUT, RELEASE_TIMEOUT, Output, ShellQuery, Writer
from kbpg.engine.transport.settings import HeldLock
from kbpg.engine.transport.tunnel import PortForward
from kbpg.operations.lockouts import PeersFact
from kbpg.services.path_mtu import PathMtuFact
from kbpg.services.volumes import DataInUseFact, MissingLinkTargetFact
from kbpg.steps.resources.firewall import RulesFact

Program = Callable[["FakeHost", Sequence[str], bytes], Output]
"""A fake program. It receives the host, its arguments without its name, and all of its standard input."""

Answer = Callable[["FakeHost", Any], Output]
"""Answers the queries of one type from the host's state."""

SILENT_BY_DEFAULT = (RulesFact, PeersFact, PathMtuFact, MissingLinkTargetFact, DataInUseFact)
"""Queries of many commands, which print nothing unless a test answers them."""


@dataclass
class FakeFile:
    """A regular file: owner is "uid:gid"."""

    content: bytes
    owner: str = "0:0"
    mode: int = 0o644


@dataclass
class FakeDirectory:
    """A directory: owner is "uid:gid"."""

    owner: str = "0:0"
    mode: int = 0o755


@dataclass
class FakeBackgroundProcess:
    """What `FakeHost.start_background` returns."""

    answer: str
    alive: bool = True
    sent: bytes = b""
    last: str = ""
    """Its last output before it exits."""

    def send(self, data: bytes) -> bool:
        """Record the input."""
        self.sent += data
        return self.alive

    def await_output(self, marker: str, seconds: float) -> bool:
        return self.alive

    def release(self, seconds: float = RELEASE_TIMEOUT) -> str:
        alive, self.alive = self.alive, False
        return self.last if alive else ""


class UnsupportedByFake(LookupError):
    """The fake host does not support this request. Add support for it, or the test would check nothing."""


def _programs() -> dict[str, Program]:

    return dict(PROGRAMS)


@dataclass(eq=False)
class FakeHost(Writer):
    """A host whose state is in dictionaries.

    `programs` are the commands that it can run, by name, and `answers` the queries that it can answer, by type.
    `services` maps each dialled (address, port) to that of a real local listener. `journal` has the argv of every
    command that was run.
    """

    name: str = "fake"
    address: str = "127.0.0.1"
    files: dict[str, FakeFile] = field(default_factory=dict)
    directories: dict[str, FakeDirectory] = field(
        default_factory=lambda: {path: FakeDirectory() for path in ("/", "/etc", "/opt", "/run")}
    )
    containers: dict[str, Any] = field(default_factory=dict)
    images: dict[str, Any] = field(default_factory=dict)
    programs: dict[str, Program] = field(default_factory=_programs)
    answers: dict[type, Answer] = field(default_factory=dict)
    services: dict[tuple[str, int], tuple[str, int]] = field(default_factory=dict)
    journal: list[list[str]] = field(default_factory=list)
    guard: HeldLock | None = None
    held: FakeBackgroundProcess | None = None
    watches: list[FakeBackgroundProcess] = field(default_factory=list)
    ended: HostError | None = None

    def read(
        self, questions: Iterable[ShellQuery], *, timeout: float = DEFAULT_TIMEOUT
    ) -> Mapping[str, Output]:
        """Answer each query by its type. Raises `UnsupportedByFake`, or `ValueError` for a duplicate key."""
        answered: dict[str, Output] = {}
        for question in questions:
            if question.key in answered:
                raise ValueError(f"duplicate query keys: {question.key}")
            answer = next((self.answers[kind] for kind in type(question).mro() if kind in self.answers), None)
            if answer is None and isinstance(question, SILENT_BY_DEFAULT):
                answered[question.key] = Output(0, "", "")
                continue
            if answer is None:
                raise UnsupportedByFake(
                    f"{self.name} cannot answer a {type(question).__name__}: {question.key}"
                )
            answered[question.key] = answer(self, question)
        return answered

    def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        """Connect to the listener that the port is mapped to. Raises `ConnectionRefusedError` if there is none."""
        place = self.services.get((address or self.address, port))
        if place is None:
            raise ConnectionRefusedError(f"{self.name}: nothing answers on {address or self.address}:{port}")
        return socket.create_connection(place, timeout=timeout)

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        """Listen on a free port of 127.0.0.1, and forward its connections as `open_tcp` would."""

        def dial() -> socket.socket:
            stream = self.open_tcp(port, address=address)
            stream.settimeout(None)
            return stream

        return PortForward(dial)

    def has_lost_lock(self) -> bool:
        """Return whether the lock's process has exited."""
        guard = self.guard
        return guard is not None and not guard.alive

    def connection_error(self) -> HostError | None:
        """Return `ended`."""
        return self.ended

    def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | Iterator[bytes] = b"",
        timeout: float = DEFAULT_TIMEOUT,
        check: bool = True,
    ) -> Output:
        """Run a known program. Raises `UnsupportedByFake`, or `CommandFailed` if `check` is set."""
        output = self._execute(argv, stdin)
        if check and not output.ok:
            said = output.stderr or output.stdout
            raise CommandFailed(self.name, shlex.join(argv), output.status, said, output.stdout)
        return output

    def stream(self, argv: Sequence[str], *, timeout: float = DEFAULT_TIMEOUT) -> Iterator[bytes]:
        """Run a known program and yield its output. Raises as `run` does, after the output."""
        output = self._execute(argv, b"")
        if output.stdout:
            yield output.stdout.encode()
        if not output.ok:
            raise CommandFailed(self.name, shlex.join(argv), output.status, output.stderr)

    def write(self, path: str, content: bytes, *, owner: str, mode: int) -> None:
        """Write `content` to `path`. Raises `CommandFailed` if its directory does not exist."""
        shown = ["write", path, owner, f"{mode:04o}"]
        self.journal.append(shown)
        if parent(path) not in self.directories or path in self.directories:
            raise CommandFailed(self.name, shlex.join(shown), 1, f"{path}: no such directory, or it is one")
        self.files[path] = FakeFile(content, owner, mode)

    def start_background(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float, guarded: bool = False
    ) -> FakeBackgroundProcess:
        """Take the host's only lock. The response is "ok", or "held" while another process has it.

        A `guarded` process is not a lock, and is recorded in `watches`.
        """
        if guarded:
            self.watches.append(FakeBackgroundProcess(""))
            return self.watches[-1]
        if self.held is not None and self.held.alive:
            return FakeBackgroundProcess("held")
        self.held = FakeBackgroundProcess("ok")
        return self.held

    def _execute(self, argv: Sequence[str], stdin: bytes | Iterator[bytes]) -> Output:
        self.journal.append(list(argv))
        if "docker-logs" in argv[3:4] and "sh" not in self.programs:
            argv = ["docker", "logs", *argv[4:]]  # what that script runs for an intact log
        program = self.programs.get(argv[0])
        if program is None:
            raise UnsupportedByFake(f"{self.name} cannot run {shlex.join(argv)}")
        return program(self, argv[1:], stdin if isinstance(stdin, bytes) else b"".join(stdin))


def parent(path: str) -> str:
    """Return the directory `path` is in."""
    return str(PurePosixPath(path).parent)


# --- The programs of every fake host: they create, chown, move and remove files and directories -------------


def _install(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """`install -d -o UID -g GID -m MODE PATH...`."""
    options, paths = _options(argv, flags="d", values="ogm")
    if "d" not in options:
        raise UnsupportedByFake(f"install without -d: {shlex.join(argv)}")
    for path in paths:
        if path in host.files:
            return Output(1, "", f"install: {path}: exists and is no directory")
        _make_directories(host, path)
        made = host.directories[path]
        uid, gid = made.owner.split(":")
        made.owner = f"{options.get('o', uid)}:{options.get('g', gid)}"
        made.mode = int(options.get("m", "755"), 8)
    return Output(0, "")


def _mkdir(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """`mkdir -p PATH...`."""
    options, paths = _options(argv, flags="p")
    if "p" not in options:
        raise UnsupportedByFake(f"mkdir without -p: {shlex.join(argv)}")
    for path in paths:
        if path in host.files:
            return Output(1, "", f"mkdir: {path}: File exists")
        _make_directories(host, path)
    return Output(0, "")


def _chown(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """`chown UID:GID PATH...`."""
    owner, *paths = argv
    return _change(host, "chown", paths, lambda node: setattr(node, "owner", owner))


def _chmod(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """`chmod MODE PATH...`, the mode in octal digits."""
    mode, *paths = argv
    return _change(host, "chmod", paths, lambda node: setattr(node, "mode", int(mode, 8)))


def _rm(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """`rm -f PATH...`; directories are refused, as rm does."""
    options, paths = _options(argv, flags="f")
    for path in paths:
        if path in host.directories:
            return Output(1, "", f"rm: cannot remove '{path}': Is a directory")
        if host.files.pop(path, None) is None and "f" not in options:
            return Output(1, "", f"rm: cannot remove '{path}': No such file or directory")
    return Output(0, "")


def _mv(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
    """`mv [-f] [-T] OLD NEW`, for a file, or a directory with its contents."""
    _, (old, new) = _options(argv, flags="fT")
    if old in host.files:
        if new in host.directories:
            new = f"{new}/{PurePosixPath(old).name}"
        host.files[new] = host.files.pop(old)
        return Output(0, "")
    if old not in host.directories:
        return Output(1, "", f"mv: cannot stat '{old}': No such file or directory")
    if new in host.directories:
        raise UnsupportedByFake(f"mv of a directory onto another: {shlex.join(argv)}")
    inside: tuple[dict[str, Any], ...] = (host.files, host.directories)
    for nodes in inside:
        for path in [path for path in nodes if path == old or path.startswith(f"{old}/")]:
            nodes[new + path.removeprefix(old)] = nodes.pop(path)
    return Output(0, "")


def _options(argv: Sequence[str], *, flags: str, values: str = "") -> tuple[dict[str, str], list[str]]:
    options: dict[str, str] = {}
    words = iter(argv)
    rest: list[str] = []
    for word in words:
        if word == "--":
            rest.extend(words)
        elif not word.startswith("-"):
            rest.append(word)
        elif word[1:] in values:
            options[word[1:]] = next(words)
        elif set(word[1:]) <= set(flags):
            options.update(dict.fromkeys(word[1:], ""))
        else:
            raise UnsupportedByFake(f"option {word} in {shlex.join(argv)}")
    return options, rest


def _make_directories(host: FakeHost, path: str) -> None:
    for ancestor in (*reversed(PurePosixPath(path).parents), PurePosixPath(path)):
        host.directories.setdefault(str(ancestor), FakeDirectory())


def _change(
    host: FakeHost, program: str, paths: Sequence[str], change: Callable[[FakeFile | FakeDirectory], None]
) -> Output:
    for path in paths:
        node = host.files.get(path) or host.directories.get(path)
        if node is None:
            return Output(1, "", f"{program}: cannot access '{path}': No such file or directory")
        change(node)
    return Output(0, "")


PROGRAMS: dict[str, Program] = {
    "chmod": _chmod,
    "chown": _chown,
    "install": _install,
    "mkdir": _mkdir,
    "mv": _mv,
    "rm": _rm,
}
"""The programs every fake host starts with; a test adds its own to `host.programs`."""
