"""The request, the state and the result of applying steps at one site. The phases are in `apply.py`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from kbpg.cli import output
from kbpg.cli.applying.records import run_and_record
from kbpg.cli.applying.step_preparation import StepPreparation
from kbpg.cli.console import Console
from kbpg.cli.output import StepPrinter
from kbpg.cli.session import Session
from kbpg.cli.session_setup import confirm_switchover
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import Exit
from kbpg.common.secret import Secret
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.model import Status, Step
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.health.production import ProductionGap


@dataclass(frozen=True)
class ApplyRequest:
    steps: Sequence[Step]
    skipped_steps: Sequence[Step] = ()
    """Earlier steps that are not run, but whose requirements must be met."""
    partial_name: str | None = None
    """What errors call this run, if it must refuse the changes that need a full one."""
    removes_hosts: bool = False
    """Whether the hosts that the inventory no longer lists are removed."""
    adopting: bool = False
    other_secrets: Sequence[Secret] = ()
    """These are masked like the cluster's own."""

    @property
    def saves_credentials(self) -> bool:
        """Only step 00 saves new passwords and certificates."""
        return any(step.number == 0 for step in self.steps)


@dataclass
class ApplyRun:
    options: Options
    console: Console
    session: Session
    request: ApplyRequest
    preparation: StepPreparation | None = None
    report: Report = field(default_factory=Report)
    """What the engine has done with the current consensus store."""
    earlier_changes: list[ResourceOutcome] = field(default_factory=list)
    """Removed hosts, a consensus migration, and the changes that preceded it."""

    def __post_init__(self) -> None:
        self.listener = StepPrinter(self.console)

    def create_engine(self, context: Context) -> Run:
        return Run(
            context,
            self.session.hosts,
            self.session.controller,
            self.listener,
            self.preparation.stages_for(context) if self.preparation else None,
            adopting=self.request.adopting,
            before_switchover=partial(confirm_switchover, self.options, self.console),
            before_interruption=require_short_transactions,
        )

    def execute(self, phases: Sequence[RunPhase]) -> Report:
        """Run the phases until one reports a failure, and record the run on the hosts."""
        return run_and_record(self.session, self.request.steps, partial(self._run_phases, phases))

    def _run_phases(self, phases: Sequence[RunPhase]) -> Report:
        for phase in phases:
            phase(self)
            if failures := self.report.outcomes_with_status(Status.FAILED):
                self.options.run.ending = _describe_failure(failures[0])
                break
        self.report.outcomes = [*self.earlier_changes, *self.report.outcomes]
        return self.report


def _describe_failure(outcome: ResourceOutcome) -> str:
    error = outcome.error
    reasons = (error.message, *error.detail[-3:]) if error else outcome.lines[:3]
    return " ".join(f"{outcome.resource} on {outcome.place}: {'; '.join(reasons)}".split())


RunPhase = Callable[[ApplyRun], None]


@dataclass(frozen=True)
class Applied:
    """The result of a run at one site. `whole` is false for a single step."""

    report: Report
    context: Context
    seconds: float
    whole: bool
    production_gaps: Sequence[ProductionGap] = ()
    """Only after the cluster's first complete run."""

    @property
    def exit_code(self) -> int:
        return int(Exit.FAILED if self.report.has_failures else Exit.OK)

    def to_json(self) -> dict[str, Any]:
        return output.apply_result_to_json(self.report, self.context, self.seconds)

    def print(self, console: Console, *, as_json: bool) -> None:
        if as_json:
            console.print_json(self.to_json())
        self.print_text(console, summary=not as_json)

    def print_text(self, console: Console, *, summary: bool) -> None:
        if self.report.has_failures:
            console.log(output.format_failure_report(self.report))
        elif summary:
            console.print_result(
                output.format_apply_summary(self.report, self.context, self.seconds, whole=self.whole)
                + output.format_production_gaps(self.production_gaps)
            )
