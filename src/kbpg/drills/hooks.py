"""What a capability adds to drills and the soak test."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from kbpg.capabilities import CAPABILITIES
from kbpg.drills.model import Drill, do_nothing
from kbpg.drills.observer import DrillCluster
from kbpg.drills.soak.state import Event
from kbpg.drills.undo import UndoAction
from kbpg.inventory.model import Inventory

T = TypeVar("T", Drill, Event)


@dataclass(frozen=True)
class DrillHooks:
    drills: Sequence[Drill] = ()
    soak_events: Sequence[Event] = ()
    undo_actions: Mapping[str, UndoAction] = field(default_factory=dict)
    """The types of undo step that those use, by their name in the state file."""
    before_soak: Callable[[DrillCluster], object] = do_nothing
    """Raises `Refused` if the events would destroy something."""
    soak_skip_reason: Callable[[Inventory, Event], str] = lambda inventory, event: ""
    """Returns why the capability rules out an event, or ""."""


def drill_hooks() -> list[DrillHooks]:
    return [hooks for each in CAPABILITIES if (hooks := each.drills())]


def with_additions(core: Sequence[T], select: Callable[[DrillHooks], Sequence[T]]) -> tuple[T, ...]:
    """Insert the capabilities' drills or events among the core's. What a seed selects depends on this order."""
    found = list(core)
    for added in (each for hooks in drill_hooks() for each in select(hooks)):
        found.insert([each.name for each in found].index(added.before) if added.before else len(found), added)
    return tuple(found)
