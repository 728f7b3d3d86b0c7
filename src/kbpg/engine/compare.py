"""Compare the desired state of a resource with its actual state, and collect the results of a run."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kbpg.common.errors import KbpgError, LongTransactions
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.lock import to_user_error
from kbpg.engine.model import Change, Impact, Interruption, Placed, Stage, Status, Step, Unknown

if TYPE_CHECKING:
    from kbpg.inventory.admissions import Admission


@dataclass(frozen=True)
class Comparison:
    """A placed resource, its difference (None if there is none) and the impact of fixing it.

    `lines` describe the difference or, if there is none, hold the resource's notes for `plan`.
    `not_known` is the reason if a fact had no value.
    """

    placed: Placed
    change: Change | None
    impact: Impact = Impact.NONE
    lines: tuple[str, ...] = ()
    admissions: tuple[Admission, ...] = ()
    not_known: NotKnown | None = field(default=None, compare=False)
    interruption: Interruption = field(default_factory=Interruption)

    @property
    def is_unknown(self) -> bool:
        return self.change is not None and isinstance(self.change.have, Unknown)

    @property
    def is_fixable(self) -> bool:
        """Return whether there is a difference that can be fixed now."""
        return self.change is not None and (not self.is_unknown or self.placed.resource.waits)

    @property
    def status(self) -> Status:
        if self.change is None:
            return Status.OK
        return Status.UNKNOWN if self.is_unknown else Status.DIFFERS


def compare(placed: Placed, facts: Facts) -> Comparison:
    """Compare one resource. Never raises: a state that cannot be read becomes an `Unknown` difference."""
    try:
        return _compare_states(placed, facts)
    except NotKnown as unknown:
        not_known = unknown
    except Exception as error:  # noqa: BLE001 (one resource that fails here must not hide all the others)
        shown = to_user_error(error)
        not_known = NotKnown("; ".join([shown.message, *shown.detail]))
    change = Change(Unknown(not_known.reason), {})
    return Comparison(placed, change, lines=unknown_lines(not_known.reason), not_known=not_known)


def unknown_lines(reason: str) -> tuple[str, ...]:
    return tuple(Change(Unknown(reason), {}).diff_lines())


def _compare_states(placed: Placed, facts: Facts) -> Comparison:
    resource = placed.resource
    want = resource.want(facts)
    have = resource.have(facts)
    if have == want:
        notes = tuple(resource.plan_notes(facts))
        admissions = tuple(resource.admissions(facts))
        return Comparison(placed, None, lines=notes, admissions=admissions)
    change = Change(have, want)
    impact = resource.impact(change, facts)
    lines = tuple(resource.diff(change, facts))
    return Comparison(placed, change, impact, lines, interruption=resource.interruption(change, facts))


# --- Results and progress ---


@dataclass(frozen=True)
class ResourceOutcome:
    step: Step
    place: str
    resource: str
    status: Status
    lines: tuple[str, ...] = ()
    impact: Impact = Impact.NONE
    error: KbpgError | None = None
    commands: tuple[str, ...] = ()
    admissions: tuple[Admission, ...] = ()
    not_known: NotKnown | None = field(default=None, compare=False)
    interruption: Interruption = field(default_factory=Interruption, compare=False)

    @classmethod
    def from_comparison(
        cls,
        step: Step,
        found: Comparison,
        status: Status,
        *,
        lines: tuple[str, ...] | None = None,
        error: KbpgError | None = None,
        commands: tuple[str, ...] = (),
    ) -> ResourceOutcome:
        """Return the outcome of a compared resource. `lines` default to its difference."""
        item = found.placed
        shown = found.lines if lines is None else lines
        return cls(
            step,
            item.place,
            item.resource.id,
            status,
            shown,
            found.impact,
            error,
            commands,
            found.admissions,
            found.not_known,
            found.interruption,
        )

    @property
    def is_probe(self) -> bool:
        """Whether the resource is a condition to wait for, which changes nothing."""
        return self.resource.startswith("probe:")

    @property
    def title(self) -> str:
        """Return the place, step and resource: `db-slave-01 · 02 patroni · container:patroni`."""
        return f"{self.place} · {self.step.label} · {self.resource}"


@dataclass
class Report:
    outcomes: list[ResourceOutcome] = field(default_factory=list)
    seconds: dict[str, float] = field(default_factory=dict)

    def outcomes_with_status(self, *statuses: Status) -> list[ResourceOutcome]:
        return [outcome for outcome in self.outcomes if outcome.status in statuses]

    @property
    def admissions(self) -> list[Admission]:
        return list(dict.fromkeys(each for outcome in self.outcomes for each in outcome.admissions))

    @property
    def interruption(self) -> Interruption:
        return Interruption.combine([outcome.interruption for outcome in self.outcomes])

    @property
    def long_transactions(self) -> LongTransactions | None:
        """The refusal that has stopped the run, if that was the cause."""
        errors = (outcome.error for outcome in self.outcomes)
        return next((error for error in errors if isinstance(error, LongTransactions)), None)

    @property
    def has_failures(self) -> bool:
        return bool(self.outcomes_with_status(Status.FAILED))


class ProgressListener:
    """Receives progress events during a run, and by default ignores them."""

    def step_started(self, step: Step) -> None:
        pass

    def stage_started(self, step: Step, stage: Stage) -> None:
        pass

    def resource_done(self, outcome: ResourceOutcome) -> None:
        """Called when a resource has reached its final status in this run."""

    def step_finished(self, step: Step, seconds: float, outcomes: Sequence[ResourceOutcome]) -> None:
        """Called when a step has finished, successfully or not."""

    def report_progress(self, place: str, text: str) -> None:
        """Report activity at a place, such as an image transfer."""
