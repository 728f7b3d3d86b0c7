"""Show what applying the steps would change at one site."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from kbpg.cli import output
from kbpg.cli.apply import read_unlisted_hosts
from kbpg.cli.console import Console, Line
from kbpg.cli.records import plan_outcomes
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.cli.step_preparation import READING_HOSTS_MESSAGE, StepPreparation
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CONTROLLER, Impact, Runtime, Status, Step
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.errors import Exit
from kbpg.needs import Access, Effect, Needs, Situation
from kbpg.services.consensus_record import is_migration_due
from kbpg.services.layout import PATRONI
from kbpg.session import Session

PLAN_NEEDS = Needs(
    Access.PLAN,
    runs_despite={Situation.UPGRADE, Situation.MISSING_CREDENTIALS},
    effects={Effect.RENEWS_CERTIFICATES},
)


@dataclass(frozen=True)
class Planned:
    """What a run at one site would change."""

    report: Report
    context: Context

    @property
    def unmet(self) -> Sequence[ResourceOutcome]:
        return self.report.outcomes_with_status(Status.FAILED)

    @property
    def exit_code(self) -> Exit:
        if self.unmet:
            return Exit.FAILED
        return Exit.DIFFERS if self.report.outcomes_with_status(*output.CHANGE_STATUSES) else Exit.OK

    def to_json(self) -> dict[str, Any]:
        return output.plan_to_json(self.report, self.unmet)

    def to_lines(self, options: Options) -> list[Line]:
        if not options.verbose and output.is_first_installation(self.report, self.context):
            return output.format_first_installation_plan(self.report)
        return output.format_plan(self.report, self.unmet)


def show_plan(options: Options, steps: Sequence[Step], *, removes_hosts: bool = True) -> int:
    """Show what `apply_steps` would change, and return the exit code."""
    with Console.from_options(options) as console:
        planned = plan_site(options, console, steps, removes_hosts=removes_hosts)
        console.report(planned.to_json(), planned.to_lines(options))
    return int(planned.exit_code)


def plan_site(options: Options, console: Console, steps: Sequence[Step], *, removes_hosts: bool) -> Planned:
    preparation = StepPreparation(steps)
    with open_session_with_spinner(
        options, console, "plan", PLAN_NEEDS, then=READING_HOSTS_MESSAGE, preparation=preparation
    ) as session:
        report = _plan_steps_and_migration(session, steps, preparation)
        if removes_hosts and (unlisted_hosts := read_unlisted_hosts(session)):
            from kbpg.cli.host_removal import plan_removal, prepend_removal  # seldom needed

            removal = plan_removal(options, console, session, unlisted_hosts)
            report.outcomes = prepend_removal(removal, report.outcomes)
        report.outcomes[:0] = plan_outcomes(session)
        _add_switchover_warning(report, runtime_for_session(session, console))
    return Planned(report, session.context)


def _plan_steps_and_migration(
    session: Session, steps: Sequence[Step], preparation: StepPreparation
) -> Report:
    from kbpg.steps.partial_run import limit_check_steps  # not needed before the hosts are connected

    steps = [*steps, *limit_check_steps(session.context, steps)]
    run = Run(
        session.context, session.hosts, session.controller, known=preparation.stages_for(session.context)
    )
    if not is_migration_due(session.context, Facts(session.known, CONTROLLER)):
        return run.plan(steps)
    from kbpg.cli.consensus_migration import migration_outcome, session_record  # seldom needed

    record = session_record(session)
    # During a migration, the nodes differ from either store's configuration
    report = Report() if record.leaving else run.plan(steps)
    report.outcomes.append(migration_outcome(session, record, Status.DIFFERS))
    return report


def _add_switchover_warning(report: Report, runtime: Runtime) -> None:
    """Add any warning about unlogged data to the first change that causes a switchover."""
    from kbpg.cluster.unlogged import switchover_warning  # not needed before the hosts are connected

    for index, outcome in enumerate(report.outcomes):
        replaces_only_node = (outcome.impact, outcome.resource) == (Impact.DOWNTIME, f"container:{PATRONI}")
        if outcome.impact is Impact.SWITCHOVER or replaces_only_node:
            report.outcomes[index] = replace(outcome, lines=(*outcome.lines, *switchover_warning(runtime)))
            return
