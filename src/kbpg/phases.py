"""The named phases of an operation, which give it progress output, a point to resume from, and failpoints.

With `KBPG_FAILPOINT=OPERATION.PHASE`, kbpg kills itself when that phase begins: after it was recorded, before its
work. `OPERATION.PHASE:3` does so the third time. An unknown name is a usage error that lists all names.
"""

from __future__ import annotations

import importlib
import itertools
import os
import pkgutil
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import Enum
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import kbpg
from kbpg.errors import KbpgError, UsageError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

FAILPOINT_VARIABLE = "KBPG_FAILPOINT"
State = TypeVar("State", bound="DataclassInstance")


@dataclass(frozen=True, eq=False)
class Begins:
    """What happens when a phase begins: `message` is printed, and `recorded` is written to the state file.

    The recorded values are part of the state format. A phase without one is resumed from the last that has one.
    """

    message: str = ""
    recorded: str = ""


class Phase(Enum):
    """Each operation lists its phases in a subclass, in order, with `Begins` as values."""

    @property
    def failpoint(self) -> str:
        """Return `raft-rebuild.stop-nodes` for `RaftRebuildPhase.STOP_NODES`."""
        words = re.findall("[A-Z][a-z]*", type(self).__name__.removesuffix("Phase"))
        return f"{'-'.join(words)}.{self.name.replace('_', '-')}".lower()

    def begin(self, say: Callable[[str], None] | None = None, **values: object) -> None:
        """Print the message, formatted with `values`, and pass the failpoint."""
        if say and self.value.message:
            say(self.value.message.format(**values))
        if self in _countdowns and next(_countdowns[self]) == 1:
            _kill()


class Progress(Generic[State]):
    """The state of an operation in progress: a frozen dataclass whose `field` is the recorded phase.

    `save` makes a state durable, and returns it as saved. Every change is saved before it is acted on.
    """

    def __init__(
        self, state: State, save: Callable[[State], State], say: Callable[[str], None], field: str = "phase"
    ) -> None:
        self.state, self._save, self.say, self._field = state, save, say, field

    def record(self, state: State | None = None, **changes: Any) -> None:
        self.state = self._save(replace(state or self.state, **changes))

    def begin(self, phase: Phase, state: State | None = None, **values: object) -> None:
        """Record the phase and the new `state` in one write, if there is anything to record, and begin the phase."""
        if phase.value.recorded:
            self.record(state, **{self._field: phase.value.recorded})
        elif state:
            self.record(state)
        phase.begin(self.say, **values)

    def has_reached(self, phase: Phase) -> bool:
        """Return whether this phase or a later one is recorded, so that the earlier ones must not be repeated."""
        later = itertools.dropwhile(lambda each: each is not phase, type(phase))
        return any(each.value.recorded == getattr(self.state, self._field) for each in later)


# --- Failpoints ---


_countdowns: dict[Phase, Iterator[int]] = {}


def _kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def list_failpoints() -> dict[str, Phase]:
    """Return the phases of all operations, by failpoint. This imports every module that runs on the controller."""
    for module in pkgutil.walk_packages(kbpg.__path__, "kbpg."):
        if ".agent." not in module.name:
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
    known, parsed = list_failpoints(), re.fullmatch(r"([^:]+)(?::([1-9][0-9]{0,8}))?", setting)
    if not parsed or parsed[1] not in known:
        raise UsageError(
            f"{FAILPOINT_VARIABLE}: unknown failpoint {setting}",
            detail=list(known),
            hint="use one of these names, optionally followed by :COUNT",
        )
    _countdowns[known[parsed[1]]] = itertools.count(int(parsed[2] or 1), -1)
    try:
        yield
    finally:
        _countdowns.clear()
    raise KbpgError(f"{FAILPOINT_VARIABLE}: the command ended without reaching {setting}")
