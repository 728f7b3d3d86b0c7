"""What a capability adds to drills and the soak test."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kbpg.drills.model import Drill, do_nothing
from kbpg.drills.observer import DrillCluster
from kbpg.drills.soak.state import Event, Soak
from kbpg.engine.capability import HookKind, Hooks
from kbpg.inventory.model import Inventory


@dataclass(frozen=True)
class DrillHooks(Hooks):
    kind = HookKind.DRILL

    drills: Sequence[Drill] = ()
    soak_events: Sequence[Event] = ()
    before_soak: Callable[[DrillCluster], object] = do_nothing
    """Raises `Refused` if the events would destroy something."""
    after_soak: Callable[[Soak], object] = do_nothing
    """A check of the healthy cluster, while clients still write. Raises `KbpgError`."""
    soak_skip_reason: Callable[[Inventory, Event], str] = lambda inventory, event: ""
    """Returns why the capability rules out an event, or ""."""


def with_additions[T: (Drill, Event)](core: Sequence[T], additions: Sequence[T]) -> tuple[T, ...]:
    """Insert the capabilities' drills or events among the core's. What a seed selects depends on this order."""
    found = list(core)
    for added in additions:
        found.insert([each.name for each in found].index(added.before) if added.before else len(found), added)
    return tuple(found)
