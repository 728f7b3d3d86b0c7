"""`kbpg top` and `kbpg queries`: current activity and statement statistics of the primary."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, truncate, with_leading_blank_line
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group, command_with_subcommands, defers_to_subcommand
from kbpg.cli.output import format_table
from kbpg.cli.session_setup import open_session_with_spinner, runtime_for_session
from kbpg.credentials.model import NODE_SECRETS
from kbpg.engine.options import Options
from kbpg.errors import Exit, UsageError
from kbpg.health.activity import (
    STATEMENT_SORT_ORDERS,
    ActiveSession,
    StatementStats,
    find_blocking_sessions,
    list_active_sessions,
    list_top_statements,
    reset_statement_stats,
)
from kbpg.meter import format_bytes
from kbpg.needs import READ_REACHABLE_HOSTS, Access, Needs, Situation

app = command_group()
queries_app = command_with_subcommands()
app.add_typer(queries_app, name="queries")

DEFAULT_ROW_LIMIT = 20
"""Maximum number of sessions shown, and the default number of statements."""
MAX_STATEMENT_LENGTH = 60
"""Characters of a statement that are shown without -v."""

RESET_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={Situation.UNREACHABLE_HOST, Situation.STANDBY_SITE, Situation.UPGRADE},
    secrets=NODE_SECRETS,
)


@app.command("top")
@declares(READ_REACHABLE_HOSTS)
def top(ctx: typer.Context) -> None:
    """Show active queries and open transactions on the primary, and which sessions block others."""
    options: Options = ctx.obj
    with Console.from_options(options) as console:
        with open_session_with_spinner(options, console, "top", READ_REACHABLE_HOSTS) as session:
            found = list_active_sessions(runtime_for_session(session, console))
        if options.json:
            console.print_json({"sessions": [asdict(each) for each in found]})
        else:
            console.print_result(_format_sessions(found, whole=bool(options.verbose)))
    raise typer.Exit(int(Exit.OK))


@queries_app.callback()
@declares(READ_REACHABLE_HOSTS)
def queries(
    ctx: typer.Context,
    by: Annotated[
        str,
        typer.Option(
            "--by", metavar="ORDER", help=f"Sort by {', '.join(STATEMENT_SORT_ORDERS)}; default: total."
        ),
    ] = "total",
    last: Annotated[
        int, typer.Option("--last", "-n", min=1, max=1000, help="Number of statements to show.")
    ] = DEFAULT_ROW_LIMIT,
    internal: Annotated[
        bool,
        typer.Option("--all", help="Include the statements of kbpg, Patroni, PgBouncer and the exporters."),
    ] = False,
) -> None:
    """Show the most expensive statements on the primary, from pg_stat_statements."""
    if defers_to_subcommand(ctx):
        return
    options: Options = ctx.obj
    _require_sort_order(by)
    with Console.from_options(options) as console:
        with open_session_with_spinner(options, console, "queries", READ_REACHABLE_HOSTS) as session:
            found = list_top_statements(runtime_for_session(session, console), by, last, internal=internal)
        document = {"by": by, "statements": [asdict(each) for each in found]}
        console.report(document, _format_statement_statistics(found, whole=bool(options.verbose)))


@queries_app.command("reset")
@declares(RESET_NEEDS)
def reset_queries(
    ctx: typer.Context,
    by: Annotated[str, typer.Option("--by", hidden=True, help="Only repeated in the JSON output.")] = "total",
) -> None:
    """Reset the statement statistics on the primary."""
    options: Options = ctx.obj
    _require_sort_order(by)
    with Console.from_options(options) as console:
        with open_session_with_spinner(options, console, "queries", RESET_NEEDS) as session:
            reset_statement_stats(runtime_for_session(session, console))
        console.report({"by": by, "statements": []}, [Line("the statistics were reset", Style.GOOD)])


def _require_sort_order(by: str) -> None:
    if by not in STATEMENT_SORT_ORDERS:
        raise UsageError(
            f"--by: unknown sort order {by}", hint=f"expected one of {', '.join(STATEMENT_SORT_ORDERS)}"
        )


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
            _format_duration(each.open_seconds),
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
            f"{_format_duration(holder.open_seconds)}",
            Style.WARNING,
        ),
        Line(f"to terminate it: kbpg psql -- -c 'select pg_terminate_backend({holder.pid})'", Style.HINT),
    ]


def _format_statement_statistics(found: Sequence[StatementStats], *, whole: bool) -> list[Line]:
    if not found:
        return [Line("no statements have been recorded yet")]
    rows = [("total", "calls", "mean", "rows", "temp", "role", "database", "statement")]
    rows += [
        (
            _format_duration(each.total_seconds),
            str(each.calls),
            _format_duration(each.mean_seconds),
            str(each.rows),
            format_bytes(each.temporary_bytes) if each.temporary_bytes else "-",
            each.role,
            each.database,
            _shorten_statement(each.text, whole=whole),
        )
        for each in found
    ]
    return format_table(rows)


def _shorten_statement(statement: str, *, whole: bool) -> str:
    flat = " ".join(statement.split())
    return flat if whole else truncate(flat, MAX_STATEMENT_LENGTH)


def _format_duration(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.1f} ms"
    return f"{seconds:.1f} s" if seconds < 90 else f"{seconds / 60:.0f} min"
