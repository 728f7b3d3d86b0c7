"""The one comparison: what a resource wants against what is."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.lock import explained
from kbpg.engine.model import Change, Impact, Placed, Stage, Status, Step, Unknown
from kbpg.errors import KbpgError


@dataclass(frozen=True)
class Comparison:
    """A placed resource, its difference (None when there is none) and what mending it would do.

    `lines` are the difference; without one, what is worth a remark all the same.
    """

    placed: Placed
    change: Change | None
    impact: Impact = Impact.NONE
    lines: tuple[str, ...] = ()

    @property
    def unknown(self) -> bool:
        """Return whether the present state could not be read."""
        return self.change is not None and isinstance(self.change.have, Unknown)

    @property
    def fixable(self) -> bool:
        """Return whether there is a difference that the resource's fix can work on now."""
        return self.change is not None and (not self.unknown or self.placed.resource.waits)

    @property
    def status(self) -> Status:
        """Return how the resource stands."""
        if self.change is None:
            return Status.OK
        return Status.UNKNOWN if self.unknown else Status.DIFFERS


def compare(placed: Placed, facts: Facts) -> Comparison:
    """Compare one resource; what cannot be known yet is a difference with a reason. Raises nothing."""
    try:
        return _compared(placed, facts)
    except NotKnown as silence:
        reason = silence.reason
    except Exception as error:  # noqa: BLE001 (one resource that fails here must not hide all the others)
        shown = explained(error)
        reason = "; ".join([shown.message, *shown.detail])
    change = Change(Unknown(reason), {})
    return Comparison(placed, change, lines=tuple(change.lines()))


def _compared(placed: Placed, facts: Facts) -> Comparison:
    resource = placed.resource
    want, have = resource.want(facts), resource.have(facts)
    if have == want:
        return Comparison(placed, None, lines=tuple(resource.remarks(facts)))
    change = Change(have, want)
    return Comparison(placed, change, resource.impact(change, facts), tuple(resource.diff(change, facts)))


# --- What became of each resource, and what a run adds up to ---


@dataclass(frozen=True)
class ResourceOutcome:
    """One resource at one place: how it ended or stands, and why."""

    step: Step
    place: str
    resource: str
    status: Status
    lines: tuple[str, ...] = ()
    impact: Impact = Impact.NONE
    error: KbpgError | None = None
    commands: tuple[str, ...] = ()
    seconds: float = 0.0

    @classmethod
    def of(
        cls,
        step: Step,
        found: Comparison,
        status: Status,
        *,
        lines: tuple[str, ...] | None = None,
        error: KbpgError | None = None,
        commands: tuple[str, ...] = (),
        seconds: float = 0.0,
    ) -> ResourceOutcome:
        """Return the outcome of a compared resource; `lines` default to its difference."""
        item = found.placed
        shown = found.lines if lines is None else lines
        return cls(step, item.place, item.resource.id, status, shown, found.impact, error, commands, seconds)

    @property
    def title(self) -> str:
        """Return where and what: `db-slave-01 · 02 patroni · container:patroni`."""
        return f"{self.place} · {self.step.label} · {self.resource}"


@dataclass
class Report:
    """All outcomes of a run, and the seconds that each step took."""

    outcomes: list[ResourceOutcome] = field(default_factory=list)
    seconds: dict[str, float] = field(default_factory=dict)

    def of(self, *statuses: Status) -> list[ResourceOutcome]:
        """Return the outcomes with one of these statuses."""
        return [outcome for outcome in self.outcomes if outcome.status in statuses]

    @property
    def failed(self) -> bool:
        """Return whether any resource failed."""
        return bool(self.of(Status.FAILED))


class Listener(Protocol):
    """Who wants to see a run as it goes."""

    def step_started(self, step: Step) -> None:
        """A step begins."""

    def stage_started(self, step: Step, stage: Stage) -> None:
        """A stage begins."""

    def resource_done(self, outcome: ResourceOutcome) -> None:
        """A resource has reached its final status in this run."""

    def step_finished(self, step: Step, seconds: float, outcomes: Sequence[ResourceOutcome]) -> None:
        """A step ended, well or not."""

    def note(self, place: str, text: str) -> None:
        """Something worth a line goes on at a place, such as an image being sent."""


class Silent:
    """A listener that shows nothing."""

    def step_started(self, step: Step) -> None:
        """Show nothing."""

    def stage_started(self, step: Step, stage: Stage) -> None:
        """Show nothing."""

    def resource_done(self, outcome: ResourceOutcome) -> None:
        """Show nothing."""

    def step_finished(self, step: Step, seconds: float, outcomes: Sequence[ResourceOutcome]) -> None:
        """Show nothing."""

    def note(self, place: str, text: str) -> None:
        """Show nothing."""
