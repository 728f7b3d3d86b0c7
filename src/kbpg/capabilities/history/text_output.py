"""The text output of `kbpg queries`. A statement has a line of its own, so that it is readable in 80 columns."""

import shutil
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

from kbpg.capabilities.history.comparison import Change, ChangeKind
from kbpg.capabilities.history.events import Event
from kbpg.capabilities.history.excerpt import Excerpt, format_minute, format_range
from kbpg.capabilities.history.statements import StatementCost, role_and_database
from kbpg.capabilities.history.timeline import LoadInterval, UsageInterval
from kbpg.capabilities.history.waits import LockQueue, StatementWaits, describe_blocker
from kbpg.cli.console import WIDTH, Line, Style, truncate
from kbpg.cli.output import format_table
from kbpg.common.local import format_kbpg_command
from kbpg.common.meter import format_bytes, format_duration, format_estimate
from kbpg.common.text import escape_unprintable
from kbpg.engine.options import Options
from kbpg.on_host.history.model import Statement, TimeRange, Usage

MAX_GAPS = 3
MAX_EVENTS = 10
MAX_BLOCKED_STATEMENTS = 2
BAR_WIDTH = 20
MORE_BLOCKS_FACTOR = 2
"""A statement that reads this many times as many blocks per call has another plan, or more data."""
NO_TEXT = "(no text was recorded)"
_USAGE_HEADER = ("total", "calls", "mean", "rows", "temp")


class Screen:
    """Collects `lines`. Names and statements come from users, so every line passes through `_add`."""

    def __init__(self, options: Options) -> None:
        self.lines: list[Line] = []
        self._mask = options.mask_secrets
        self._inventory = options.inventory_path
        self._verbose = bool(options.verbose)
        self._width = shutil.get_terminal_size((WIDTH, 0)).columns

    def add_live_heading(self, nodes: Sequence[str]) -> None:
        self._add(f"pg_stat_statements on {', '.join(nodes)}, since its last reset", Style.TITLE)

    def add_heading(self, title: str, excerpt: Excerpt) -> None:
        if not self.lines:
            for host, reason in sorted(excerpt.history.unavailable.items()):
                self._add(f"{host}: {reason}; using what the other hosts recorded", Style.WARNING)
        self._add(f"{title}: {format_range(excerpt.range)}", Style.TITLE)
        longest = sorted(excerpt.gaps, key=lambda gap: -gap.seconds)[:MAX_GAPS]
        for gap in sorted(longest):
            self._add(f"  no data for {', '.join(excerpt.gaps[gap])} from {format_range(gap)}", Style.WARNING)
        if len(excerpt.gaps) > MAX_GAPS:
            self._add(f"  --json lists all {len(excerpt.gaps)} gaps", Style.WARNING)
        self.add_evictions(excerpt.evictions)
        if excerpt.evictions:
            self._add("  slow calls of evicted statements are estimated from samples", Style.WARNING)

    def add_evictions(self, evictions: Mapping[str, int]) -> None:
        for node, count in evictions.items():
            times = "once" if count == 1 else f"{count} times"
            self._add(
                f"  {node} reached pg_stat_statements.max {times}, and evicted rare statements", Style.WARNING
            )

    def add_costs(self, costs: Sequence[StatementCost]) -> None:
        if not costs:
            self._add("no statements have been recorded")
            return
        rows = [(*_usage_cells(cost.usage), str(cost.statement.queryid), _origin(cost)) for cost in costs]
        self._add_table((*_USAGE_HEADER, "queryid", "run by"), rows, [cost.statement for cost in costs])

    def add_full_statement(self, costs: Sequence[StatementCost]) -> None:
        text = next((cost.statement.text for cost in costs if cost.statement.text), NO_TEXT)
        self._add()
        for line in text.expandtabs().splitlines():
            self._add(line)
        self._add_table(
            (*_USAGE_HEADER, "run by"),
            [(*_usage_cells(cost.usage), _origin_and_variants(cost)) for cost in costs],
        )

    def add_course(self, course: Sequence[UsageInterval]) -> None:
        slowest = max((interval.usage.mean_seconds for interval in course), default=0.0)
        rows = [
            (
                format_minute(interval.range.start),
                format_duration(interval.usage.total_seconds),
                _count(interval.usage.calls),
                _count(_blocks_per_call(interval.usage)),
                format_duration(interval.usage.mean_seconds),
                _bar(interval.usage.mean_seconds, slowest),
            )
            for interval in course
            if interval.usage.calls
        ]
        self._add_table(("from (UTC)", "total", "calls", "blocks/call", "mean", ""), rows)

    def add_changes(self, changes: Sequence[Change], recorded_seconds: int, omitted: int) -> None:
        if not changes:
            self._add()
            self._add("no statement added significant time by being slower, more frequent or new")
        for change in changes:
            self._add()
            self._add(
                f"+{format_duration(change.added_seconds)}  {change.kind}{_episode(change)}", Style.TITLE
            )
            self._add_statement(change.cost.statement)
            self._add(f"  {_evidence(change, recorded_seconds)}")
            self._add(
                f"  queryid {change.cost.statement.queryid}, {_origin_and_variants(change.cost)}", Style.QUIET
            )
        if omitted:
            self._add(f"and {omitted} more; use -n to show them", Style.QUIET)

    def add_next_steps(self, changes: Sequence[Change], time_range: TimeRange) -> None:
        since = format_minute(time_range.start).replace(" ", "T")
        until = format_minute(time_range.end).replace(" ", "T")
        waits = format_kbpg_command(self._inventory, "queries", "waits", "--since", since, "--until", until)
        self._add()
        self._add(f"for waits: {waits}", Style.HINT)
        if any(map(_reads_more_blocks, changes)):
            advise = format_kbpg_command(self._inventory, "advise")
            self._add(f"more blocks per call can mean a missing index: {advise}", Style.HINT)

    def add_load(self, load: Sequence[LoadInterval], by_period: Sequence[LoadInterval]) -> None:
        peak = max(by_period, key=lambda interval: interval.total_sessions, default=None)
        if peak is None or not peak.total_sessions:
            self._add("no session was active in any sample")
            return
        highest = max(interval.total_sessions for interval in load)
        rows = [
            (
                format_minute(interval.range.start),
                f"{interval.total_sessions:.2f}",
                _bar(interval.total_sessions, highest),
                _largest_share(interval.sessions),
            )
            for interval in load
        ]
        self._add_table(("from (UTC)", "active sessions", "", "mostly"), rows)
        self._add(
            f"peak: {peak.total_sessions:.2f} sessions, {_largest_share(peak.sessions)}, {format_range(peak.range)}"
        )

    def add_wait_events(self, seconds_by_event: Counter[str], limit: int) -> None:
        rows = [
            (format_estimate(seconds), f"{seconds / seconds_by_event.total():.0%}", event)
            for event, seconds in seconds_by_event.most_common(limit)
        ]
        self._add_table(("time", "share", "wait event"), rows)

    def add_waiting_statements(self, statements: Sequence[StatementWaits]) -> None:
        rows = [
            (
                format_estimate(each.seconds_by_event.total()),
                _largest_share(each.seconds_by_event),
                str(each.statement.queryid or "-"),
                role_and_database(each.statement),
            )
            for each in statements
        ]
        self._add_table(
            ("time", "mostly", "queryid", "run by"), rows, [each.statement for each in statements]
        )

    def add_lock_queues(self, queues: Sequence[LockQueue]) -> None:
        for queue in queues:
            total = format_estimate(queue.seconds_by_statement.total())
            self._add()
            self._add(f"blocker: {describe_blocker(queue.node, queue.blocker)}", Style.TITLE)
            self._add(f"  sessions waited {total} in total, {format_range(queue.range)}")
            if queue.blocker.statement.text:
                self._add_statement(queue.blocker.statement, "its last statement: ")
            for statement, seconds in queue.seconds_by_statement.most_common(MAX_BLOCKED_STATEMENTS):
                self._add_statement(statement, f"waited {format_estimate(seconds)}: ")

    def add_events(self, events: Sequence[Event]) -> None:
        rows = []
        for event in events[-MAX_EVENTS:]:
            start = datetime.fromtimestamp(event.start, UTC)
            duration = f", {format_estimate(event.end - event.start)}" if event.end > event.start else ""
            rows.append((f"{start:%Y-%m-%d %H:%M:%S}", event.text + duration))
        self._add_table(("time (UTC)", "event"), rows)
        if len(events) > MAX_EVENTS:
            self._add(f"--json lists all {len(events)} events", Style.QUIET)

    def _add_table(
        self, header: Sequence[str], rows: Sequence[Sequence[str]], statements: Sequence[Statement] = ()
    ) -> None:
        """Each of the `statements` follows its row."""
        if not rows:
            return
        head, *lines = format_table([header, *rows])
        self._add()
        self._add(head.text, head.style)
        for index, line in enumerate(lines):
            self._add(line.text, shorten=True)
            if statements:
                self._add_statement(statements[index])

    def _add_statement(self, statement: Statement, label: str = "") -> None:
        one_line = " ".join((statement.text or NO_TEXT).split())
        self._add(f"  {label}{one_line}", Style.HINT, shorten=True)

    def _add(self, text: str = "", style: Style = Style.PLAIN, *, shorten: bool = False) -> None:
        text = escape_unprintable(self._mask(text))  # a truncated secret would not be recognized later
        if shorten and not self._verbose:
            text = truncate(text, self._width)
        self.lines.append(Line(text, style))


def _episode(change: Change) -> str:
    if change.episode is None:
        return ""
    if change.has_ended:
        return f" from {format_range(change.episode.range)}"
    return f" since {format_minute(change.episode.range.start)} UTC"


def _evidence(change: Change, recorded_seconds: int) -> str:
    before = change.baseline.usage
    after = change.cost.usage
    if change.episode:  # the rest of the range would dilute it
        after = change.episode.usage
        recorded_seconds = change.episode.recorded_seconds
    if change.kind is ChangeKind.NEW:
        return f"mean {format_duration(after.mean_seconds)}, calls {_count(after.calls)}"
    parts = [
        f"mean {format_duration(before.mean_seconds)} → {format_duration(after.mean_seconds)}",
        f"calls/s {_count(change.baseline.calls_per_second)} → {_count(after.calls / recorded_seconds)}",
        f"blocks/call {_count(_blocks_per_call(before))} → {_count(_blocks_per_call(after))}",
    ]
    return ", ".join(parts)


def _reads_more_blocks(change: Change) -> bool:
    limit = MORE_BLOCKS_FACTOR * _blocks_per_call(change.baseline.usage)
    return change.kind is ChangeKind.SLOWER and _blocks_per_call(change.cost.usage) > limit


def _blocks_per_call(usage: Usage) -> float:
    return (usage.blocks_hit + usage.blocks_read) / max(usage.calls, 1)


def _usage_cells(usage: Usage) -> tuple[str, ...]:
    return (
        format_duration(usage.total_seconds),
        _count(usage.calls),
        format_duration(usage.mean_seconds),
        _count(usage.rows),
        format_bytes(usage.temporary_bytes) if usage.temporary_bytes else "-",
    )


def _origin(cost: StatementCost) -> str:
    return f"{role_and_database(cost.statement)} on {', '.join(cost.hosts)}"


def _origin_and_variants(cost: StatementCost) -> str:
    """This is too long for a row that also has the queryid."""
    variants = f" ({len(cost.queryids)} variants)" if len(cost.queryids) > 1 else ""
    return _origin(cost) + variants


def _largest_share(amounts: Mapping[str, float]) -> str:
    if not amounts:
        return "-"
    name = max(amounts, key=amounts.__getitem__)
    return f"{name} {amounts[name] / sum(amounts.values()):.0%}"


def _bar(value: float, highest: float) -> str:
    return "■" * round(BAR_WIDTH * value / highest) if highest else ""


def _count(value: float) -> str:
    for suffix, size in (("G", 1e9), ("M", 1e6)):
        if value >= size:
            return f"{value / size:.1f}{suffix}"
    return f"{value:.0f}" if value >= 10 else f"{value:.2g}"
