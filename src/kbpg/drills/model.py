"""What a drill consists of."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from kbpg.drills.observer import DrillCluster, RunningDrill
from kbpg.drills.undo import UndoStep
from kbpg.engine.context import Context
from kbpg.inventory.model import Inventory
from kbpg.inventory.prediction import Fault

UndoSteps = Callable[[Context, str], tuple[UndoStep, ...]]
"""Returns a drill's undo steps for a target."""


def do_nothing(*arguments: object) -> None:
    pass


def undo_on_target(*kinds: str) -> UndoSteps:
    return lambda context, target: tuple(UndoStep(kind, target) for kind in kinds)


def uniform_goals(seconds: float) -> Mapping[str, float]:
    """Return the goals of a drill in which the leader lock does not have to expire."""
    return {"instant": seconds, "fast": seconds}


@dataclass(frozen=True)
class Drill:
    """A fault, its target, and how to undo it.

    `aim` chooses the target ("" for the whole cluster), and `strike` injects the fault. `undo` returns the undo
    steps. If `needs_undo` is set, the drill runs them after the fault has lasted `hold` seconds and, with `recovers`,
    clients have resumed. Otherwise the cluster must recover by itself, and the steps only serve a killed drill.

    `approach` runs before the fault while clients are active, `meanwhile` after the fault, and `afterwards` after
    the repair. `goals` is the longest time without an acknowledged write, in seconds, by failover preset.

    Flags: `lab`, runs only on lab hosts; `power`, powers hosts off; `inside`, one client connects directly to the
    target's PostgreSQL; `planned`, an operation that is complete when `strike` returns; `timed`, `--minutes`
    overrides `hold`.

    `unavailable` returns why the drill cannot run with an inventory, or "". A capability's drill is listed `before`
    the one of that name, or else last.
    """

    name: str
    title: str
    summary: str
    aim: Callable[[DrillCluster], str]
    strike: Callable[[DrillCluster, str], None]
    undo: UndoSteps
    predicted: Fault | None
    goals: Mapping[str, float]
    needs_undo: bool = False
    recovers: bool = True
    hold: float = 2.0
    lab: bool = False
    power: bool = False
    inside: bool = False
    planned: bool = False
    prepare: Callable[[DrillCluster, str], None] = do_nothing
    finish: Callable[[DrillCluster, str], None] = do_nothing
    approach: Callable[[DrillCluster, str], None] = do_nothing
    meanwhile: Callable[[RunningDrill], None] = do_nothing
    afterwards: Callable[[RunningDrill], None] = do_nothing
    timed: bool = False
    unavailable: Callable[[Inventory], str] = lambda inventory: ""
    before: str = ""
