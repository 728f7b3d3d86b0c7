"""`kbpg validate`: run the acceptance tests, print the results and write a report."""

import signal
from itertools import groupby
from pathlib import Path
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.output import format_production_gaps
from kbpg.cli.report.acceptance import OUTCOME_SYMBOLS, Document, build_report, seconds, summarize_results
from kbpg.cli.report.files import prepare_report_directory, write_report_files
from kbpg.cli.session_setup import open_cli_session
from kbpg.common.parallel import signal_handler
from kbpg.credentials.model import SERVICE_SECRETS
from kbpg.drills.measurements import load_measurements_by_fault
from kbpg.engine.needs import Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.health.acceptance import run as acceptance
from kbpg.health.production import ProductionGap

app = command_group()

VALIDATE_NEEDS = Needs(Access.TEST, runs_despite={Situation.UNREACHABLE_HOST}, secrets=SERVICE_SECRETS)


@app.command("validate")
@declares(VALIDATE_NEEDS)
def validate(
    ctx: typer.Context,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--report", metavar="DIR", help="Write report.md, report.html, report.json and junit.xml there."
        ),
    ] = None,
) -> None:
    """Run acceptance tests against the cluster.

    Creates a test table and drops it afterwards. Exit code 0: all passed; 1: a test failed.
    """
    options: Options = ctx.obj
    if directory is not None:
        prepare_report_directory(directory)
    with Console.from_options(options) as console:
        console.show_spinner("connecting to the hosts")
        with (
            open_cli_session(options, console, "validate", VALIDATE_NEEDS) as session,
            # Ctrl-C must leave the connections open, which are needed to drop the test table
            signal_handler(signal.SIGINT, signal.default_int_handler),
        ):
            found = acceptance.validate(
                session.context, session.found, session.hosts, session.unreachable, console.show_spinner
            )
        subject = found.subject
        drills = load_measurements_by_fault(
            options.state_directory,
            subject.context.inventory,
            subject.snapshot.system_identifier,
            options.capabilities,
        )
        document = build_report(found, drills)
        written = write_report_files(directory, document) if directory is not None else []
        console.report(document, format_results(document, written))
    raise typer.Exit(int(found.exit_code))


def format_results(document: Document, written: list[Path]) -> list[Line]:
    """Return the checks by group, the evidence for those that failed, a summary, and the production gaps."""
    style = Style.GOOD if document["passed"] else Style.BAD
    leader = document["topology"]["leader"]
    lines = [
        Line(f"cluster {document['cluster']}, {f'primary {leader}' if leader else 'no primary'}", Style.TITLE)
    ]
    width = max(len(check["title"]) for check in document["checks"])
    for group, checks in groupby(document["checks"], lambda check: check["group"]):
        lines += [Line(), Line(group, Style.TITLE)]
        lines += [line for check in checks for line in _format_check_result(check, width)]
    lines += [Line(), Line(f"{summarize_results(document)} in {document['seconds']:.1f} s", style)]
    lines += [Line(f"wrote {path}", Style.QUIET) for path in written]
    if not document["passed"]:
        lines.append(Line("hint: kbpg diagnose shows the cause and the fix", Style.HINT))
    return lines + format_production_gaps([ProductionGap(**gap) for gap in document["production_gaps"]])


def _format_check_result(check: Document, width: int) -> list[Line]:
    styles = {"passed": Style.PLAIN, "failed": Style.BAD, "skipped": Style.QUIET}
    head = f"  {OUTCOME_SYMBOLS[check['outcome']]} {check['title']:<{width}}"
    text = f"{head}  {seconds(check['seconds']):>7}  {check['summary']}"
    evidence = check["evidence"] if check["outcome"] == "failed" else ()
    return [Line(text, styles[check["outcome"]]), *(Line(f"      {line}") for line in evidence)]
