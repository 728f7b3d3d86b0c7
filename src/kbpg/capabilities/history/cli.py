"""`kbpg queries`: the cost of statements, how it changed, and what they waited for."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Annotated

import typer

from kbpg.capabilities.history import json_output
from kbpg.capabilities.history.comparison import Change, find_changes, with_episode
from kbpg.capabilities.history.excerpt import Excerpt, open_excerpt, parse_baseline, parse_nodes, parse_range
from kbpg.capabilities.history.own_statements import is_internal
from kbpg.capabilities.history.reader import HistoryUnavailable
from kbpg.capabilities.history.statements import (
    SORT_ORDERS,
    SortOrder,
    StatementCost,
    count_live_evictions,
    find_live_statement,
    most_expensive,
    read_live_statements,
    reset_live_statements,
    sum_variants,
)
from kbpg.capabilities.history.text_output import Screen
from kbpg.capabilities.history.timeline import load_over_time, step_for, usage_over_time
from kbpg.capabilities.history.waits import sum_by_blocker, sum_by_event, sum_by_statement
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group, command_with_subcommands, defers_to_subcommand
from kbpg.cli.session_setup import open_command
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import HostError, KbpgError, UsageError
from kbpg.common.time_range import TIME_HELP
from kbpg.credentials.model import NODE_SECRETS
from kbpg.engine.model import Runtime
from kbpg.engine.needs import READ_REACHABLE_HOSTS, Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.on_host.history.messages import StatementFilter
from kbpg.on_host.history.model import Statement, StatementTotal, TimeRange, Usage
from kbpg.on_host.history.variants import group_variants

app = command_group()
queries_app = command_with_subcommands()
app.add_typer(queries_app, name="queries")

DEFAULT_RANGE = timedelta(hours=1)
DEFAULT_COURSE_RANGE = timedelta(days=1)
MAX_INTERVALS = 25
"""Rows of a table over time: a day by the hour."""
MAX_EPISODE_POINTS = 20_000
"""Enough to read the shortest periods that are still stored, even if the baseline is a week old."""
DEFAULT_WAIT_ROWS = 5

RESET_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={Situation.UNREACHABLE_HOST, Situation.STANDBY_SITE, Situation.UPGRADE},
    secrets=NODE_SECRETS,
)

Since = Annotated[
    str | None, typer.Option("--since", metavar="TIME", help=f"The start of the range. {TIME_HELP}")
]
Until = Annotated[
    str | None, typer.Option("--until", metavar="TIME", help="The end of the range; default: now.")
]
Hosts = Annotated[
    list[str] | None, typer.Option("--host", metavar="HOST[,HOST]", help="Only these nodes; may be repeated.")
]
Limit = Annotated[
    int, typer.Option("--last", "-n", metavar="N", min=1, max=1000, help="Number of statements to show.")
]
Internal = Annotated[
    bool, typer.Option("--all", help="Include the statements of kbpg, Patroni, PgBouncer and the exporters.")
]


@dataclass(frozen=True)
class _Command:
    """`nodes` is empty without `--host`."""

    runtime: Runtime
    console: Console
    screen: Screen
    nodes: list[str]

    def open_excerpt(self, time_range: TimeRange) -> Excerpt:
        """Raises `Refused` if there is no history of that range."""
        excerpt = open_excerpt(self.runtime, time_range, self.nodes)
        excerpt.require_data()
        return excerpt

    def is_internal(self, statement: Statement) -> bool:
        return is_internal(statement, self.runtime.context.credentials.superuser)


@contextmanager
def _open_command(options: Options, hosts: Sequence[str] | None) -> Iterator[_Command]:
    with open_command(options, "queries", READ_REACHABLE_HOSTS) as (console, _, runtime):
        yield _Command(runtime, console, Screen(options), parse_nodes(runtime, hosts))


@queries_app.callback()
@declares(READ_REACHABLE_HOSTS)
def queries(
    ctx: typer.Context,
    by: Annotated[
        str, typer.Option("--by", metavar="ORDER", help=f"Sort by {', '.join(SORT_ORDERS)}.")
    ] = "total",
    last: Limit = 20,
    internal: Internal = False,
    since: Since = None,
    until: Until = None,
    hosts: Hosts = None,
) -> None:
    """Show the most expensive statements.

    With --since or --until, they come from the query history of all nodes. Otherwise they come from
    pg_stat_statements on the primary, which counts since its last reset.
    """
    if defers_to_subcommand(ctx):
        return
    order = _parse_sort_order(by)
    time_range = parse_range(since, until, datetime.now(UTC), DEFAULT_RANGE)
    with _open_command(ctx.obj, hosts) as command:
        screen = command.screen
        document: json_output.Document = {"by": by}
        costs: list[StatementCost] = []
        if since is None and until is None:
            nodes = command.nodes or [find_primary(command.runtime)]
            for node in nodes:
                costs += read_live_statements(command.runtime, node)
            costs = [cost for cost in costs if internal or not command.is_internal(cost.statement)]
            evictions = {
                node: count for node in nodes if (count := count_live_evictions(command.runtime, node))
            }
            screen.add_live_heading(nodes)
            screen.add_evictions(evictions)
            document["evictions"] = evictions
        else:
            excerpt = command.open_excerpt(time_range)
            costs += sum_variants(excerpt.read_workload(internal=internal).totals)
            screen.add_heading("statements", excerpt)
            document |= json_output.excerpt(excerpt)
        costs = most_expensive(costs, order, last)
        screen.add_costs(costs)
        document["statements"] = [json_output.cost(cost) for cost in costs]
        command.console.report(document, screen.lines)


@queries_app.command("compare")
@declares(READ_REACHABLE_HOSTS)
def compare(
    ctx: typer.Context,
    since: Since = None,
    until: Until = None,
    baseline_since: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="The start of the baseline; default: equally long ranges."),
    ] = None,
    baseline_until: Annotated[
        str | None, typer.Option(metavar="TIME", help="The end of the baseline; default: --since.")
    ] = None,
    hosts: Hosts = None,
    last: Limit = 10,
    internal: Internal = False,
) -> None:
    """Show what became slower, more frequent or new, and when.

    By default, the last hour is compared with the hour before it.
    """
    now = datetime.now(UTC)
    time_range = parse_range(since, until, now, DEFAULT_RANGE)
    earlier = parse_baseline(baseline_since, baseline_until, now, time_range)
    with _open_command(ctx.obj, hosts) as command:
        excerpt = command.open_excerpt(time_range)
        # An old range is widened to longer periods, which must not count as the baseline too
        overlap = max(0, earlier.end - excerpt.range.start)
        baseline = replace(excerpt, requested=TimeRange(earlier.start - overlap, earlier.end - overlap))
        baseline.require_data("--since, because its baseline precedes it")
        all_changes = find_changes(
            baseline.read_workload(internal=internal), excerpt.read_workload(internal=internal)
        )
        changes = [_read_episode(change, baseline, excerpt) for change in all_changes[:last]]
        events = excerpt.read_events()

        screen = command.screen
        screen.add_heading("changes", excerpt)
        screen.add_heading("baseline", baseline)
        screen.add_changes(changes, excerpt.recorded_seconds, omitted=len(all_changes) - len(changes))
        screen.add_events(events)
        screen.add_next_steps(changes, excerpt.range)
        document = json_output.excerpt(excerpt) | {
            "baseline": json_output.excerpt(baseline),
            "changes": [json_output.change(change) for change in changes],
            "events": [json_output.event(event) for event in events],
        }
        command.console.report(document, screen.lines)


def _read_episode(change: Change, baseline: Excerpt, excerpt: Excerpt) -> Change:
    statement = change.cost.statement
    only = StatementFilter(statement.queryid, statement.role, statement.database, change.cost.queryids)
    both_ranges = TimeRange(baseline.range.start, excerpt.range.end)
    points = excerpt.history.series(both_ranges, only, MAX_EPISODE_POINTS)
    return with_episode(change, usage_over_time(points), excerpt.range)


@queries_app.command("waits")
@declares(READ_REACHABLE_HOSTS)
def show_waits(
    ctx: typer.Context,
    since: Since = None,
    until: Until = None,
    hosts: Hosts = None,
    last: Limit = DEFAULT_WAIT_ROWS,
    internal: Internal = False,
) -> None:
    """Show what sessions waited for, and who blocked them.

    The default range is the last hour.
    """
    time_range = parse_range(since, until, datetime.now(UTC), DEFAULT_RANGE)
    with _open_command(ctx.obj, hosts) as command:
        excerpt = command.open_excerpt(time_range)
        points = excerpt.history.load(time_range)
        load = load_over_time(points, step_for(points, MAX_INTERVALS))
        waits = excerpt.history.waits(time_range)
        by_event = sum_by_event(waits)
        listed = [wait for wait in waits if internal or not command.is_internal(wait.statement)]
        statements = sum_by_statement(listed)[:last]
        queues = sum_by_blocker(excerpt.history.blocking(time_range))[:last]
        events = excerpt.read_events()

        screen = command.screen
        screen.add_heading("waits", excerpt)
        screen.add_load(load, by_period=load_over_time(points))
        screen.add_wait_events(by_event, last)
        screen.add_waiting_statements(statements)
        screen.add_lock_queues(queues)
        screen.add_events(events)
        document = json_output.excerpt(excerpt) | {
            "load": [json_output.load(interval) for interval in load],
            "waits": dict(by_event.most_common()),
            "statements": [json_output.statement_waits(statement) for statement in statements],
            "blockers": [json_output.lock_queue(queue) for queue in queues],
            "events": [json_output.event(event) for event in events],
        }
        command.console.report(document, screen.lines)


# A negative queryid looks like an option
@queries_app.command("show", context_settings={"ignore_unknown_options": True})
@declares(READ_REACHABLE_HOSTS)
def show_statement(
    ctx: typer.Context,
    queryid: Annotated[
        int, typer.Argument(metavar="QUERYID", help="As kbpg queries and the dashboards show it.")
    ],
    since: Since = None,
    until: Until = None,
    hosts: Hosts = None,
) -> None:
    """Show one statement's full text, and its cost over time.

    The default range is the last day. If the history does not have the statement, pg_stat_statements is searched.
    """
    if not -(2**63) <= queryid < 2**63:
        raise UsageError(f"not a queryid: {queryid}", hint="a queryid is a signed 64-bit integer")
    time_range = parse_range(since, until, datetime.now(UTC), DEFAULT_COURSE_RANGE)
    with _open_command(ctx.obj, hosts) as command:
        document = _show_recorded_statement(command, queryid, time_range) or _show_live_statement(
            command, queryid
        )
        command.console.report(document, command.screen.lines)


def _show_recorded_statement(
    command: _Command, queryid: int, time_range: TimeRange
) -> json_output.Document | None:
    """Return None, after logging why, if the history does not have it."""
    try:
        excerpt = open_excerpt(command.runtime, time_range, command.nodes)
    except HistoryUnavailable as error:
        command.console.log(Line(text, Style.QUIET) for text in error.lines())
        return None
    only = StatementFilter(queryid, variants=_find_variants(excerpt, queryid))
    totals = excerpt.history.statements(time_range, only)
    waits = excerpt.history.waits(time_range, only)
    if not totals and not waits:
        command.console.log_line("the history does not have this statement in that range", Style.QUIET)
        return None
    if not totals:  # it is still running, or it failed
        totals = [StatementTotal(wait.node, wait.statement, Usage()) for wait in waits]
    costs = []
    for node in dict.fromkeys(total.node for total in totals):
        costs += sum_variants([total for total in totals if total.node == node])
    points = excerpt.history.series(time_range, only)
    course = usage_over_time(points, step_for(points, MAX_INTERVALS))
    by_event = sum_by_event(waits)
    queues = sum_by_blocker(excerpt.history.blocking(time_range, only))[:DEFAULT_WAIT_ROWS]

    screen = command.screen
    screen.add_heading(f"queryid {queryid}", excerpt)
    screen.add_full_statement(costs)
    screen.add_course(course)
    screen.add_wait_events(by_event, DEFAULT_WAIT_ROWS)
    screen.add_lock_queues(queues)
    return json_output.excerpt(excerpt) | {
        "statements": [json_output.cost(cost) for cost in costs],
        "course": [json_output.usage_interval(interval) for interval in course],
        "waits": dict(by_event.most_common()),
        "blockers": [json_output.lock_queue(queue) for queue in queues],
    }


def _find_variants(excerpt: Excerpt, queryid: int) -> list[int]:
    statements = [total.statement for total in excerpt.history.statements(excerpt.requested)]
    statements += [wait.statement for wait in excerpt.history.waits(excerpt.requested)]
    groups = group_variants(statements)
    return [variant for key in groups if key.queryid == queryid for variant in groups[key].queryids]


def _show_live_statement(command: _Command, queryid: int) -> json_output.Document:
    costs: list[StatementCost] = []
    for node in command.nodes or command.runtime.context.db_names:
        try:
            costs += find_live_statement(command.runtime, node, queryid)
        except HostError as error:
            command.console.log_line(f"skipping {error}", Style.WARNING)
    if not costs:
        raise KbpgError(
            f"found no statement with queryid {queryid}",
            hint="check its sign, or search more of the history with --since 30d",
        )
    command.screen.add_live_heading(sorted({host for cost in costs for host in cost.hosts}))
    command.screen.add_full_statement(costs)
    return {"statements": [json_output.cost(cost) for cost in costs]}


@queries_app.command("reset")
@declares(RESET_NEEDS)
def reset_queries(ctx: typer.Context) -> None:
    """Reset the statement statistics on the primary.

    The query history is kept.
    """
    options: Options = ctx.obj
    with open_command(options, "queries", RESET_NEEDS) as (console, _, runtime):
        reset_live_statements(runtime, find_primary(runtime))
    console.report({"by": "total", "statements": []}, [Line("the statistics were reset", Style.GOOD)])


def _parse_sort_order(by: str) -> SortOrder:
    if by not in SORT_ORDERS:
        raise UsageError(f"--by: unknown sort order {by}", hint=f"expected one of {', '.join(SORT_ORDERS)}")
    return SORT_ORDERS[by]
