"""The one abstraction: a resource says what it wants, recognises what is, and can fix the difference.

Plan, apply, verify and drift detection are the same comparison of two flat mappings, used in different ways.
Nothing here does anything: side effects are in `Resource.fix` alone, and the engine decides when.
"""

from __future__ import annotations

import shlex
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import Enum, IntEnum, StrEnum
from typing import TYPE_CHECKING, Final, Protocol

from kbpg.engine.facts import ByHost, Fact, Facts
from kbpg.errors import HostError
from kbpg.hosts.host import DEFAULT_TIMEOUT, Holding, Output, Question, Writer
from kbpg.local import poll

if TYPE_CHECKING:
    from kbpg.engine.context import Context


# --- Where a fix works: the hosts it may change, what is known of them, and a record of what it ran ---


INTERVAL = 0.25
"""Seconds between two looks of a wait."""


class Recorded(Writer):
    """A writer that remembers the commands it ran, for the message when they did not help."""

    def __init__(self, host: Writer) -> None:
        self._host = host
        self.name = host.name
        self.address, self.trust = host.address, host.trust
        self.ran: list[str] = []

    def read(
        self, questions: Iterable[Question], *, timeout: float = DEFAULT_TIMEOUT
    ) -> Mapping[str, Output]:
        """Answer questions, as the host does."""
        return self._host.read(questions, timeout=timeout)

    def dial(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        """Open a stream, as the host does."""
        return self._host.dial(port, address=address, timeout=timeout)

    def forward(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        """Forward a port, as the host does."""
        return self._host.forward(port, address=address)

    def note(self, command: Sequence[str], *, status: int | str, seconds: float) -> None:
        """Write into the journal, as the host does."""
        self._host.note(command, status=status, seconds=seconds)

    def lock_lost(self) -> bool:
        """Return whether the host's lock is gone, as the host does."""
        return self._host.lock_lost()

    def connection_error(self) -> HostError | None:
        """Return why the host can be asked nothing more, as the host does."""
        return self._host.connection_error()

    def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | Iterator[bytes] = b"",
        timeout: float = DEFAULT_TIMEOUT,
        check: bool = True,
    ) -> Output:
        """Run a command and remember it with its exit code."""
        self.ran.append(f"`{shlex.join(argv)}`")
        output = self._host.run(argv, stdin=stdin, timeout=timeout, check=check)
        self.ran[-1] += f", exit {output.status}"
        return output

    def stream(self, argv: Sequence[str], *, timeout: float = DEFAULT_TIMEOUT) -> Iterator[bytes]:
        """Stream a command's output and remember the command."""
        self.ran.append(f"`{shlex.join(argv)}`")
        return self._host.stream(argv, timeout=timeout)

    def write(self, path: str, content: bytes, *, owner: str, mode: int) -> None:
        """Write a file and remember its path."""
        self.ran.append(f"write {path}")
        self._host.write(path, content, owner=owner, mode=mode)

    def hold(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float, guarded: bool = False
    ) -> Holding:
        """Start what is held, and remember what it is called."""
        self.ran.append(f"`{shown}`")
        return self._host.hold(argv, shown=shown, marker=marker, timeout=timeout, guarded=guarded)


Refresh = Callable[[ByHost], None]


@dataclass
class Site:
    """What `Resource.fix` gets.

    `place` is a host's name, CLUSTER or CONTROLLER; `hosts` are all connected hosts by name; `controller`
    is where kbpg runs. `heed` is called at every look: it raises where the run has to stop.
    """

    place: str
    hosts: Mapping[str, Writer]
    controller: Writer
    context: Context
    facts: Facts
    refresh: Refresh
    say: Callable[[str], None]
    heed: Callable[[], None] = lambda: None

    @property
    def host(self) -> Writer:
        """Return the host that this place is."""
        return self.hosts[self.place]

    def look(self, wanted: ByHost) -> Facts:
        """Ask the facts of each host again, all side by side, and return the view with the new answers."""
        self.heed()
        self.refresh(wanted)
        return self.facts

    def poll(
        self,
        seconds: float = 0.0,
        *,
        each: Collection[str] = (),
        some: Collection[str] = (),
        over: Callable[[], bool] | None = None,
    ) -> Iterator[None]:
        """Yield for each look of a wait of so many seconds: at once, then every `INTERVAL`, last after the deadline.

        `over` says instead when it ends, where that is decided on the way.

        The wait needs `each` of these hosts, and one of `some`: raises the `HostError` of one that it needs and whose
        connection has ended, after a look in vain. Hosts that were not connected to begin with do not count.
        """
        for _ in poll(seconds, INTERVAL, over=over):
            yield
            self.require_connected(each)
            ended = [self.hosts[name].connection_error() for name in some if name in self.hosts]
            if all(ended):
                self.require_connected(some)

    def require_connected(self, names: Iterable[str]) -> None:
        """Raise the `HostError` of the first of these hosts whose connection has ended."""
        for name in names:
            if name in self.hosts and (reason := self.hosts[name].connection_error()):
                raise reason

    def at(self, place: str) -> Site:
        """Return the same site seen from another place."""
        return Site(
            place,
            self.hosts,
            self.controller,
            self.context,
            self.facts.at(place),
            self.refresh,
            self.say,
            self.heed,
        )


# --- What can be wanted, and in which stages and steps it is compared and fixed ---


Value = str | int | bool
State = Mapping[str, Value]
"""Flat, comparable, printable; never a secret."""


class Absent(Enum):
    """The state of what is not there."""

    ABSENT = "absent"

    def __str__(self) -> str:
        return "absent"


ABSENT: Final = Absent.ABSENT


@dataclass(frozen=True)
class Unknown:
    """The state of what cannot be read now, and why ("waits for PostgreSQL")."""

    reason: str


Want = State | Absent
Have = State | Absent | Unknown

CLUSTER: Final = "cluster"
"""The place of what exists once, on whichever host leads."""
CONTROLLER: Final = "controller"
"""The place of what exists where kbpg runs."""


class Impact(IntEnum):
    """What a change does to clients, worst last."""

    NONE = 0
    RELOAD = 1
    RESTART = 2
    SWITCHOVER = 3

    def __str__(self) -> str:
        return self.name.lower()


class Status(StrEnum):
    """How a resource ended, or stands."""

    OK = "ok"
    CHANGED = "changed"
    DIFFERS = "differs"
    FAILED = "failed"
    UNKNOWN = "unknown"
    NOT_ATTEMPTED = "not attempted"


@dataclass(frozen=True)
class Change:
    """What is, what must be: the difference that a fix has to remove."""

    have: Have
    want: Want

    def names(self) -> list[str]:
        """Return the names of the values that differ, in the order of `want`."""
        have = self.have if isinstance(self.have, Mapping) else {}
        want = self.want if isinstance(self.want, Mapping) else {}
        names = [*want, *(name for name in have if name not in want)]
        return [name for name in names if have.get(name) != want.get(name)]

    def only(self, *names: str) -> bool:
        """Return whether nothing but `names` differs between two present states."""
        both = isinstance(self.have, Mapping) and isinstance(self.want, Mapping)
        return both and set(self.names()) <= set(names)

    def lines(self) -> list[str]:
        """Return the difference as text, one line a value: `mode: 0755 → 0700`."""
        if isinstance(self.have, Unknown):
            return [f"not known yet: {self.have.reason}"]
        if not isinstance(self.have, Mapping):
            return ["create"]
        if not isinstance(self.want, Mapping):
            return ["remove"]
        return [f"{k}: {self.have.get(k, 'none')} → {self.want.get(k, 'none')}" for k in self.names()]


Undo = Callable[["Site"], None]
"""Takes a fix back, at its place. Raises `KbpgError`."""


class Resource(ABC):
    """One thing that must be so.

    `id` names it within its place ("file:/opt/keybuzz/haproxy/haproxy.cfg"). `want` and `have` are pure; they
    may raise `NotKnown`, which the engine turns into `Unknown`.
    """

    id: str
    facts: tuple[Fact[object], ...] = ()
    waits: bool = False
    """Whether `fix` is also for a state that cannot be read yet: it waits until it can."""
    writes: tuple[str, ...] = ()
    """Files on the host that `fix` replaces or removes: what takes it back puts them back."""
    marker: str | None = None
    """The file that notes what a program has loaded, where that program reads `writes`, or `fix` makes it do so."""
    loads: bool = False
    """Whether `fix` lets that program load its files: only from then on a change of them can do harm."""

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Return where each fact is read: at the place, or on every db host for the cluster."""
        names = context.db_names if place == CLUSTER else [place]
        return [(name, fact) for name in names for fact in self.facts]

    @abstractmethod
    def want(self, facts: Facts) -> Want:
        """Return what must be; may depend on facts (memory decides shared_buffers)."""

    @abstractmethod
    def have(self, facts: Facts) -> Want:
        """Return what is."""

    @abstractmethod
    def fix(self, site: Site, change: Change) -> None:
        """Remove the difference. The only place with side effects. Raises `KbpgError`."""

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return what the fix will do to clients."""
        return Impact.NONE

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return the difference as lines to show."""
        return change.lines()

    def advice(self, facts: Facts) -> str | None:
        """Return the hint for a difference that stayed after its fix; None where there is nothing to say."""
        return None

    def remarks(self, facts: Facts) -> list[str]:
        """Return what is worth a line though nothing differs; `plan` shows it."""
        return []

    def warnings(self, site: Site) -> list[str]:
        """Return why the fix is likely to fail. Only `plan` calls this, and only if there is a difference."""
        return []

    def evidence(self, site: Site) -> list[str]:
        """Return what explains a failure, such as the last lines of a log; called after one."""
        return []

    def undo(self, site: Site, change: Change) -> Undo | None:
        """Return, before the fix, what takes it back once `writes` are as they were; None where nothing does."""
        return None


@dataclass(frozen=True)
class Placed:
    """A resource and where it belongs: a host's name, `CLUSTER` or `CONTROLLER`."""

    place: str
    resource: Resource


@dataclass(frozen=True)
class Stage:
    """Resources that are compared and fixed together: per place in order, the places side by side.

    `requirement`: compared for all steps before anything changes; a difference, or a state that cannot be
    read, stops the run. `unlimited`: compared on every host, also those that `--limit` leaves out.
    """

    title: str
    items: tuple[Placed, ...]
    rollout: Rollout | None = None
    requirement: bool = False
    unlimited: bool = False


@dataclass(frozen=True)
class Step:
    """A numbered phase of the installation: a pure function from the context to stages."""

    number: int
    name: str
    summary: str
    stages: Callable[[Context], Sequence[Stage]]

    @property
    def label(self) -> str:
        """Return the number and the name, as shown everywhere: `03 haproxy`."""
        return f"{self.number:02d} {self.name}"


# --- In which order the hosts of a stage are changed, and what must hold before and after each ---


class Rollout(Protocol):
    """The order of a stage's hosts; `facts` are read on every db host before `waves` is asked."""

    facts: tuple[Fact[object], ...]

    def waves(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        """Return the places in groups; a group is changed side by side, the groups one after another."""
        ...

    def before(self, site: Site, impact: Impact) -> None:
        """Make sure that the host may be changed with this impact now, or raise `KbpgError`."""
        ...

    def after(self, site: Site, impact: Impact) -> None:
        """Wait until the host is back and the next may follow, or raise `KbpgError`."""
        ...


class AllAtOnce:
    """Every host side by side."""

    facts: tuple[Fact[object], ...] = ()

    def waves(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        """Return one group with every place."""
        return [list(impacts)]

    def before(self, site: Site, impact: Impact) -> None:
        """Nothing has to hold."""

    def after(self, site: Site, impact: Impact) -> None:
        """Nothing has to hold."""
