"""`kbpg top` and `kbpg queries`: current activity and statement statistics of the primary."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, after_gap, cut
from kbpg.cli.options import command_group
from kbpg.cli.output import table
from kbpg.cli.session_setup import working, workplace
from kbpg.engine.options import Options
from kbpg.errors import Exit, UsageError
from kbpg.health.activity import ORDERS, Statement, Working, blockers, reset, sessions, statements
from kbpg.health.status import sized
from kbpg.session import LOOK, OPERATE

app = command_group()
SHOWN = 20
"""Maximum number of sessions shown, and the default number of statements."""
LONGEST = 60
"""Characters of a statement that are shown without -v."""


@app.command("top")
def top(ctx: typer.Context) -> None:
    """Show active queries and open transactions on the primary, and which sessions block others."""
    options: Options = ctx.obj
    with Console.of(options) as console:
        with working(options, console, "top", LOOK) as session:
            found = sessions(workplace(session, console))
        if options.json:
            console.data({"sessions": [asdict(each) for each in found]})
        else:
            console.result(_sessions(found, whole=bool(options.verbose)))
    raise typer.Exit(int(Exit.OK))


@app.command("queries")
def queries(
    ctx: typer.Context,
    by: Annotated[
        str, typer.Option("--by", metavar="ORDER", help=f"Sort by {', '.join(ORDERS)}; default: total.")
    ] = "total",
    last: Annotated[
        int, typer.Option("--last", "-n", min=1, max=1000, help="Number of statements to show.")
    ] = SHOWN,
    resetting: Annotated[
        bool, typer.Option("--reset", help="Reset the statistics instead of showing them.")
    ] = False,
    internal: Annotated[
        bool,
        typer.Option("--all", help="Include the statements of kbpg, Patroni, PgBouncer and the exporters."),
    ] = False,
) -> None:
    """Show the most expensive statements on the primary, from pg_stat_statements."""
    options: Options = ctx.obj
    if by not in ORDERS:
        raise UsageError(f"--by: unknown sort order {by}", hint=f"expected one of {', '.join(ORDERS)}")
    with Console.of(options) as console:
        with working(options, console, "queries", OPERATE if resetting else LOOK) as session:
            site = workplace(session, console)
            if resetting:
                reset(site)
            found = [] if resetting else statements(site, by, last, internal=internal)
        if options.json:
            console.data({"by": by, "statements": [asdict(each) for each in found]})
        elif resetting:
            console.result([Line("the statistics were reset", Style.GOOD)])
        else:
            console.result(_statements(found, whole=bool(options.verbose)))
    raise typer.Exit(int(Exit.OK))


def _sessions(found: Sequence[Working], *, whole: bool) -> list[Line]:
    if not found:
        return [Line("no active queries or open transactions on the primary", Style.GOOD)]
    rows = [("pid", "role", "database", "client", "state", "xact age", "waiting for", "statement")]
    rows += [
        (
            str(each.pid),
            each.role,
            each.database,
            each.client,
            each.state,
            _seconds(each.open_seconds),
            f"pid {', '.join(map(str, each.blocked_by))}" if each.blocked_by else each.waits_for,
            _text(each.statement, whole=whole),
        )
        for each in found[:SHOWN]
    ]
    lines = table(rows)
    if len(found) > SHOWN:
        lines.append(Line(f"and {len(found) - SHOWN} more; use --json to list all", Style.QUIET))
    return [*lines, *after_gap([line for pair in blockers(found) for line in _blocker(*pair)])]


def _blocker(holder: Working, waiting: Sequence[Working]) -> list[Line]:
    who = f"{holder.role} from {holder.client}" + (f" ({holder.application})" if holder.application else "")
    blocked = "session is" if len(waiting) == 1 else "sessions are"
    idle = ", idle in transaction" if holder.state.startswith("idle in transaction") else ""
    return [
        Line(
            f"{len(waiting)} {blocked} blocked by pid {holder.pid}: {who}{idle}, transaction age "
            f"{_seconds(holder.open_seconds)}",
            Style.WARNING,
        ),
        Line(f"to terminate it: kbpg psql -- -c 'select pg_terminate_backend({holder.pid})'", Style.HINT),
    ]


def _statements(found: Sequence[Statement], *, whole: bool) -> list[Line]:
    if not found:
        return [Line("no statements have been recorded yet")]
    rows = [("total", "calls", "mean", "rows", "temp", "role", "database", "statement")]
    rows += [
        (
            _seconds(each.total_seconds),
            str(each.calls),
            _seconds(each.mean_seconds),
            str(each.rows),
            sized(each.temporary_bytes) if each.temporary_bytes else "-",
            each.role,
            each.database,
            _text(each.text, whole=whole),
        )
        for each in found
    ]
    return table(rows)


def _text(statement: str, *, whole: bool) -> str:
    flat = " ".join(statement.split())
    return flat if whole else cut(flat, LONGEST)


def _seconds(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.1f} ms"
    return f"{seconds:.1f} s" if seconds < 90 else f"{seconds / 60:.0f} min"
