"""The part of the history that `--since`, `--until` and `--host` select."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cached_property

from kbpg.capabilities.history.comparison import Workload
from kbpg.capabilities.history.events import Event, read_events
from kbpg.capabilities.history.own_statements import is_internal
from kbpg.capabilities.history.reader import Coverage, History, open_history
from kbpg.cli.options import split_host_names
from kbpg.common.errors import Refused, UsageError
from kbpg.common.time_range import parse_time_option, parse_time_range
from kbpg.common.units import MINUTE
from kbpg.engine.model import Runtime
from kbpg.on_host.history.model import TimeRange

RECORDING_DELAY = MINUTE + 10
"""Seconds until activity appears in the history: a minute is stored shortly after it ends."""


@dataclass(frozen=True)
class Excerpt:
    runtime: Runtime
    history: History
    requested: TimeRange

    @cached_property
    def coverage(self) -> list[Coverage]:
        return self.history.coverage(self.requested)

    @property
    def range(self) -> TimeRange:
        """Return the requested range, widened to the stored periods."""
        ranges = [self.requested, *(node.range for node in self.coverage if node.range)]
        return TimeRange(min(each.start for each in ranges), max(each.end for each in ranges))

    @property
    def recorded_seconds(self) -> int:
        return max(node.recorded_seconds for node in self.coverage)

    @property
    def evictions(self) -> dict[str, int]:
        return {node.node: node.evictions for node in self.coverage if node.evictions}

    @cached_property
    def gaps(self) -> dict[TimeRange, list[str]]:
        """Return the nodes that lack each part of the range, except for the part that is still being recorded."""
        stored_until = datetime.now(UTC).timestamp() - RECORDING_DELAY
        nodes_by_gap: dict[TimeRange, list[str]] = {}
        for node in self.coverage:
            for gap in node.gaps:
                if gap.start < stored_until:
                    nodes_by_gap.setdefault(gap, []).append(node.node)
        return dict(sorted(nodes_by_gap.items()))

    def require_data(self, options: str = "--since and --until") -> None:
        """Raise `Refused` if nothing was recorded. `options` are those that select this range."""
        if self.recorded_seconds:
            return
        everything = self.history.coverage(TimeRange(0, int(datetime.now(UTC).timestamp())))
        starts = [node.range.start for node in everything if node.range]
        hint = (
            "the first data appears within two minutes of enabling the history; otherwise, run kbpg diagnose"
        )
        if starts:
            hint = f"it begins at {format_minute(min(starts))} UTC; choose another range with {options}"
        reasons = [f"{host}: {reason}" for host, reason in self.history.unavailable.items()]
        raise Refused(
            f"the history has no data for {format_range(self.requested)}", detail=reasons, hint=hint
        )

    def read_workload(self, *, internal: bool) -> Workload:
        """The cluster's own statements are included only with `internal`."""
        superuser = self.runtime.context.credentials.superuser
        totals = self.history.statements(self.requested)
        selected = [total for total in totals if internal or not is_internal(total.statement, superuser)]
        return Workload(selected, self.recorded_seconds)

    def read_events(self) -> list[Event]:
        return read_events(self.runtime.context, self.runtime.hosts, self.history, self.range)


def open_excerpt(runtime: Runtime, time_range: TimeRange, nodes: Sequence[str]) -> Excerpt:
    """Without `nodes`, it covers all. Raises `HistoryUnavailable`."""
    history = open_history(runtime.context, runtime.hosts)
    if nodes:
        history.limit_to(nodes)
    return Excerpt(runtime, history, time_range)


def parse_nodes(runtime: Runtime, hosts: Sequence[str] | None) -> list[str]:
    """Return the names in `--host`. Raises `UsageError`."""
    db_names = [host.name for host in runtime.context.inventory.db]
    names = sorted(set(split_host_names(hosts)))
    for name in names:
        if name not in db_names:
            raise UsageError(f"--host: not a db host: {name}", hint=f"db hosts: {', '.join(db_names)}")
    return names


def parse_range(since: str | None, until: str | None, now: datetime, default: timedelta) -> TimeRange:
    """Return whole minutes. Raises `UsageError`."""
    parsed = parse_time_range(since, until, now, default)
    end = math.ceil(parsed.until.timestamp() / MINUTE) * MINUTE
    return TimeRange(_start_of_minute(parsed.since), end)


def parse_baseline(since: str | None, until: str | None, now: datetime, compared: TimeRange) -> TimeRange:
    """By default, it is as long as the `compared` range, and ends where that begins. Raises `UsageError`."""
    end = compared.start
    if until is not None:
        end = _start_of_minute(parse_time_option("--baseline-until", until, now))
    start = max(0, end - compared.seconds)
    if since is not None:
        start = _start_of_minute(parse_time_option("--baseline-since", since, now))
    if not start < end <= compared.start:
        raise UsageError(
            f"the baseline must last at least a minute, and end by {format_minute(compared.start)} UTC",
            hint="--baseline-since and --baseline-until select a range before --since",
        )
    return TimeRange(start, end)


def format_minute(at: int) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M}"


def format_range(time_range: TimeRange) -> str:
    start = format_minute(time_range.start)
    date = start.partition(" ")[0]
    end = format_minute(time_range.end).removeprefix(f"{date} ")
    return f"{start} to {end} UTC"


def _start_of_minute(time: datetime) -> int:
    return int(time.timestamp()) // MINUTE * MINUTE
