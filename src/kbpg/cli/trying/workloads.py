"""`kbpg drill workloads`: its preconditions and result."""

import time
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path

from kbpg.cli.console import Line, Style
from kbpg.cli.output import format_count, format_table
from kbpg.cli.session_setup import open_command
from kbpg.common.errors import Exit, UsageError
from kbpg.common.meter import format_bytes
from kbpg.common.version import kbpg_version
from kbpg.drills import undo
from kbpg.drills.observer import DrillCluster, reconnecting_host_links, wait_until_healthy
from kbpg.drills.run import recreate_drill_table, require_lab_or_confirmation, temporary_drill_database
from kbpg.drills.workloads import cluster
from kbpg.drills.workloads.catalogue import Job, select_jobs
from kbpg.drills.workloads.routes import control_routes, proxy_routes, require_direct_access
from kbpg.drills.workloads.runner import Result, run_jobs_with_writers
from kbpg.engine.needs import Access, Needs
from kbpg.engine.options import Options
from kbpg.inventory.load import load

DEFAULT_MINUTES = 10.0
COLUMNS = ("workload", "route", "runs", "recovery conflicts", "disconnections", "errors", "longest")

WORKLOADS_NEEDS = Needs(Access.CONFIGURE)


def run_workloads(options: Options, minutes: float | None, confirmation: str, *, control: bool) -> int:
    """Run the drill, print its result and return the exit code. Raises `KbpgError` if it cannot start."""
    inventory = load(options.inventory_path)
    require_lab_or_confirmation(inventory, confirmation)
    if problem := cluster.connection_limit_problem(inventory):
        raise UsageError(problem, hint="raise it to at least twice that number, and run kbpg apply-all")
    started = datetime.now(UTC)
    began = time.monotonic()
    with (
        open_command(options, "drill workloads", WORKLOADS_NEEDS) as (console, session, _),
        undo.hold_drill_lock(options.state_directory),
        reconnecting_host_links(session.context.inventory, options, session.journal, session.hosts) as links,
    ):
        console.stop_spinner()
        console.log_line("workloads without the proxies" if control else "workloads", Style.TITLE)
        drill_cluster = DrillCluster(
            session.context,
            links,
            session.controller,
            lambda text: console.log_line(f"  {text}", Style.QUIET),
        )
        selection = select_jobs(drill_cluster.context, drill_cluster.controller)
        for name, reason in selection.skipped.items():
            console.log_line(f"  skipping {name}: {reason}", Style.WARNING)
        result = _prepare_and_run(
            drill_cluster,
            selection.jobs,
            minutes or DEFAULT_MINUTES,
            options.state_directory,
            control=control,
        )
    document = {
        "kbpg": kbpg_version(),
        "cluster": inventory.cluster.name,
        "inventory": str(inventory.path),
        "started": started.isoformat(timespec="seconds"),
        "seconds": round(time.monotonic() - began, 1),
        "control": control,
        "passed": not result.problems,
        "problems": result.problems,
        "skipped": selection.skipped,
        "role_changes": result.role_changes,
        "acknowledged": result.acknowledged,
        "lost": result.lost,
        "wal_bytes": result.wal_bytes,
        "workloads": [asdict(tally) for tally in result.tallies],
    }
    console.report(document, _format_result(result))
    return int(Exit.FAILED if result.problems else Exit.OK)


def _prepare_and_run(
    drill_cluster: DrillCluster, jobs: list[Job], minutes: float, state: Path, *, control: bool
) -> Result:
    cluster.require_disk_space(drill_cluster, minutes)
    routes = proxy_routes(drill_cluster.context)
    if control:
        routes = control_routes(drill_cluster.context, drill_cluster.current_primary())
        require_direct_access(drill_cluster.context, routes)
    with temporary_drill_database(drill_cluster, state):
        recreate_drill_table(drill_cluster)
        cluster.create_objects(drill_cluster)
        wait_until_healthy(drill_cluster)
        drill_cluster.report(f"starting runs for {minutes:g} min; the last ones take about another minute")
        return run_jobs_with_writers(drill_cluster, jobs, routes, minutes * 60)


def _format_result(result: Result) -> list[Line]:
    rows = [
        (
            tally.name,
            tally.route,
            str(tally.runs),
            str(tally.recovery_conflicts),
            str(tally.disconnections),
            str(tally.errors),
            f"{tally.longest:.1f} s",
        )
        for tally in result.tallies
    ]
    problems = [Line(problem, Style.BAD) for problem in result.problems]
    return [*format_table([COLUMNS, *rows]), *problems, _format_summary(result)]


def _format_summary(result: Result) -> Line:
    parts = [
        format_count(sum(tally.disconnections for tally in result.tallies), "disconnection"),
        format_count(sum(tally.errors for tally in result.tallies), "error"),
        format_count(len(result.role_changes), "role change"),
    ]
    if result.acknowledged is not None:
        parts.append(f"{result.lost} of {result.acknowledged} acknowledged rows lost")
    if result.wal_bytes is not None:
        parts.append(f"{format_bytes(result.wal_bytes)} of WAL")
    if result.problems:
        return Line(f"failed: {', '.join(parts)}", Style.BAD)
    return Line(f"passed: {', '.join(parts)}", Style.GOOD)
