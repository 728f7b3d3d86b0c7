"""The resource model: a resource declares its desired state, reads its actual state, and fixes the difference.

Plan, apply, verify and drift detection all use the same comparison of two flat mappings. Side effects are confined to
`Resource.fix`, and the engine decides when to call it.
"""

import shlex
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from enum import Enum, IntEnum, StrEnum
from typing import Final, Protocol, runtime_checkable

from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactsByHost
from kbpg.engine.transport.host import DEFAULT_TIMEOUT, BackgroundProcess, Output, ShellQuery, Writer
lazy from kbpg.inventory.admissions import Admission

# --- Runtime ---


POLL_INTERVAL = 0.25
"""Seconds between polls."""


class RecordingWriter(Writer):
    """A writer that records the commands it runs, for the error message if a fix has no effect."""

    def __init__(self, host: Writer) -> None:
        self._host = host
        self.name = host.name
        self.address = host.address
        self.trust = host.trust
        self.ran: list[str] = []

    def read(
        self, questions: Iterable[ShellQuery], *, timeout: float = DEFAULT_TIMEOUT
    ) -> Mapping[str, Output]:
        return self._host.read(questions, timeout=timeout)

    def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        return self._host.open_tcp(port, address=address, timeout=timeout)

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        return self._host.forward_port(port, address=address)

    def record_in_journal(self, command: Sequence[str], *, status: int | str, seconds: float) -> None:
        self._host.record_in_journal(command, status=status, seconds=seconds)

    def has_lost_lock(self) -> bool:
        return self._host.has_lost_lock()

    def connection_error(self) -> HostError | None:
        return self._host.connection_error()

    def run(
        self,
        argv: Sequence[str],
        *,
        stdin: bytes | Iterator[bytes] = b"",
        timeout: float = DEFAULT_TIMEOUT,
        check: bool = True,
    ) -> Output:
        self.ran.append(f"`{shlex.join(argv)}`")
        output = self._host.run(argv, stdin=stdin, timeout=timeout, check=check)
        self.ran[-1] += f", exit {output.status}"
        return output

    def stream(self, argv: Sequence[str], *, timeout: float = DEFAULT_TIMEOUT) -> Iterator[bytes]:
        self.ran.append(f"`{shlex.join(argv)}`")
        return self._host.stream(argv, timeout=timeout)

    def write(self, path: str, content: bytes, *, owner: str, mode: int) -> None:
        self.ran.append(f"write {path}")
        self._host.write(path, content, owner=owner, mode=mode)

    def start_background(
        self, argv: Sequence[str], *, shown: str, marker: str, timeout: float, guarded: bool = False
    ) -> BackgroundProcess:
        self.ran.append(f"`{shown}`")
        return self._host.start_background(argv, shown=shown, marker=marker, timeout=timeout, guarded=guarded)


RefreshFacts = Callable[[FactsByHost], None]


@dataclass
class Runtime:
    """The environment in which `Resource.fix` runs: hosts, facts and progress output.

    `place` is a host name, CLUSTER or CONTROLLER. `hosts` are all connected hosts by name, and `controller` is the
    machine that runs kbpg. `heed` is called before every refresh of facts, and raises if the run must stop.
    `expect_downtime` announces that writes may wait for this many seconds from now, on top of what was planned.
    """

    place: str
    hosts: Mapping[str, Writer]
    controller: Writer
    context: Context
    facts: Facts
    refresh: RefreshFacts
    report: Callable[[str], None]
    heed: Callable[[], None] = lambda: None
    expect_downtime: Callable[[float], None] = lambda _: None

    @property
    def host(self) -> Writer:
        return self.hosts[self.place]

    def refresh_facts(self, queries: FactsByHost) -> Facts:
        """Query these facts again, on all hosts in parallel, and return the updated view."""
        self.heed()
        self.refresh(queries)
        return self.facts

    def read[T](self, fact: Fact[T], host: str) -> T | None:
        """Query one fact again, and return its value; None if the query failed."""
        return self.refresh_facts({host: (fact,)}).get_or_none(fact, host)

    def wait_for[T](
        self, fact: Fact[T], host: str, seconds: float, condition: Callable[[T], object] = bool
    ) -> bool:
        """Return whether a fact met the condition in time. Raises `HostError` if the connection is lost."""
        for _ in self.poll(seconds, each=[host]):
            if (value := self.read(fact, host)) is not None and condition(value):
                return True
        return False

    def poll(
        self,
        seconds: float = 0.0,
        *,
        each: Collection[str] = (),
        some: Collection[str] = (),
        over: Callable[[], bool] | None = None,
    ) -> Poll:
        """Return attempts every `POLL_INTERVAL` that end early if a host is lost.

        The wait needs all hosts in `each` and at least one in `some`. After an unsuccessful poll, raises the
        `HostError` of a needed host whose connection was lost. Hosts that were never connected are ignored.
        """

        def require_hosts() -> None:
            self.require_connected(each)
            ended = [self.hosts[name].connection_error() for name in some if name in self.hosts]
            if all(ended):
                self.require_connected(some)

        return Poll(seconds, POLL_INTERVAL, over, require_hosts)

    def require_connected(self, names: Iterable[str]) -> None:
        """Raise the `HostError` of the first of these hosts whose connection was lost."""
        for name in names:
            if name in self.hosts and (reason := self.hosts[name].connection_error()):
                raise reason

    def for_place(self, place: str) -> Runtime:
        return replace(self, place=place, facts=self.facts.for_place(place))


# --- Resources, stages and steps ---


Value = str | int | bool
State = Mapping[str, Value]
"""A flat, comparable and printable mapping. It never contains a secret."""


class Absent(Enum):
    ABSENT = "absent"


ABSENT: Final = Absent.ABSENT


@dataclass(frozen=True)
class Unknown:
    reason: str


Want = State | Absent
Have = State | Absent | Unknown

CLUSTER: Final = "cluster"
"""The place of cluster-wide resources, which are changed on the current primary."""
CONTROLLER: Final = "controller"
"""The place of resources on the machine that runs kbpg."""


class Impact(IntEnum):
    """The effect of a change on clients, from least to most disruptive."""

    NONE = 0
    RELOAD = 1
    RESTART = 2
    SWITCHOVER = 3
    DOWNTIME = 4
    """How a restart of the only db host is reported."""

    def __str__(self) -> str:
        return self.name.lower()


@dataclass(frozen=True)
class Interruption:
    """The services with client sessions that a change stops, by host. It is false if there are none."""

    primary: bool = False
    replicas: frozenset[str] = frozenset()
    haproxies: frozenset[str] = frozenset()
    pgbouncers: frozenset[str] = frozenset()

    @classmethod
    def of_proxies(cls, names: Iterable[str]) -> Interruption:
        hosts = frozenset(names)
        return cls(haproxies=hosts, pgbouncers=hosts)

    @classmethod
    def combine(cls, parts: Sequence[Interruption]) -> Interruption:
        return cls(
            primary=any(each.primary for each in parts),
            replicas=frozenset(name for each in parts for name in each.replicas),
            haproxies=frozenset(name for each in parts for name in each.haproxies),
            pgbouncers=frozenset(name for each in parts for name in each.pgbouncers),
        )

    def __bool__(self) -> bool:
        return self != Interruption()


STOPS_PRIMARY: Final = Interruption(primary=True)


class Status(StrEnum):
    OK = "ok"
    CHANGED = "changed"
    DIFFERS = "differs"
    FAILED = "failed"
    UNKNOWN = "unknown"
    NOT_ATTEMPTED = "not attempted"


@dataclass(frozen=True)
class Change:
    have: Have
    want: Want

    def changed_keys(self) -> list[str]:
        """Return the keys whose values differ, in the order of `want`."""
        have = self.have if isinstance(self.have, Mapping) else {}
        want = self.want if isinstance(self.want, Mapping) else {}
        names = [*want, *(name for name in have if name not in want)]
        return [name for name in names if have.get(name) != want.get(name)]

    def found(self, name: str) -> Value | None:
        """Return a value of the actual state; None if the resource is absent or unknown."""
        return self.have.get(name) if isinstance(self.have, Mapping) else None

    def affects_only(self, *names: str) -> bool:
        """Return whether the resource exists in both states and only these keys differ."""
        both = isinstance(self.have, Mapping) and isinstance(self.want, Mapping)
        return both and set(self.changed_keys()) <= set(names)

    def diff_lines(self, *, without: str | None = None) -> list[str]:
        """Return the difference as one line per key, except `without`: `mode: 0755 → 0700`."""
        if isinstance(self.have, Unknown):
            return [f"not known yet: {self.have.reason}"]
        if not isinstance(self.have, Mapping):
            return ["create"]
        if not isinstance(self.want, Mapping):
            return ["remove"]
        keys = [key for key in self.changed_keys() if key != without]
        return [f"{key}: {self.have.get(key, 'none')} → {self.want.get(key, 'none')}" for key in keys]


Undo = Callable[["Runtime"], None]
"""Rolls back a fix at its place. Raises `KbpgError`."""


class Resource(ABC):
    """One item of desired state, such as a file, a container or a role.

    `id` is unique within its place ("file:/opt/keybuzz/haproxy/haproxy.cfg"). `want` and `have` are pure functions.
    They may raise `NotKnown`, which the engine turns into `Unknown`.
    """

    id: str
    facts: tuple[Fact[object], ...] = ()
    waits: bool = False
    """Whether `fix` also runs if the state cannot be read yet, in which case it waits until it can."""
    writes: tuple[str, ...] = ()
    """Files on the host that `fix` replaces or removes. A rollback restores them."""
    marker: str | None = None
    """The file that records what a service has loaded, if the service reads `writes` or `fix` makes it reload."""
    loads: bool = False
    """Whether `fix` makes that service load its files. Changed files can do no harm until then."""

    @property
    def max_fixes(self) -> int:
        """How often a stage may run `fix`.

        An awaited state can be lost again: a new replica streams, and then Patroni restarts it to copy logical slots.
        """
        return 3 if self.waits else 1

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Return (host, fact) pairs to gather: on the place itself, or on every db host for `CLUSTER`."""
        names = context.db_names if place == CLUSTER else [place]
        return [(name, fact) for name in names for fact in self.facts]

    @abstractmethod
    def want(self, facts: Facts) -> Want:
        """Return the desired state. It may depend on facts: memory determines shared_buffers."""

    @abstractmethod
    def have(self, facts: Facts) -> Want:
        """Return the actual state."""

    @abstractmethod
    def fix(self, runtime: Runtime, change: Change) -> None:
        """Remove the difference. The only place with side effects. Raises `KbpgError`."""

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.NONE

    def interruption(self, change: Change, facts: Facts) -> Interruption:
        """Return what the fix stops, if a long transaction can prevent that. A run checks it before any change."""
        return Interruption(primary=self.impact(change, facts) is Impact.SWITCHOVER)

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return change.diff_lines()

    def failure_hint(self, facts: Facts) -> str | None:
        """Return the hint to show if the resource still differs after its fix."""
        return None

    def plan_notes(self, facts: Facts) -> list[str]:
        """Return notes that `plan` shows although the resource has no difference."""
        return []

    def admissions(self, facts: Facts) -> Sequence[Admission]:
        """Return the logins that the run will newly admit. Like the notes, they are shown without a difference."""
        return ()

    def plan_warnings(self, runtime: Runtime) -> list[str]:
        """Return likely failures and side effects of the fix. Only `plan` calls this, if there is a difference."""
        return []

    def obstacles(self, runtime: Runtime) -> list[str]:
        """Return why the fix is certain to fail, and a hint. Like an unmet requirement, it prevents all changes.

        This is for checks that are too slow for a fact. It is called once, and only if there is a difference.
        """
        return []

    def failure_details(self, runtime: Runtime) -> list[str]:
        """Return details that explain a failure, such as the last lines of a log."""
        return []

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        """Called before the fix: return the rollback action, if any, to run after `writes` have been restored."""
        return None


class Requirement(Resource):
    """A condition that only the user can establish. It belongs in a stage with `requirement` set."""

    @abstractmethod
    def problem(self, facts: Facts) -> list[str]:
        """Return what is wrong and a hint, as lines; none if the requirement is met. Raises `NotKnown`."""

    def want(self, facts: Facts) -> Want:
        return {"met": True}

    def have(self, facts: Facts) -> Want:
        return {"met": not self.problem(facts)}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return self.problem(facts)

    def fix(self, runtime: Runtime, change: Change) -> None:
        raise Refused(f"the requirement {self.id} is not met", detail=self.problem(runtime.facts))


class PlanNotes(Requirement):
    """Always met: it carries the notes that `plan` shows."""

    def __init__(self, id_: str, notes: Iterable[str]) -> None:
        self.id = id_
        self._notes = list(notes)

    def problem(self, facts: Facts) -> list[str]:
        return []

    def plan_notes(self, facts: Facts) -> list[str]:
        return self._notes


@dataclass(frozen=True)
class Placed:
    place: str
    resource: Resource


def on_each(hosts: Iterable[str], resource: Resource) -> tuple[Placed, ...]:
    """Place one resource on several hosts, so it must keep no state of its own."""
    return tuple(Placed(host, resource) for host in hosts)


@dataclass(frozen=True)
class Stage:
    """Resources that are compared and fixed together: in order within a place, and places in parallel.

    `requirement`: the stage is checked, for all steps, before anything is changed. A difference or an unreadable
    state stops the run. `unlimited`: the stage applies to every host, including those excluded by `--host`.
    `id`: set if an operation selects the stage from its step.
    """

    title: str
    items: tuple[Placed, ...]
    rollout: Rollout | None = None
    requirement: bool = False
    unlimited: bool = False
    id: Enum | None = None


@dataclass(frozen=True)
class Step:
    """A numbered phase of the installation: a pure function from the context to stages."""

    number: int
    name: str
    summary: str
    stages: Callable[[Context], Sequence[Stage]]

    @property
    def label(self) -> str:
        """Return the number and name for display: `03 haproxy`."""
        return f"{self.number:02d} {self.name}"


# --- Rollout order ---


class Rollout(Protocol):
    """The order in which a stage changes its hosts. `facts` are gathered on every db host before `plan_batches`."""

    facts: tuple[Fact[object], ...]

    def plan_batches(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        """Return the places in batches. Batches run in sequence, and the places in a batch in parallel."""

    def before_change(self, runtime: Runtime, impact: Impact) -> None:
        """Ensure that a change with this impact is safe on the host now, or raise `KbpgError`."""

    def after_change(self, runtime: Runtime, impact: Impact) -> None:
        """Wait until the host is healthy again and the next one can be changed, or raise `KbpgError`."""


class StartFailed(NotConverged):
    """A service rejects a change, or does not start with it."""


@runtime_checkable
class RecoveringRollout(Rollout, Protocol):
    """A rollout that has its own way back from `StartFailed`. For any other, the engine rolls the stage back."""

    def recover(self, runtime: Runtime, error: StartFailed) -> None:
        """Bring the service at this place back, and add the result to `error`. Never raises `KbpgError`."""


class ParallelRollout:
    """Changes all hosts in parallel, without checks."""

    facts: tuple[Fact[object], ...] = ()

    def plan_batches(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        return [list(impacts)]

    def before_change(self, runtime: Runtime, impact: Impact) -> None:
        pass

    def after_change(self, runtime: Runtime, impact: Impact) -> None:
        pass
