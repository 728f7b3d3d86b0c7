"""`kbpg advise`: indexes, bloat, autovacuum and vector searches."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated

import typer

from kbpg.advice.cli.output import format_report, report_to_json
from kbpg.advice.health.nodes import locate_cluster
from kbpg.advice.health.sources import list_sources
from kbpg.advice.health.statements import DEFAULT_RANGE, read_recorded_workload
from kbpg.advice.health.survey import survey
from kbpg.cli.console import Console
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.engine.options import Options
from kbpg.errors import Exit
from kbpg.needs import READ_REACHABLE_HOSTS
from kbpg.time_range import TIME_HELP, parse_time_range

app = command_group()


@app.command("advise")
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
) -> None:
    """List missing and needless indexes, bloat and vacuum problems, with evidence and SQL. Changes nothing."""
    options: Options = ctx.obj
    time_range = parse_time_range(since, until, datetime.now(UTC), DEFAULT_RANGE)
    with Console.from_options(options) as console:
        with open_session_with_spinner(options, console, "advise", READ_REACHABLE_HOSTS) as session:
            runtime = runtime_for_session(session, console)
            sources = list_sources()
            recorded = read_recorded_workload(runtime, time_range, exclusive=bool(since or until))
            report = survey(locate_cluster(runtime), sources, databases or (), recorded, console.show_spinner)
        inventory = session.context.inventory.path
        lines = format_report(report, inventory, whole=bool(options.verbose))
        console.report(report_to_json(report, inventory), lines)
    if report.failed_databases:
        raise typer.Exit(int(Exit.FAILED))
