"""The named phases of an operation, which give it progress output, a point to resume from, and failpoints.

With `KBPG_FAILPOINT=OPERATION.PHASE`, kbpg kills itself when that phase begins: after it was recorded, before its
work. `OPERATION.PHASE:3` does so the third time. An unknown name is a usage error that lists all names.
"""

import importlib
import itertools
import os
import pkgutil
import re
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import Enum
from typing import TYPE_CHECKING

import kbpg
from kbpg.common.errors import KbpgError, UsageError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

FAILPOINT_VARIABLE = "KBPG_FAILPOINT"


@dataclass(frozen=True, eq=False)
class Begins:
    """What happens when a phase begins: `message` is printed, and `recorded` is written to the state file.

    The recorded values are part of the state format. A phase without one is resumed from the last that has one.
    """

    message: str | None = None
    recorded: str | None = None


class Phase(Enum):
    """Each operation lists its phases in a subclass, in order, with `Begins` as values."""

    @property
    def failpoint(self) -> str:
        """Return `raft-rebuild.stop-nodes` for `RaftRebuildPhase.STOP_NODES`."""
        words = re.findall("[A-Z][a-z]*", type(self).__name__.removesuffix("Phase"))
        operation = "-".join(words)
        phase = self.name.replace("_", "-")
        return f"{operation}.{phase}".lower()


class Progress:
    """Begins the phases of an operation. It stores nothing: the operation resumes from what the hosts report."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report

    def begin(self, phase: Phase, /, **values: object) -> None:
        """Print the phase's message, formatted with `values`, and pass its failpoint."""
        if phase.value.recorded:
            raise TypeError(f"{phase.failpoint} must be recorded in a state file")
        self._enter(phase, values)

    def _enter(self, phase: Phase, values: Mapping[str, object]) -> None:
        if phase.value.message:
            self._report(phase.value.message.format(**values))
        _pass_failpoint(phase)


class RecordedProgress[State: DataclassInstance](Progress):
    """The progress of an operation with a state file. Every change is saved before it is acted on.

    `state` is a frozen dataclass. If phases are recorded, its `phase_field` holds the last one. `save` makes a state
    durable, and returns it as saved.
    """

    def __init__(
        self,
        state: State,
        save: Callable[[State], State],
        report: Callable[[str], None],
        phase_field: str = "phase",
    ) -> None:
        super().__init__(report)
        self.state = state
        self._save = save
        self._phase_field = phase_field

    def begin(self, phase: Phase, state: State | None = None, /, **values: object) -> None:
        """Record the phase and the new `state` in one write, if there is anything to record, and begin the phase."""
        if phase.value.recorded:
            self.record(state, **{self._phase_field: phase.value.recorded})
        elif state:
            self.record(state)
        self._enter(phase, values)

    def record(self, state: State | None = None, /, **changes: object) -> None:
        """Save `state`, or else the current state, with these fields changed."""
        changed = replace(state or self.state, **changes)
        self.state = self._save(changed)

    def has_reached(self, phase: Phase) -> bool:
        """Return whether this phase or a later one is recorded, so that the earlier ones must not be repeated."""
        phases = list(type(phase))
        this_and_later = phases[phases.index(phase) :]
        recorded = getattr(self.state, self._phase_field)
        return any(each.value.recorded == recorded for each in this_and_later)


# --- Failpoints ---


_countdowns: dict[Phase, Iterator[int]] = {}


def _pass_failpoint(phase: Phase) -> None:
    if phase in _countdowns and next(_countdowns[phase]) == 1:
        _kill()


def _kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def list_failpoints() -> dict[str, Phase]:
    """Return the phases of all operations, by failpoint. This imports every module that runs on the controller."""
    for module in pkgutil.walk_packages(kbpg.__path__, "kbpg."):
        if ".on_host." not in module.name:
            importlib.import_module(module.name)
    return {phase.failpoint: phase for operation in Phase.__subclasses__() for phase in operation}


@contextmanager
def failpoint_enabled(setting: str) -> Iterator[None]:
    """Kill the process inside the block, unless `setting` is empty.

    Raises `UsageError` for an unknown failpoint, and `KbpgError` if the block ends without reaching it.
    """
    if not setting:
        yield
        return
    known = list_failpoints()
    parsed = re.fullmatch(r"(?P<name>[^:]+)(?::(?P<count>[1-9][0-9]{0,8}))?", setting)
    if not parsed or parsed["name"] not in known:
        raise UsageError(
            f"{FAILPOINT_VARIABLE}: unknown failpoint {setting}",
            detail=list(known),
            hint="use one of these names, optionally followed by :COUNT",
        )
    phase = known[parsed["name"]]
    count = int(parsed["count"] or 1)
    _countdowns[phase] = itertools.count(count, -1)
    try:
        yield
    finally:
        _countdowns.clear()
    raise KbpgError(f"{FAILPOINT_VARIABLE}: the command ended without reaching {setting}")
