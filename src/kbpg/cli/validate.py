"""`kbpg validate`: run the acceptance tests, print the results and write a report."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.options import command_group

if TYPE_CHECKING:
    from kbpg.engine.options import Options


Document = dict[str, Any]


app = command_group()


@app.command("validate")
def validate(
    ctx: typer.Context,
    report: Annotated[
        Path | None,
        typer.Option(
            "--report", metavar="DIR", help="Write report.md, report.html, report.json and junit.xml there."
        ),
    ] = None,
) -> None:
    """Run acceptance tests against the cluster.

    Creates a test table and drops it afterwards. Exit code 0: all passed; 1: a test failed.
    """
    raise typer.Exit(run(ctx.obj, report))


def run(options: Options, directory: Path | None) -> int:
    """Run the tests, print the results, write the report and return the exit code. Raises `InputError`."""
    from kbpg.cli.session_setup import warns
    from kbpg.drills.measurements import recall
    from kbpg.health.acceptance.run import validate
    from kbpg.report.acceptance import build
    from kbpg.report.files import prepare, write
    from kbpg.session import JUDGE, Talk, open_session

    if directory is not None:
        prepare(directory)
    with Console.of(options) as console:
        console.busy("connecting to the hosts")
        with (
            open_session(options, "validate", JUDGE, Talk(console.asking, warns(console))) as session,
            _connected_when_interrupted(),
        ):
            found = validate(session.context, session.found, session.hosts, session.unreachable, console.busy)
        subject = found.subject
        drills = recall(options.state, subject.context.inventory, subject.snapshot.system_identifier)
        document = build(found, drills)
        written = write(directory, document) if directory is not None else []
        if options.json:
            console.data(document)
        else:
            console.result(shown(document, written))
    return int(found.exit_code)


@contextlib.contextmanager
def _connected_when_interrupted() -> Iterator[None]:
    """Let Ctrl-C stop the checks but keep the connections open, which are needed to drop the test table."""
    import signal
    import threading

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def shown(document: Document, written: list[Path]) -> list[Line]:
    """Return the checks by group, the evidence for those that failed, and a summary."""
    from kbpg.report.acceptance import verdict

    style = Style.GOOD if document["passed"] else Style.BAD
    leader = document["topology"]["leader"]
    lines = [
        Line(f"cluster {document['cluster']}, {f'primary {leader}' if leader else 'no primary'}", Style.TITLE)
    ]
    width = max(len(check["title"]) for check in document["checks"])
    for group, checks in groupby(document["checks"], lambda check: check["group"]):
        lines += [Line(), Line(group, Style.TITLE)]
        lines += [line for check in checks for line in _check(check, width)]
    lines += [Line(), Line(f"{verdict(document)} in {document['seconds']:.1f} s", style)]
    lines += [Line(f"wrote {path}", Style.QUIET) for path in written]
    if not document["passed"]:
        lines.append(Line("hint: kbpg diagnose shows the cause and the fix", Style.HINT))
    return lines


def _check(check: Document, width: int) -> list[Line]:
    from kbpg.report.acceptance import MARKS, seconds

    styles = {"passed": Style.PLAIN, "failed": Style.BAD, "skipped": Style.QUIET}
    head = f"  {MARKS[check['outcome']]} {check['title']:<{width}}"
    text = f"{head}  {seconds(check['seconds']):>7}  {check['summary']}"
    evidence = check["evidence"] if check["outcome"] == "failed" else ()
    return [Line(text, styles[check["outcome"]]), *(Line(f"      {line}") for line in evidence)]
