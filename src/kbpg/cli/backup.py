"""`kbpg backup`: take, list, check and expire backups, and repair the WAL archive."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from kbpg.backup.agent.catalog import SeenBackup, format_time
from kbpg.backup.operations import backups
from kbpg.backup.operations.backups import Holdings
from kbpg.backup.services.agent import OnProgress
from kbpg.cli.console import Console, Line, Style, require_consent
from kbpg.cli.options import command_group
from kbpg.cli.output import count, table
from kbpg.cli.session_setup import working, workplace
from kbpg.cli.status import ago
from kbpg.engine.options import Options
from kbpg.errors import Exit
from kbpg.health.status import sized
from kbpg.session import LOOK, OPERATE

app = command_group("Take, list, check and expire backups.", no_args_is_help=False)


@app.callback(invoke_without_command=True)
def backup(
    ctx: typer.Context,
    full: Annotated[
        bool, typer.Option("--full", help="Take a full backup instead of an incremental one.")
    ] = False,
) -> None:
    """Take a backup now, in addition to the scheduled ones."""
    if ctx.invoked_subcommand is None:
        raise typer.Exit(back_up(ctx.obj, full=full))


@app.command("list")
def list_backups(ctx: typer.Context) -> None:
    """List the backups, the recovery window, and any gaps in the WAL archive."""
    raise typer.Exit(show(ctx.obj))


@app.command("check")
def check(ctx: typer.Context) -> None:
    """Verify that a WAL segment reaches every repository."""
    options: Options = ctx.obj
    with Console.of(options) as console:
        with working(options, console, "backup check", OPERATE) as session:
            backups.check(workplace(session, console))
        if options.json:
            console.data({"archived": True})
        else:
            console.result([Line("a WAL segment was archived to every repository", Style.GOOD)])


@app.command("expire")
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
    with Console.of(options) as console:
        if keep_full:
            require_consent(options, console, f"delete all but the newest {count(keep_full, 'full backup')}?")
        with working(options, console, "backup expire", OPERATE) as session:
            expired = backups.expire(workplace(session, console), keep_full or 0)
        if options.json:
            console.data({"expired": expired})
        else:
            nothing = "nothing to expire" + ("" if keep_full else "; --keep-full N overrides backup.keep")
            console.result([Line(f"expired {label}", Style.GOOD) for label in expired] or [Line(nothing)])


@app.command("repair")
def repair(ctx: typer.Context) -> None:
    """Replace archived WAL segments that differ from the primary's.

    Stop any other cluster that archives into the repository first. The replaced files are kept on the primary's host.
    """
    options: Options = ctx.obj
    with Console.of(options) as console:
        require_consent(
            options, console, "replace conflicting WAL segments in the archive with the primary's?"
        )
        with working(options, console, "backup repair", OPERATE) as session:
            replaced = backups.repair(workplace(session, console))
        if options.json:
            console.data({"replaced": replaced})
        else:
            lines = [Line(f"replaced {name}", Style.GOOD) for name in replaced]
            console.result(
                lines or [Line("no WAL segment waiting to be archived conflicts with the archive")]
            )


def back_up(options: Options, *, full: bool) -> int:
    """Take a backup, print its size and return the exit code."""
    with Console.of(options) as console:
        began = time.monotonic()
        with working(options, console, "backup", OPERATE) as session:
            site = workplace(session, console)
            made, corrupt = backups.back_up(site, progress(console, "backup"), full=full)
        seconds = time.monotonic() - began
        if options.json:
            console.data({**document(made), "seconds": round(seconds, 1), "corrupt": corrupt})
        else:
            text = f"{made.label}: {sized(made.size)} of data, {sized(made.stored)} stored, {seconds:.0f} s"
            console.result([Line(text, Style.WARNING if corrupt else Style.GOOD)])
        if corrupt:
            lines = [Line(f"invalid page checksums in {name}", Style.BAD) for name in corrupt]
            hint = "the primary's data is corrupt, and so is this backup; kbpg diagnose explains the repair"
            console.say([*lines, Line(hint, Style.HINT)])
    return int(Exit.FAILED if corrupt else Exit.OK)


def progress(console: Console, doing: str) -> OnProgress:
    """Return a callback that shows a job's progress and remaining time."""
    first: dict[str, tuple[float, float]] = {}

    def show_progress(phase: str, percent: float) -> None:
        since, start = first.setdefault(phase, (time.monotonic(), percent))
        text = f"{doing}: {phase}, {percent:.0f} %"
        if percent > start:
            text += f", {_duration((time.monotonic() - since) * (100 - percent) / (percent - start))} left"
        console.busy(text)

    return show_progress


def _duration(seconds: float) -> str:
    return f"{seconds / 60:.0f} min" if seconds >= 90 else f"{seconds:.0f} s"


def show(options: Options) -> int:
    """List the backups and return the exit code."""
    with Console.of(options) as console:
        with working(options, console, "backup list", LOOK) as session:
            found = backups.holdings(workplace(session, console))
        if options.json:
            console.data(_holdings(found))
        else:
            console.result(_lines(found))
    return int(Exit.OK)


def document(each: SeenBackup) -> dict[str, Any]:
    """Return a backup for `--json`."""
    return {
        "backup": each.label,
        "type": each.kind,
        "started": each.started.isoformat(),
        "ended": each.ended.isoformat(),
        "bytes": each.size,
        "stored": each.stored,
        "timeline": each.timeline,
        "usable": each.usable,
        "proven": each.proven.isoformat() if each.proven else None,
        "proof_seconds": each.proof_seconds or None,
        "problem": _problem(each) or None,
    }


def _holdings(found: Holdings) -> dict[str, Any]:
    return {
        "earliest": found.window[0]["from"] if found.window else None,
        "window": list(found.window),
        "gaps": list(found.gaps),
        "surviving": found.surviving.isoformat() if found.surviving else None,
        "backups": [{**document(each), "repository": found.place(each)} for each in found.own.backups],
        "problems": list(found.own.problems),
        "former": {each.name: [document(one) for one in each.backups] for each in found.former},
    }


def _lines(found: Holdings) -> list[Line]:
    lines = [Line(text, Style.BAD) for text in found.own.problems]
    if not found.own.backups:
        return [*lines, Line("no backups yet: take one with kbpg backup", Style.WARNING)]
    several = len(found.repositories) > 1
    rows = [("backup", "type", "ended", "data", "stored", "restore test"), *map(_row, found.own.backups)]
    if several:
        rows = [
            (*row, where)
            for row, where in zip(rows, ("repository", *map(found.place, found.own.backups)), strict=True)
        ]
    lines += table(rows)
    lines += [Line(), *_window(found)]
    for each in found.former:
        lines.append(
            Line(
                f"a former cluster with this name has {len(each.backups)} backups in {each.name}", Style.QUIET
            )
        )
    return lines


def _window(found: Holdings) -> Iterator[Line]:
    def time(text: str | None) -> str:
        return format_time(datetime.fromisoformat(text)) if text else "now"

    for each in found.window:
        yield Line(f"recovery window: {time(each['from'])} to {time(each['to'])}")
    if not found.window:
        yield Line("the recovery window is empty: take a backup with kbpg backup", Style.BAD)
    for gap in found.gaps:
        segments = " to ".join(dict.fromkeys(str(gap[end]) for end in ("first", "last")))
        since = f"from {time(gap['from'])} " if gap["from"] else ""
        text = f"gap {since}until {time(gap['to'])}: the archive is missing {segments}"
        yield Line(text, Style.WARNING if gap["to"] else Style.BAD)
    if found.surviving:
        yield Line(f"if all db hosts were lost now, the window would end at {format_time(found.surviving)}")


def _problem(each: SeenBackup) -> str:
    return each.damaged or ("contains corrupt pages" if each.error else "")


def _row(each: SeenBackup) -> Sequence[str]:
    proven = (
        f"{ago(each.proven.isoformat(), datetime.now(UTC))}, ready in {each.proof_seconds:.0f} s"
        if each.proven
        else _problem(each) or "-"
    )
    return each.label, each.kind, format_time(each.ended), sized(each.size), sized(each.stored), proven
