"""`kbpg top`: the current activity of the primary."""

from collections.abc import Sequence
from dataclasses import asdict

import typer

from kbpg.cli.console import Line, Style, truncate, with_leading_blank_line
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.output import format_table
from kbpg.cli.session_setup import open_command
from kbpg.common.meter import format_duration
from kbpg.common.text import escape_unprintable
from kbpg.engine.needs import READ_REACHABLE_HOSTS
from kbpg.engine.options import Options
from kbpg.health.activity import (
    ActiveSession,
    find_blocking_sessions,
    list_active_sessions,
)

app = command_group()

DEFAULT_ROW_LIMIT = 20
MAX_STATEMENT_LENGTH = 60
"""Characters of a statement that are shown without -v."""


@app.command("top")
@declares(READ_REACHABLE_HOSTS)
def top(ctx: typer.Context) -> None:
    """Show active queries and open transactions on the primary, and which sessions block others."""
    options: Options = ctx.obj
    with open_command(options, "top", READ_REACHABLE_HOSTS) as (console, _, runtime):
        found = list_active_sessions(runtime)
    document = {"sessions": [asdict(each) for each in found]}
    console.report(document, _format_sessions(found, whole=bool(options.verbose)))


def _format_sessions(found: Sequence[ActiveSession], *, whole: bool) -> list[Line]:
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
            _format_age(each.open_seconds),
            f"pid {', '.join(map(str, each.blocked_by))}" if each.blocked_by else each.waits_for,
            _shorten_statement(each.statement, whole=whole),
        )
        for each in found[:DEFAULT_ROW_LIMIT]
    ]
    lines = format_table(rows)
    if len(found) > DEFAULT_ROW_LIMIT:
        lines.append(Line(f"and {len(found) - DEFAULT_ROW_LIMIT} more; use --json to list all", Style.QUIET))
    return [
        *lines,
        *with_leading_blank_line(
            [line for pair in find_blocking_sessions(found) for line in _format_blocking_session(*pair)]
        ),
    ]


def _format_blocking_session(holder: ActiveSession, waiting: Sequence[ActiveSession]) -> list[Line]:
    who = f"{holder.role} from {holder.client}" + (f" ({holder.application})" if holder.application else "")
    blocked = "session is" if len(waiting) == 1 else "sessions are"
    idle = ", idle in transaction" if holder.state.startswith("idle in transaction") else ""
    return [
        Line(
            f"{len(waiting)} {blocked} blocked by pid {holder.pid}: {who}{idle}, transaction age "
            f"{_format_age(holder.open_seconds)}",
            Style.WARNING,
        ),
        Line(
            f"to terminate it: kbpg psql -- -d postgres -c 'select pg_terminate_backend({holder.pid})'",
            Style.HINT,
        ),
    ]


def _shorten_statement(statement: str, *, whole: bool) -> str:
    flat = escape_unprintable(" ".join(statement.split()))
    return flat if whole else truncate(flat, MAX_STATEMENT_LENGTH)


def _format_age(seconds: float | None) -> str:
    return "-" if seconds is None else format_duration(seconds)
