"""Plan and apply the steps at both sites, in the order that the changes need."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from kbpg.cli import output
from kbpg.cli.applying.all_sites import AllSites, Target, open_all_sites
from kbpg.cli.applying.apply import ALL_STEPS_NEEDS, APPLY_ALL_NEEDS, connect_and_apply
from kbpg.cli.applying.apply_run import Applied, ApplyRequest
from kbpg.cli.applying.plan import plan_site
from kbpg.cli.console import Line, Style
from kbpg.common.errors import Exit, KbpgError
from kbpg.engine.model import Status, Step
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.inventory.topology import SiteRole
from kbpg.services.site_changes import WHOLE_INVENTORY, SharedChange, read_pending_changes
lazy from kbpg.operations import standby_first
lazy from kbpg.operations.client_certificates import merge_into_controller


def run_at_each_site(sites: AllSites, change: SharedChange, run: Callable[[Target], Applied]) -> int:
    """Call `run` for the source and then for the standby, print the results, and return the exit code."""
    documents = {}
    as_json = sites.own.options.json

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
    with open_all_sites(options) as sites:
        sites.require_source()
        merge_into_controller([target.connection for target in sites.targets if target.connection])
        prepared = _prepare_standby(sites, steps)
        if prepared and prepared.report.has_failures:
            prepared.print(sites.console, as_json=options.json)
            sites.console.log_line(f"site {sites.source.name} was not changed", Style.WARNING)
            return prepared.exit_code
        request = ApplyRequest(steps, removes_hosts=True)

        def apply(target: Target) -> Applied:
            return connect_and_apply(
                target.options, sites.console, request, APPLY_ALL_NEEDS, doing="apply-all"
            )

        return run_at_each_site(sites, WHOLE_INVENTORY, apply)


def _prepare_standby(sites: AllSites, steps: Sequence[Step]) -> Applied | None:
    """Apply what the standby needs before the source changes; None if there is nothing that can be."""
    source = sites.source.connection
    standby = sites.standby
    if not (source and standby):
        return None
    limits = standby_first.growing_limits(source)
    is_available = standby in sites.available()
    sites.require_standby_for(limits)
    if not (is_available and standby.connection and standby.role is SiteRole.STANDBY):
        return None
    options = standby.options
    raising = [standby_first.raise_limits_step(limits)] if limits else []
    if can_precede := standby_first.can_precede_source(standby.connection):
        first = standby_first.steps_before_source(steps)
    elif limits:
        first = [steps[0]]
        options = replace(options, limit=standby_first.installed_hosts(standby.connection))
    else:
        return None
    sites.announce(standby, "what must precede the source")
    request = ApplyRequest([*first, *raising], removes_hosts=can_precede)
    return connect_and_apply(
        options, sites.console, request, ALL_STEPS_NEEDS, doing="apply-all before the source"
    )


def plan_all_sites(options: Options, steps: Sequence[Step]) -> int:
    with open_all_sites(options) as sites:
        plans = {}
        for target in sites.available():
            with sites.attempt(target):
                plans[target.name] = plan_site(target.options, sites.console, steps, removes_hosts=True)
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
    """Report what the other site lacks. This never fails the command, which has done its work."""
    with suppress(KbpgError), open_all_sites(options) as sites:
        _report_recorded_changes(sites)
        other = next(target for target in sites.targets if target is not sites.own)
        reason = other.obstacle
        runtime = other.connection
        if runtime and not reason:
            report = Run(runtime.context, runtime.hosts, runtime.controller).plan(steps)
            differing = report.outcomes_with_status(Status.DIFFERS)
            if changes := [each for each in differing if not each.is_probe]:
                count = output.format_count(len(changes), "pending change")
                command = sites.own.command(*WHOLE_INVENTORY.command)
                sites.console.log_line(f"site {other.name} has {count}: run {command}", Style.WARNING)
        else:
            sites.console.log_line(f"site {other.name} could not be checked: {reason}", Style.WARNING)


def _report_recorded_changes(sites: AllSites) -> bool:
    """Print the changes that the hosts list as pending, and return whether there are any."""
    connections = filter(None, (target.connection for target in sites.targets))
    changes = dict.fromkeys(change for runtime in connections for change in read_pending_changes(runtime))
    for change in changes:
        command = sites.own.command(*change.command)
        sites.console.log_line(f"pending at one site: {change.description}; run {command}", Style.WARNING)
    return bool(changes)
