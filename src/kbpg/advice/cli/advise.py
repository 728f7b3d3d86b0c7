"""`kbpg advise`: indexes, bloat, autovacuum and vector searches."""

from __future__ import annotations

from typing import Annotated

import typer

from kbpg.advice.cli.output import format_report, report_to_json
from kbpg.advice.health.nodes import locate_cluster
from kbpg.advice.health.sources import list_sources
from kbpg.advice.health.survey import survey
from kbpg.cli.console import Console
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.engine.options import Options
from kbpg.needs import READ_REACHABLE_HOSTS

app = command_group()


@app.command("advise")
@declares(READ_REACHABLE_HOSTS)
def advise(
    ctx: typer.Context,
    databases: Annotated[
        list[str] | None,
        typer.Option("--database", metavar="NAME", help="Examine only this database; may be repeated."),
    ] = None,
) -> None:
    """List missing and needless indexes, bloat and vacuum problems, with evidence and SQL. Changes nothing."""
    options: Options = ctx.obj
    with Console.from_options(options) as console:
        with open_session_with_spinner(options, console, "advise", READ_REACHABLE_HOSTS) as session:
            runtime = runtime_for_session(session, console)
            sources = list_sources()
            report = survey(locate_cluster(runtime), sources, databases or ())
        console.report(report_to_json(report), format_report(report))
