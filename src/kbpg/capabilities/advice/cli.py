"""`kbpg advise`: indexes, bloat, autovacuum and vector searches."""

from contextlib import ExitStack
from datetime import UTC, datetime
from typing import Annotated

import typer

from kbpg.capabilities.advice.cli_recall import recall
from kbpg.capabilities.advice.health.nodes import locate_cluster
from kbpg.capabilities.advice.health.observers import locate_observers
from kbpg.capabilities.advice.health.sources import list_sources
from kbpg.capabilities.advice.health.statements import DEFAULT_RANGE, read_recorded_workload
from kbpg.capabilities.advice.health.survey import survey
from kbpg.capabilities.advice.output import format_report, report_to_json
from kbpg.cli.applying.all_sites import Target, connect_site
from kbpg.cli.console import Console
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_with_subcommands, defers_to_subcommand
from kbpg.cli.session_setup import open_command, peer_options
from kbpg.common.errors import Exit, KbpgError, UsageError
from kbpg.common.time_range import TIME_HELP, parse_time_range
from kbpg.engine.model import Runtime
from kbpg.engine.needs import READ_REACHABLE_HOSTS
from kbpg.engine.options import Options
from kbpg.inventory.types import parse_duration

app = command_with_subcommands()
app.command()(recall)


@app.callback()
@declares(READ_REACHABLE_HOSTS)
def advise(
    ctx: typer.Context,
    databases: Annotated[
        list[str] | None,
        typer.Option("--database", metavar="NAME", help="Examine only this database; may be repeated."),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--since", metavar="TIME", help=f"Use only the query history from this time. {TIME_HELP}"
        ),
    ] = None,
    until: Annotated[
        str | None,
        typer.Option("--until", metavar="TIME", help="Use only the query history up to this time."),
    ] = None,
    unused_for: Annotated[
        str,
        typer.Option(
            "--unused-for", metavar="DURATION", help="Call an index unused after this long without a scan."
        ),
    ] = "35d",
) -> None:
    """List missing and needless indexes, bloat and vacuum problems, with evidence and SQL. Changes nothing."""
    if defers_to_subcommand(ctx):
        return
    options: Options = ctx.obj
    time_range = parse_time_range(since, until, datetime.now(UTC), DEFAULT_RANGE)
    unused_seconds = parse_duration(unused_for, plain="d")
    if not unused_seconds:
        raise UsageError(f"--unused-for: expected a duration such as 90d, got {unused_for!r}")
    with (
        open_command(options, "advise", READ_REACHABLE_HOSTS) as (console, session, runtime),
        ExitStack() as stack,
    ):
        cluster = locate_cluster(runtime)
        other_site = _connect_other_site(runtime, options, console, stack)
        observers = locate_observers(runtime, cluster.primary, other_site)
        sources = list_sources(observers, float(unused_seconds))
        recorded = read_recorded_workload(runtime, time_range, exclusive=bool(since or until))
        report = survey(cluster, sources, databases or (), recorded, console.show_spinner)
    inventory = session.context.inventory.path
    lines = format_report(report, inventory, whole=bool(options.verbose))
    console.report(report_to_json(report, inventory), lines)
    if report.failed_databases:
        raise typer.Exit(int(Exit.FAILED))


def _connect_other_site(
    runtime: Runtime, options: Options, console: Console, stack: ExitStack
) -> Runtime | None:
    """Return None if there is none, or its files are unusable."""
    peer = runtime.context.inventory.peer
    if peer is None:
        return None
    try:
        return connect_site(Target(peer, peer_options(options, peer)), console, stack).connection
    except KbpgError:
        return None
