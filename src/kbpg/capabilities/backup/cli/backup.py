"""`kbpg backup`: take, list, check and expire backups, and repair the WAL archive."""

import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from kbpg.capabilities.backup.cli.recovery_target import RepositoryTime, parse_repository_time
from kbpg.capabilities.backup.health.status import format_time_ago
from kbpg.capabilities.backup.operations import backups
from kbpg.capabilities.backup.operations.backups import RepositoryContents
from kbpg.capabilities.backup.services.agent import OnProgress
from kbpg.capabilities.backup.services.job_progress import JobProgress
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_with_subcommands, defers_to_subcommand
from kbpg.cli.output import format_count, format_table
from kbpg.cli.session_setup import open_command
from kbpg.common.errors import Exit
from kbpg.common.meter import format_bytes
from kbpg.credentials.model import NODE_SECRETS
from kbpg.engine.model import Runtime
from kbpg.engine.needs import READ_REACHABLE_HOSTS, Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.on_host.backup.catalog import SeenBackup, format_time

app = command_with_subcommands()

BACKUP_NEEDS = Needs(
    Access.OPERATE, runs_despite={Situation.UNREACHABLE_HOST, Situation.UPGRADE}, secrets=NODE_SECRETS
)


@app.callback()
@declares(BACKUP_NEEDS)
def backup(
    ctx: typer.Context,
    full: Annotated[
        bool, typer.Option("--full", help="Take a full backup instead of an incremental one.")
    ] = False,
) -> None:
    """Take a backup now, in addition to the scheduled ones.

    With a COMMAND, no backup is taken.
    """
    if not defers_to_subcommand(ctx):
        raise typer.Exit(take_backup(ctx.obj, full=full))


@app.command("list")
@declares(READ_REACHABLE_HOSTS)
def list_backups(ctx: typer.Context, repository_time: RepositoryTime = None) -> None:
    """List the backups, the recovery window, and any gaps in the WAL archive."""
    options: Options = ctx.obj
    as_of = parse_repository_time(repository_time)
    with open_command(options, "backup list", READ_REACHABLE_HOSTS) as (console, _, runtime):
        found = backups.read_repository_contents(runtime, as_of)
    if options.json:
        console.print_json(_backup_list_to_json(found))
    elif as_of and not found.own.backups:
        console.print_result([Line(f"the bucket has no backup of this cluster as of {as_of}", Style.WARNING)])
    else:
        console.print_result(_format_backup_list(found))


@app.command("check")
@declares(BACKUP_NEEDS)
def check(ctx: typer.Context) -> None:
    """Verify that a WAL segment reaches every repository."""
    options: Options = ctx.obj
    with open_command(options, "backup check", BACKUP_NEEDS) as (console, _, runtime):
        backups.check_wal_archiving(runtime)
    lines = [Line("a WAL segment was archived to every repository", Style.GOOD)]
    console.report({"archived": True}, lines)


@app.command("expire")
@declares(BACKUP_NEEDS)
def expire(
    ctx: typer.Context,
    keep_full: Annotated[
        int | None,
        typer.Option(
            "--keep-full",
            metavar="N",
            min=1,
            help="Keep only the newest N full backups, regardless of backup.keep.",
        ),
    ] = None,
) -> None:
    """Delete backups and WAL that are past retention. Works on a full repository."""
    options: Options = ctx.obj
    question = f"delete all but the newest {format_count(keep_full, 'full backup')}?" if keep_full else None
    with open_command(options, "backup expire", BACKUP_NEEDS, question=question) as (console, _, runtime):
        expired = backups.expire(runtime, keep_full or 0)
    nothing = "nothing to expire" + ("" if keep_full else "; --keep-full N overrides backup.keep")
    lines = [Line(f"expired {label}", Style.GOOD) for label in expired] or [Line(nothing)]
    console.report({"expired": expired}, lines)


@app.command("repair")
@declares(BACKUP_NEEDS)
def repair(ctx: typer.Context) -> None:
    """Restore a repository's permissions and info files, and replace WAL that differs from the primary's.

    Stop any other cluster that archives into the repository first. The replaced files are kept on the primary's host.
    """
    options: Options = ctx.obj
    question = "repair the repositories, and replace conflicting WAL segments with the primary's?"
    with open_command(options, "backup repair", BACKUP_NEEDS, question=question) as (console, _, runtime):
        result = backups.repair(runtime)
        found = backups.read_repository_contents(runtime)
    lines = [Line(f"restored {text}", Style.GOOD) for text in result.restored]
    lines += [Line(f"replaced {name}", Style.GOOD) for name in result.replaced]
    lines = lines or [Line("found nothing that kbpg can repair")]
    document = {"replaced": result.replaced, "restored": result.restored}
    console.report(document, [*lines, Line(), *_format_backup_list(found)])


def take_backup(options: Options, *, full: bool) -> int:
    """Take a backup, print its size and return the exit code."""
    began = time.monotonic()
    with open_command(options, "backup", BACKUP_NEEDS) as (console, _, runtime):
        made, corrupt = backups.back_up(runtime, progress_callback(console, runtime, "backup"), full=full)
    seconds = time.monotonic() - began
    sizes = f"{format_bytes(made.size)} of data, {format_bytes(made.stored)} stored"
    text = f"{made.label}: {sizes}, {seconds:.0f} s"
    if made.replica:
        text += f", read from {made.replica}"
    document = {**backup_to_json(made), "seconds": round(seconds, 1), "corrupt": corrupt}
    console.report(document, [Line(text, Style.WARNING if corrupt else Style.GOOD)])
    if corrupt:
        lines = [Line(f"invalid page checksums in {name}", Style.BAD) for name in corrupt]
        source = made.replica or "the primary"
        hint = f"{source}'s data is corrupt, and so is this backup; kbpg diagnose explains the repair"
        console.log([*lines, Line(hint, Style.HINT)])
    return int(Exit.FAILED if corrupt else Exit.OK)


def progress_callback(console: Console, runtime: Runtime, doing: str) -> OnProgress:
    return JobProgress(runtime.report, lambda text: console.show_spinner(f"{doing}: {text}")).update


def backup_to_json(each: SeenBackup) -> dict[str, Any]:
    return {
        "backup": each.label,
        "type": each.kind,
        "started": each.started.isoformat(),
        "ended": each.ended.isoformat(),
        "bytes": each.size,
        "stored": each.stored,
        "timeline": each.timeline,
        "replica": each.replica,
        "usable": each.usable,
        "proven": each.proven.isoformat() if each.proven else None,
        "proof_seconds": each.proof_seconds or None,
        "problem": _describe_backup_problem(each) or None,
    }


def _backup_list_to_json(found: RepositoryContents) -> dict[str, Any]:
    return {
        "earliest": found.window[0]["from"] if found.window else None,
        "window": list(found.window),
        "gaps": list(found.gaps),
        "surviving": found.surviving.isoformat() if found.surviving else None,
        "backups": [
            {**backup_to_json(each), "repository": found.repository_type(each)} for each in found.own.backups
        ],
        "problems": list(found.own.problems),
        "former": {each.name: [backup_to_json(one) for one in each.backups] for each in found.former},
    }


def _format_backup_list(found: RepositoryContents) -> list[Line]:
    lines = [Line(text, Style.BAD) for text in found.own.problems]
    if not found.own.backups and found.own.problems:
        return [*lines, Line("no backup is available: kbpg diagnose explains the repair", Style.WARNING)]
    if not found.own.backups:
        return [*lines, Line("no backups yet: take one with kbpg backup", Style.WARNING)]
    rows = [
        ("backup", "type", "ended", "data", "stored", "restore test"),
        *map(_backup_table_row, found.own.backups),
    ]
    if len(found.repositories) > 1:
        rows = [
            (*row, where)
            for row, where in zip(
                rows, ("repository", *map(found.repository_type, found.own.backups)), strict=True
            )
        ]
    lines += format_table(rows)
    lines += [Line(), *_format_recovery_window(found)]
    for each in found.former:
        lines.append(
            Line(
                f"a former cluster with this name has {len(each.backups)} backups in {each.name}", Style.QUIET
            )
        )
    return lines


def _format_recovery_window(found: RepositoryContents) -> Iterator[Line]:
    def format_bound(text: str | None) -> str:
        return format_time(datetime.fromisoformat(text)) if text else "now"

    for each in found.window:
        yield Line(f"recovery window: {format_bound(each['from'])} to {format_bound(each['to'])}")
    if not found.window:
        yield Line("the recovery window is empty: take a backup with kbpg backup", Style.BAD)
    for gap in found.gaps:
        segments = " to ".join(dict.fromkeys(str(gap[end]) for end in ("first", "last")))
        since = f"from {format_bound(gap['from'])} " if gap["from"] else ""
        text = f"gap {since}until {format_bound(gap['to'])}: the archive is missing {segments}"
        yield Line(text, Style.WARNING if gap["to"] else Style.BAD)
    if found.surviving:
        yield Line(f"if all db hosts were lost now, the window would end at {format_time(found.surviving)}")


def _describe_backup_problem(each: SeenBackup) -> str:
    return each.incomplete or each.damaged or ("contains corrupt pages" if each.error else "")


def _backup_table_row(each: SeenBackup) -> Sequence[str]:
    proven = (
        f"{format_time_ago(each.proven.isoformat(), datetime.now(UTC))}, ready in {each.proof_seconds:.0f} s"
        if each.proven and each.usable
        else _describe_backup_problem(each) or "-"
    )
    return (
        each.label,
        each.kind,
        format_time(each.ended),
        format_bytes(each.size),
        format_bytes(each.stored),
        proven,
    )
