"""`kbpg support-bundle`: write what a bug report needs into one file."""

import os
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.inspecting.logs import create_readers
from kbpg.cli.options import command_group
from kbpg.cli.report.bundle import Bundle
from kbpg.cli.report.bundle_filter import PUBLIC_LOGS
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_cli_session
from kbpg.common.errors import KbpgError, UsageError
from kbpg.common.local import replace_file
from kbpg.common.time_range import TIME_HELP, parse_time_option, parse_until
from kbpg.engine.needs import READ_FOR_DIAGNOSIS, Situation
from kbpg.engine.options import Options
from kbpg.health.diagnose import diagnose_cluster
from kbpg.health.slowness import DIAGNOSIS_DEADLINE
from kbpg.on_host.log_parsing.lines import to_timestamp
from kbpg.operations.logs.filters import EntryFilter, Probes
from kbpg.operations.logs.sources import select_sources
from kbpg.operations.logs.transfer import LogRequest

BUNDLE_NEEDS = READ_FOR_DIAGNOSIS.also_despite(Situation.MISSING_CREDENTIALS).with_deadline(
    DIAGNOSIS_DEADLINE
)

app = command_group()


@app.command("support-bundle")
@declares(BUNDLE_NEEDS)
def support_bundle(
    ctx: typer.Context,
    file: Annotated[
        Path | None, typer.Argument(metavar="FILE", help="By default kbpg-support-TIME.zip.")
    ] = None,
    since: Annotated[str, typer.Option("--since", metavar="TIME", help=TIME_HELP)] = "6h",
    until: Annotated[str | None, typer.Option("--until", metavar="TIME", help="The end of the logs.")] = None,
) -> None:
    """Write versions, the inventory, findings, the journal and recent logs into a zip file.

    Secrets, statements and row values are left out; names and addresses are not. Nothing is sent anywhere.
    """
    options: Options = ctx.obj
    now = datetime.now(UTC)
    start = parse_time_option("--since", since, now)
    end = None if until is None else parse_until(until, start, now)
    if end and end <= start:
        raise UsageError("--since must be before --until")
    request = LogRequest(to_timestamp(start), to_timestamp(end) if end else None)
    file = file or Path(f"kbpg-support-{now:%Y%m%dT%H%M%SZ}.zip")
    if os.path.lexists(file):
        raise UsageError(f"{file} already exists", hint="choose another file name")

    with Console.from_options(options) as console:
        console.show_spinner("reading the hosts")
        with open_cli_session(options, console, "support-bundle", BUNDLE_NEEDS) as session:
            bundle = _collect(options, session, request)
        try:
            replace_file(file, bundle.to_zip(), mode=0o600)
        except OSError as error:
            raise KbpgError(f"could not write {file}: {error.strerror}") from error
        lines = [Line(f"not collected: {text}", Style.WARNING) for text in bundle.missing]
        lines.append(Line(f"wrote {file}; read it before you share it"))
        console.report({"file": str(file), "missing": bundle.missing}, lines)


def _collect(options: Options, session: Session, request: LogRequest) -> Bundle:
    context = session.context
    bundle = Bundle(context.inventory, options.mask_secrets)
    for error in session.unreachable.values():
        bundle.note_missing(error.message)
    with bundle.collecting("journal"):
        bundle.add_journal(options.journal_directory)
    with bundle.collecting("versions"):
        bundle.add_versions(session.hosts)
    with bundle.collecting("findings"):
        if session.found is None or session.found.has_only_external_secrets:
            raise KbpgError("the cluster's passwords are not on this machine")
        bundle.add_diagnosis(diagnose_cluster(context, session.hosts, session.unreachable))
    with bundle.collecting("logs"), ExitStack() as stack:
        sources = [each for each in select_sources(context, (), ()) if each.container in PUBLIC_LOGS]
        entry_filter = EntryFilter(hidden=Probes(context.inventory))
        readers = create_readers(
            options,
            session,
            sources,
            entry_filter,
            bundle.note_missing,
            stack=stack,
            deadline=DIAGNOSIS_DEADLINE,
        )
        bundle.add_logs(readers, request)
    return bundle
