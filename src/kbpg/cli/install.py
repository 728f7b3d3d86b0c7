"""`kbpg plan`, `apply-all` and `step`: run the installation steps, or show what they would change."""

from __future__ import annotations

import difflib
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, Any

import typer

from kbpg import steps as catalogue
from kbpg.cli import output
from kbpg.cli.all_sites import AllSites, Target, open_all_sites
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.options import command_group
from kbpg.cli.output import Progress
from kbpg.cli.records import plan_outcomes, run_and_record
from kbpg.cli.session_setup import confirm_switchover, open_session_with_spinner, site_for_session
from kbpg.credentials.certificate_store import require_saved_to_disk
from kbpg.engine.compare import Report, ResourceOutcome
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, merge_facts
from kbpg.engine.gather import gather, make_cluster_site
from kbpg.engine.model import CONTROLLER, Impact, Site, Stage, Status, Step
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.errors import Exit, KbpgError, Refused, UsageError
from kbpg.hosts.address_book import update_address_book
from kbpg.hosts.host import Writer
from kbpg.secret import Secret
from kbpg.services import tls_change
from kbpg.services.consensus_record import find_record, is_migration_due
from kbpg.services.layout import PATRONI
from kbpg.services.membership import UnlistedHost, find_unlisted_hosts, membership_facts
from kbpg.services.serving import effective_context, effective_context_facts
from kbpg.services.site_changes import WHOLE_INVENTORY, SharedChange, SiteRole, read_pending_changes
from kbpg.session import CHANGE_ALL_HOSTS, INSTALL, PLAN, OtherProblemsCallback, Session

app = command_group()


class _CommandWithStepList(typer.core.TyperCommand):
    """A command whose help ends with the list of steps."""

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        with formatter.section("Steps"):
            formatter.write_dl([(step.label, step.summary) for step in catalogue.ALL])


def _complete_step_name(incomplete: str) -> list[tuple[str, str]]:
    return [(step.name, step.summary) for step in catalogue.ALL if step.name.startswith(incomplete)]


Adopt = Annotated[
    bool,
    typer.Option(
        "--adopt", help="Take over a running cluster that kbpg did not install, after verifying its identity."
    ),
]

AllSitesOption = Annotated[
    bool, typer.Option("--all-sites", help="Include the second site, in the order that the changes need.")
]


@app.command("apply-all", cls=_CommandWithStepList)
def apply_all(
    ctx: typer.Context,
    adopt: Adopt = False,
    all_sites: AllSitesOption = False,
    allow_collation_change: Annotated[
        bool,
        typer.Option(
            "--allow-collation-change",
            help="Roll out an image that changes collation versions. Rebuild the affected indexes afterwards.",
        ),
    ] = False,
    allow_revert: Annotated[
        bool, typer.Option("--allow-revert", help="Revert changes that were applied from elsewhere.")
    ] = False,
    allow_superseded: Annotated[
        bool, typer.Option("--allow-superseded", help="Return to passwords or a CA that have been replaced.")
    ] = False,
) -> None:
    """Install or update the cluster to match the inventory.

    The steps run in order and change only what differs, so it is safe to run again after a failure.
    """
    ctx.obj.allow_revert, ctx.obj.allow_superseded = allow_revert, allow_superseded
    steps = _all_steps(ctx.obj, adopting=adopt, allow_collation_change=allow_collation_change)
    if all_sites:
        _require_whole_sites(ctx.obj, adopting=adopt)
        raise typer.Exit(apply_to_all_sites(ctx.obj, steps))
    removes_hosts = not (adopt or ctx.obj.limit)
    with Console.from_options(ctx.obj) as console:
        applied = run_steps(
            ctx.obj,
            console,
            steps,
            doing="apply-all",
            removes_hosts=removes_hosts,
            migrates=not adopt,
            adopting=adopt,
        )
        applied.print(console, as_json=ctx.obj.json)
    if applied.context.inventory.peer and not (applied.context.sibling or applied.report.has_failures):
        report_other_site(ctx.obj, steps)
    raise typer.Exit(applied.exit_code)


def _require_whole_sites(options: Options, *, adopting: bool) -> None:
    if adopting or options.limit:
        raise UsageError(f"--all-sites and {'--adopt' if adopting else '--limit'} cannot be combined")


def _all_steps(options: Options, *, adopting: bool, allow_collation_change: bool = False) -> Sequence[Step]:
    """Return the steps, with these flags passed to those that they affect. Raises `UsageError`."""
    if adopting and options.limit:
        raise UsageError("--adopt and --limit cannot be combined", hint="only a whole cluster can be adopted")
    if not (adopting or allow_collation_change):
        return catalogue.ALL
    from kbpg.steps import s01_prepare, s02_patroni, s04_pgbouncer  # otherwise loaded while connecting

    stages = {
        catalogue.PREPARE: partial(s01_prepare.stages, adopting=adopting),
        catalogue.PATRONI: partial(
            s02_patroni.stages, adopting=adopting, allow_collation_change=allow_collation_change
        ),
        catalogue.PGBOUNCER: partial(s04_pgbouncer.stages, adopting=adopting),
    }
    return [replace(each, stages=stages[each]) if each in stages else each for each in catalogue.ALL]


@app.command("step", cls=_CommandWithStepList)
def step(
    ctx: typer.Context,
    which: Annotated[
        str,
        typer.Argument(
            metavar="STEP",
            help="Number or name of a step: 3, 03 or haproxy.",
            autocompletion=_complete_step_name,
        ),
    ],
) -> None:
    """Run one step of apply-all."""
    chosen = find_step(which)
    before = [each for each in catalogue.ALL if each.number < chosen.number]
    raise typer.Exit(apply_steps(ctx.obj, (chosen,), doing=f"step {chosen.label}", after=before))


@app.command("plan")
def plan(ctx: typer.Context, adopt: Adopt = False, all_sites: AllSitesOption = False) -> None:
    """Show what apply-all would change, and the impact on clients. Changes nothing.

    Exit code 0: no changes; 3: there are changes.
    """
    if all_sites:
        _require_whole_sites(ctx.obj, adopting=adopt)
        raise typer.Exit(plan_all_sites(ctx.obj, catalogue.ALL))
    raise typer.Exit(
        show_plan(ctx.obj, _all_steps(ctx.obj, adopting=adopt), removes_hosts=not (adopt or ctx.obj.limit))
    )


def find_step(which: str) -> Step:
    """Return the step of that number or name; raises UsageError."""
    for step in catalogue.ALL:
        if which == step.name or (which.isdecimal() and int(which) == step.number):
            return step
    close = difflib.get_close_matches(which, [step.name for step in catalogue.ALL], n=1)
    guess = f", did you mean {close[0]}?" if close else ""
    labels = ", ".join(step.label for step in catalogue.ALL)
    raise UsageError(f"unknown step {which}{guess}", hint=f"steps: {labels}")


# --- Implementation ---


READING_HOSTS_MESSAGE = "reading the hosts"
LAST_SERVICE_STEP = 4
"""The last step that configures services; later steps only use them."""


class PrecomputedStages:
    """The stages of some steps, computed while the SSH connections are being opened.

    That takes 0.2 s, most of it to import the steps' modules and to compile their templates.
    """

    def __init__(self, steps: Sequence[Step]) -> None:
        self._steps = steps
        self._found: tuple[Context, Mapping[Step, Sequence[Stage]]] | None = None

    def compute(self, context: Context) -> None:
        self._found = context, {step: step.stages(context) for step in self._steps}

    def create_run(self, session: Session, progress: Progress | None = None, **options: Any) -> Run:
        """The stages are used only if the context is the same. It changes if a host supplies a password."""
        known = self._found[1] if self._found and self._found[0] is session.context else {}
        return Run(session.context, session.hosts, session.controller, progress, known, **options)


NO_PRECOMPUTED_STAGES = PrecomputedStages(())


@dataclass(frozen=True)
class Applied:
    """The result of a run at one site. `whole` is false for a single step."""

    report: Report
    context: Context
    seconds: float
    whole: bool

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
            )


def apply_steps(options: Options, steps: Sequence[Step], *, doing: str, **more: Any) -> int:
    """Call `run_steps`, print the result, and return the exit code."""
    with Console.from_options(options) as console:
        applied = run_steps(options, console, steps, doing=doing, **more)
        applied.print(console, as_json=options.json)
    return applied.exit_code


def run_steps(
    options: Options,
    console: Console,
    steps: Sequence[Step],
    *,
    doing: str,
    after: Sequence[Step] = (),
    removes_hosts: bool = False,
    migrates: bool = False,
    adopting: bool = False,
    rebuilds: bool = False,
    other_secrets: Sequence[Secret] = (),
) -> Applied:
    """Run the steps at one site, and show what they do.

    The requirements of the earlier steps in `after` must also be met. With `removes_hosts`, the hosts that the
    inventory no longer lists are removed first. For `migrates` and `rebuilds`, see `SessionRequirements`.
    `other_secrets` are masked like the cluster's own.
    """
    started = time.monotonic()
    # Only step 00 saves new passwords and certificates, and unsaved ones must never reach a cluster
    writing = any(step.number == 0 for step in steps)
    progress, ahead = Progress(console), PrecomputedStages([*after, *steps])
    with open_session_with_spinner(
        options,
        console,
        doing,
        replace(INSTALL if writing else CHANGE_ALL_HOSTS, migrates=migrates, rebuilds=rebuilds),
        then=READING_HOSTS_MESSAGE,
        besides=_unreachable_details_callback([*after, *steps]),
        ahead=ahead.compute,
        first=partial(_first_queries, membership=removes_hosts),
    ) as session:
        session.learn(other_secrets)
        if not writing:
            require_saved_to_disk(session.context.pki, session.context.inventory.pki_path)
        part = "--limit" if options.limit else "a single step" if after else ""
        confirm = partial(confirm_switchover, options, console)

        def apply(session: Session) -> Report:
            removed = _remove_unlisted_hosts(options, console, session, steps, ahead) if removes_hosts else []
            done = apply_with_tls_transition(
                session, progress, steps, after, part, ahead, before_switchover=confirm, adopting=adopting
            )
            done.outcomes[:0] = removed
            return done

        if is_migration_due(session.context, Facts(session.known, CONTROLLER)):
            from kbpg.cli.consensus_migration import apply_with_migration  # seldom needed

            run = partial(apply_with_migration, options, console, session, apply)
        else:
            run = partial(apply, session)
        report = run_and_record(session, steps, run)
    console.stop_spinner()
    return Applied(report, session.context, time.monotonic() - started, whole=len(steps) > 1)


def _first_queries(context: Context, *, membership: bool) -> FactsByHost:

    return merge_facts(tls_change.tls_mode_facts(context), membership_facts(context) if membership else {})


def _remove_unlisted_hosts(
    options: Options, console: Console, session: Session, steps: Sequence[Step], ahead: PrecomputedStages
) -> list[ResourceOutcome]:
    """Nothing is removed if a requirement is not met, which the run then reports."""
    update_address_book(options.state_directory, session.context.inventory)
    unlisted_hosts = _find_unlisted_hosts(session)
    if not unlisted_hosts or ahead.create_run(session).unmet_requirements(steps):
        return []
    from kbpg.cli.host_removal import remove_hosts  # seldom needed

    tls_change.is_tls_mode_changing(session.context, session.hosts, session.known)  # allows both modes
    return remove_hosts(options, console, session, unlisted_hosts)


def _find_unlisted_hosts(session: Session) -> list[UnlistedHost]:
    if session.context.sibling:  # an upgrade has already refused other db hosts
        return []
    gather(session.hosts, session.known, membership_facts(session.context))
    return find_unlisted_hosts(session.context, Facts(session.known, CONTROLLER))


def apply_with_tls_transition(
    session: Session,
    progress: Progress,
    steps: Sequence[Step],
    after: Sequence[Step],
    part: str,
    ahead: PrecomputedStages = NO_PRECOMPUTED_STAGES,
    *,
    before_switchover: Callable[[Site], None] = lambda site: None,
    adopting: bool = False,
) -> Report:
    """Apply the steps. If `tls` has changed, go through a transitional state that accepts both modes.

    `part` names a partial run, such as "--limit", in the errors for changes that need a full run; "" is a full run.
    """
    from kbpg.resources import certificate_names
    from kbpg.steps.partial_run import access_check_steps

    create_run = partial(ahead.create_run, before_switchover=before_switchover, adopting=adopting)
    run = create_run(session, progress)
    if part:
        certificate_names.refuse_partial_run_during_rename(session.context, session.hosts, part)
    if tls_change.is_tls_mode_changing(session.context, session.hosts, session.known, adopting=adopting):
        if part:
            tls_change.refuse_partial_tls_change(session.context, part)
        run.stages(steps)  # raises any error before the first change
        mode = session.context.inventory.tls.mode
        progress.report_progress(
            CONTROLLER, f"tls: changing to {mode}; first configuring all services to accept both modes"
        )
        between = replace(session, context=replace(session.context, accepts_both_tls_modes=True))
        first = create_run(between, progress).apply(
            [step for step in steps if step.number <= LAST_SERVICE_STEP]
        )
        if first.has_failures:
            return first
        run.report.outcomes.extend(first.outcomes)
    return run.apply(steps, [*after, *access_check_steps(steps)])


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
        planned = _plan_site(options, console, steps, removes_hosts=removes_hosts)
        console.report(planned.to_json(), planned.to_lines(options))
    return int(planned.exit_code)


def _plan_site(options: Options, console: Console, steps: Sequence[Step], *, removes_hosts: bool) -> Planned:
    ahead = PrecomputedStages(steps)
    with open_session_with_spinner(
        options,
        console,
        "plan",
        PLAN,
        then=READING_HOSTS_MESSAGE,
        besides=_unreachable_details_callback(steps),
        ahead=ahead.compute,
    ) as session:
        report = _plan_steps_and_migration(session, steps, ahead)
        if removes_hosts and (unlisted_hosts := _find_unlisted_hosts(session)):
            from kbpg.cli.host_removal import plan_removal, prepend_removal  # seldom needed

            removal = plan_removal(options, console, session, unlisted_hosts)
            report.outcomes = prepend_removal(removal, report.outcomes)
        report.outcomes[:0] = plan_outcomes(session)
        _add_switchover_warning(report, site_for_session(session, console))
    return Planned(report, session.context)


def _plan_steps_and_migration(session: Session, steps: Sequence[Step], ahead: PrecomputedStages) -> Report:
    run = ahead.create_run(session)
    if not is_migration_due(session.context, Facts(session.known, CONTROLLER)):
        return run.plan(steps)
    from kbpg.cli.consensus_migration import migration_outcome, session_record  # seldom needed

    record = session_record(session)
    report = (
        Report() if record.leaving else run.plan(steps)
    )  # its nodes differ from either store's configuration
    report.outcomes.append(migration_outcome(session, record, Status.DIFFERS))
    return report


def _add_switchover_warning(report: Report, site: Site) -> None:
    """Add any warning about unlogged data to the first change that causes a switchover."""
    from kbpg.cluster.unlogged import switchover_warning  # not needed before the hosts are connected

    for index, outcome in enumerate(report.outcomes):
        replaces_only_node = (outcome.impact, outcome.resource) == (Impact.DOWNTIME, f"container:{PATRONI}")
        if outcome.impact is Impact.SWITCHOVER or replaces_only_node:
            report.outcomes[index] = replace(outcome, lines=(*outcome.lines, *switchover_warning(site)))
            return


def _unreachable_details_callback(steps: Sequence[Step]) -> OtherProblemsCallback:
    """Return a callback that extends an unreachable-host error with other unmet requirements and a --limit hint."""

    def describe_other_problems(
        context: Context, hosts: Mapping[str, Writer], controller: Writer
    ) -> list[str]:
        site = make_cluster_site(context, hosts, controller)
        facts = site.refresh_facts(dict.fromkeys(context.db_names, effective_context_facts(context)))
        unmet = []
        # An interrupted migration is finished before any check: its own containers hold the store's ports
        if not find_record(context, facts).leaving:
            with suppress(Refused, UsageError):  # reported once the hosts can be reached
                context = effective_context(context, facts)
            unmet = Run(context, hosts, controller).unmet_requirements(steps)
        problems = [f"  {line.text}" for line in output.format_failed_outcomes(unmet)]
        hint = [f"to continue with only the reachable hosts: --limit {','.join(hosts)}"] if hosts else []
        return ["also, on the reachable hosts:", *problems, *hint] if problems else hint

    return describe_other_problems


# --- Both sites ---


def run_at_each_site(sites: AllSites, change: SharedChange, run: Callable[[Target], Applied]) -> int:
    """Call `run` for the source and then for the standby, print the results, and return the exit code."""
    documents, as_json = {}, sites.own.options.json

    def run_and_print(target: Target) -> bool:
        applied = run(target)
        applied.print_text(sites.console, summary=not as_json)
        documents[target.name] = applied.to_json()
        return not applied.report.has_failures

    succeeded = sites.apply(change, run_and_print)
    if as_json:
        sites.console.print_json(sites.to_json(change, documents))
    if succeeded:
        sites.conclude(change)
    return int(Exit.OK if succeeded else Exit.FAILED)


def apply_to_all_sites(options: Options, steps: Sequence[Step]) -> int:
    from kbpg.operations.client_certificates import merge_into_controller  # only this needs it

    with open_all_sites(options) as sites:
        sites.require_source()
        merge_into_controller([target.connection for target in sites.targets if target.connection])
        prepared = _prepare_standby(sites, steps)
        if prepared and prepared.report.has_failures:
            prepared.print(sites.console, as_json=options.json)
            sites.console.log_line(f"site {sites.source.name} was not changed", Style.WARNING)
            return prepared.exit_code
        return run_at_each_site(
            sites,
            WHOLE_INVENTORY,
            lambda site: run_steps(
                site.options, sites.console, steps, doing="apply-all", removes_hosts=True, migrates=True
            ),
        )


def _prepare_standby(sites: AllSites, steps: Sequence[Step]) -> Applied | None:
    """Apply what the standby needs before the source changes; None if there is nothing that can be."""
    from kbpg.operations import standby_first  # imports step 02

    source, standby = sites.source.connection, sites.standby
    if not (source and standby):
        return None
    limits, is_available = standby_first.growing_limits(source), standby in sites.available()
    sites.require_standby_for(limits)
    if not (is_available and standby.connection and standby.role is SiteRole.STANDBY):
        return None
    options, raising = standby.options, [standby_first.raise_limits_step(limits)] if limits else []
    if can_precede := standby_first.can_precede_source(standby.connection):
        first = standby_first.steps_before_source(steps)
    elif limits:
        first, options = [steps[0]], replace(options, limit=standby_first.installed_hosts(standby.connection))
    else:
        return None
    sites.announce(standby, "what must precede the source")
    doing = "apply-all before the source"
    return run_steps(options, sites.console, [*first, *raising], doing=doing, removes_hosts=can_precede)


def plan_all_sites(options: Options, steps: Sequence[Step]) -> int:
    with open_all_sites(options) as sites:
        plans = {}
        for target in sites.available():
            with sites.attempt(target):
                plans[target.name] = _plan_site(target.options, sites.console, steps, removes_hosts=True)
        sites.require_any()
        lines = []
        for name, planned in plans.items():
            lines += [Line(f"site {name}", Style.TITLE)] if sites.is_pair else []
            lines += planned.to_lines(options)
        documents = {name: planned.to_json() for name, planned in plans.items()}
        sites.console.report(sites.to_json(WHOLE_INVENTORY, documents), lines)
        is_pending = _report_recorded_changes(sites)
        for name, reason in sites.missed.items():
            sites.console.log_line(f"site {name} could not be checked: {reason}", Style.BAD)
    codes = {planned.exit_code for planned in plans.values()}
    if sites.missed or Exit.FAILED in codes:
        return int(Exit.FAILED)
    return int(Exit.DIFFERS if is_pending or Exit.DIFFERS in codes else Exit.OK)


def report_other_site(options: Options, steps: Sequence[Step]) -> None:
    """Say what the other site lacks. This never fails the command, which has done its work."""
    with suppress(KbpgError), open_all_sites(options) as sites:
        _report_recorded_changes(sites)
        other = next(target for target in sites.targets if target is not sites.own)
        reason, site = other.obstacle, other.connection
        if site and not reason:
            report = Run(site.context, site.hosts, site.controller).plan(steps)
            differing = report.outcomes_with_status(Status.DIFFERS)
            if changes := [each for each in differing if not each.resource.startswith("probe:")]:
                count = output.format_count(len(changes), "pending change")
                command = sites.own.command(*WHOLE_INVENTORY.command)
                sites.console.log_line(f"site {other.name} has {count}: run {command}", Style.WARNING)
        else:
            sites.console.log_line(f"site {other.name} could not be checked: {reason}", Style.WARNING)


def _report_recorded_changes(sites: AllSites) -> bool:
    """Print the changes that the hosts list as pending, and return whether there are any."""
    connections = filter(None, (target.connection for target in sites.targets))
    changes = dict.fromkeys(change for site in connections for change in read_pending_changes(site))
    for change in changes:
        command = sites.own.command(*change.command)
        sites.console.log_line(f"pending at one site: {change.description}; run {command}", Style.WARNING)
    return bool(changes)
