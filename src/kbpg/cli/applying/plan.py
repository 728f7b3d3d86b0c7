"""Show what applying the steps would change at one site."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any

from kbpg.cli import output
from kbpg.cli.applying.apply import read_unlisted_hosts
from kbpg.cli.applying.mtu_warning import MtuWarning
from kbpg.cli.applying.records import plan_outcomes
from kbpg.cli.applying.step_preparation import READING_HOSTS_MESSAGE, StepPreparation
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.common.errors import Exit
from kbpg.engine.compare import Report
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CONTROLLER, Impact, Runtime, Status, Step
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Writer
from kbpg.services.consensus_record import is_migration_due
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import NoPrimary
lazy from kbpg.cli.applying.consensus_migration import migration_outcome, session_record
lazy from kbpg.cli.applying.host_removal import plan_removal, prepend_removal
lazy from kbpg.cluster.outage.reader import describe_missing_primary
lazy from kbpg.cluster.switchover_warnings import switchover_warnings
lazy from kbpg.steps.partial_run import limit_check_steps

PLAN_NEEDS = Needs(
    Access.PLAN,
    runs_despite={Situation.UPGRADE, Situation.MISSING_CREDENTIALS},
    effects={Effect.RENEWS_CERTIFICATES},
)


@dataclass(frozen=True)
class Planned:
    report: Report
    context: Context
    warnings: Sequence[str] = ()
    """These were printed while the hosts were being read."""

    @property
    def exit_code(self) -> Exit:
        if self.report.has_failures:
            return Exit.FAILED
        return Exit.DIFFERS if self.report.outcomes_with_status(*output.CHANGE_STATUSES) else Exit.OK

    def to_json(self) -> dict[str, Any]:
        document = output.plan_to_json(self.report)
        return {**document, "notes": [*self.warnings, *document["notes"]]}

    def to_lines(self, options: Options) -> list[Line]:
        if not options.verbose and output.is_first_installation(self.report, self.context):
            return output.format_first_installation_plan(self.report)
        return output.format_plan(self.report)


class _PlanPreparation(StepPreparation):
    """Reports an MTU problem before the unreachable host that it may explain."""

    def __init__(self, steps: Sequence[Step], mtu: MtuWarning) -> None:
        super().__init__(steps)
        self._mtu = mtu

    def unreachable_details(
        self, context: Context, reachable: Mapping[str, Writer], controller: Writer
    ) -> Sequence[str]:
        self._mtu.report()
        return super().unreachable_details(context, reachable, controller)


def show_plan(options: Options, steps: Sequence[Step], *, removes_hosts: bool = True) -> int:
    with Console.from_options(options) as console:
        planned = plan_site(options, console, steps, removes_hosts=removes_hosts)
        console.report(planned.to_json(), planned.to_lines(options))
    return int(planned.exit_code)


def plan_site(options: Options, console: Console, steps: Sequence[Step], *, removes_hosts: bool) -> Planned:
    mtu = MtuWarning(console)
    preparation = _PlanPreparation(steps, mtu)
    opening = open_session_with_spinner(
        options,
        console,
        "plan",
        PLAN_NEEDS,
        then=READING_HOSTS_MESSAGE,
        preparation=preparation,
        connected=mtu.start_probe,
    )
    with closing(mtu), opening as session:
        report = _plan_steps_and_migration(session, steps, preparation)
        if removes_hosts and (unlisted_hosts := read_unlisted_hosts(session)):
            removal = plan_removal(options, console, session, unlisted_hosts)
            report.outcomes = prepend_removal(removal, report.outcomes)
        runtime = runtime_for_session(session, console)
        report.outcomes[:0] = plan_outcomes(session, runtime)
        _add_switchover_warning(report, runtime)
        warnings = [*mtu.report(), *_report_missing_primary(report, runtime, console)]
        return Planned(report, session.context, warnings)


def _report_missing_primary(report: Report, runtime: Runtime, console: Console) -> list[str]:
    lacks_primary = any(isinstance(outcome.not_known, NoPrimary) for outcome in report.outcomes)
    if not lacks_primary or output.is_first_installation(report, runtime.context):
        return []
    lines = describe_missing_primary(runtime)
    console.log([Line(text, Style.WARNING) for text in lines])
    return lines


def _plan_steps_and_migration(
    session: Session, steps: Sequence[Step], preparation: StepPreparation
) -> Report:
    steps = [*steps, *limit_check_steps(session.context, steps)]
    run = Run(
        session.context, session.hosts, session.controller, known=preparation.stages_for(session.context)
    )
    if not is_migration_due(session.context, Facts(session.known, CONTROLLER)):
        return run.plan(steps)
    record = session_record(session)
    # During a migration, the nodes differ from either store's configuration
    report = Report() if record.leaving else run.plan(steps)
    report.outcomes.append(migration_outcome(session, record, Status.DIFFERS))
    return report


def _add_switchover_warning(report: Report, runtime: Runtime) -> None:
    """Add any warning about what it loses to the first change that causes a switchover."""
    for index, outcome in enumerate(report.outcomes):
        replaces_only_node = (outcome.impact, outcome.resource) == (Impact.DOWNTIME, f"container:{PATRONI}")
        if outcome.impact is Impact.SWITCHOVER or replaces_only_node:
            report.outcomes[index] = replace(outcome, lines=(*outcome.lines, *switchover_warnings(runtime)))
            return
