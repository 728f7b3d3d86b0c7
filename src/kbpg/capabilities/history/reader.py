"""Read the history of all nodes from the collectors that respond, and merge it."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass, replace

from kbpg.capabilities.history.collector import CollectorClient
from kbpg.capabilities.history.periods import StoredPeriod, build_trees, find_gaps
from kbpg.common.errors import HostError, Refused
from kbpg.common.parallel import parallel_map
from kbpg.common.units import DAY, MINUTE
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.on_host.history import messages
from kbpg.on_host.history.messages import Contents, Selection, StatementFilter
from kbpg.on_host.history.model import (
    PERIOD_LENGTHS,
    Blocking,
    Breakdown,
    LoadPoint,
    StatementPoint,
    StatementTotal,
    TimeRange,
    Usage,
    WaitTotal,
)
from kbpg.on_host.protocol import Request
from kbpg.services.agent_client import AgentClient

ALL_STATEMENTS = StatementFilter()
MAX_POINTS = 1500
"""The default number of points per node in a time series: enough for a day by the minute."""


class HistoryUnavailable(Refused):
    """The query history is not enabled, or no collector responds."""


@dataclass(frozen=True)
class Coverage:
    """How much of a time range was recorded for a node. Divide totals by `recorded_seconds` to get rates.

    `range` reaches from the first period with data to the last, which may exceed the requested range.
    It is None if there is no data. `evictions` counts how often pg_stat_statements discarded entries.
    """

    node: str
    range: TimeRange | None
    recorded_seconds: int
    gaps: list[TimeRange]
    evictions: int


def open_history(context: Context, hosts: Mapping[str, Writer]) -> History:
    """`hosts` are those that are connected. Raises `HistoryUnavailable`."""
    if context.inventory.query_history is None:
        raise HistoryUnavailable(
            "the query history is not enabled",
            hint="add `query_history: {}` to the inventory, and run kbpg apply-all",
        )
    names = [host.name for host in context.inventory.db]
    return History(names, {name: CollectorClient(hosts[name]) for name in names if name in hosts})


class History:
    """The history up to the time when it was opened. Methods raise `HostError` if a collector fails after that.

    `unavailable` has the reason for each db host whose collector did not respond.
    """

    def __init__(self, db_names: list[str], collectors: Mapping[str, AgentClient]) -> None:
        self._collectors = collectors
        self.unavailable = {name: "the host is unreachable" for name in db_names if name not in collectors}
        replies = dict(zip(collectors, parallel_map(self._list_contents, collectors), strict=True))
        contents = {host: reply for host, reply in replies.items() if reply}
        if not contents:
            reasons = [f"{host}: {reason}" for host, reason in sorted(self.unavailable.items())]
            raise HistoryUnavailable("could not read the query history", detail=reasons, hint="kbpg diagnose")
        by_node: dict[str, list[StoredPeriod]] = {name: [] for name in db_names}
        for host, reply in contents.items():
            for period in reply.periods:
                evictions = reply.evictions.get(str(period.id), 0)
                by_node.setdefault(period.node, []).append(StoredPeriod(host, period, evictions))
        self._db_names = db_names
        self._trees = {node: build_trees(copies) for node, copies in by_node.items()}
        self.primaries = sorted(sighting for reply in contents.values() for sighting in reply.primaries)

    def limit_to(self, nodes: Iterable[str]) -> None:
        """From now on, report only the activity of these db hosts, whichever host has stored it."""
        self._trees = {node: self._trees[node] for node in nodes}

    def statements(
        self, time_range: TimeRange, only: StatementFilter = ALL_STATEMENTS
    ) -> list[StatementTotal]:
        """Return one total per node and statement, by descending time."""
        parts = self._read(messages.ReadStatements, time_range, only)
        totals = [
            replace(group[0], usage=sum((part.usage for part in group), Usage()))
            for group in _group(parts, lambda part: (part.node, part.statement.key))
        ]
        return sorted(totals, key=lambda total: -total.usage.total_seconds)

    def series(
        self, time_range: TimeRange, only: StatementFilter, max_points: int = MAX_POINTS
    ) -> list[StatementPoint]:
        """Return the sum of the matching statements for each node and recorded period, oldest first."""
        points = self._read(messages.ReadSeries, time_range, only, period_length(time_range, max_points))
        return sorted(points, key=lambda point: (point.range, point.node))

    def load(self, time_range: TimeRange) -> list[LoadPoint]:
        """Return the load by wait type for each node and recorded period, oldest first."""
        max_length = period_length(time_range, MAX_POINTS)
        points = self._read(messages.ReadLoad, time_range, ALL_STATEMENTS, max_length)
        return sorted(points, key=lambda point: (point.range, point.node))

    def waits(self, time_range: TimeRange, only: StatementFilter = ALL_STATEMENTS) -> list[WaitTotal]:
        """Return one total per node, statement and wait event, by descending time."""
        parts = self._read(messages.ReadWaits, time_range, only)
        groups = _group(parts, lambda part: (part.node, part.statement.key, part.wait_type, part.wait_event))
        totals = [replace(group[0], seconds=sum(part.seconds for part in group)) for group in groups]
        return sorted(totals, key=lambda total: -total.seconds)

    def blocking(self, time_range: TimeRange, only: StatementFilter = ALL_STATEMENTS) -> list[Blocking]:
        """Return who blocked the matching statements, by descending time."""
        parts = self._read(messages.ReadBlocking, time_range, only)
        totals = map(_merge_blocking, _group(parts, _blocking_key))
        return sorted(totals, key=lambda total: -total.seconds)

    def breakdowns(self, time_range: TimeRange, max_length: int) -> list[Breakdown]:
        """Return one for each collector that is needed. No period is in two of them."""
        return self._call(messages.ReadBreakdown, time_range, ALL_STATEMENTS, max_length)

    def coverage(self, time_range: TimeRange) -> list[Coverage]:
        """Return that of each db host, and of removed ones that have data in the range."""
        result = []
        for node in self._trees:
            copies = self._choose(node, time_range, MINUTE)
            periods = [copy.period for copy in copies]
            evictions = sum(copy.evictions for copy in copies)
            covered = TimeRange(periods[0].start, periods[-1].range.end) if periods else None
            seconds = sum(period.recorded_seconds for period in periods)
            if periods or node in self._db_names:
                result.append(
                    Coverage(node, covered, seconds, list(find_gaps(time_range, periods)), evictions)
                )
        return result

    def _list_contents(self, host: str) -> Contents | None:
        try:
            return self._collectors[host].call(messages.ListContents())
        except HostError as error:
            self.unavailable[host] = error.reason
            return None

    def _choose(self, node: str, time_range: TimeRange, max_length: int) -> list[StoredPeriod]:
        return [copy for tree in self._trees[node] for copy in tree.choose(time_range, max_length)]

    def _read[T](
        self,
        request: Callable[[Selection], Request[list[T]]],
        time_range: TimeRange,
        only: StatementFilter,
        max_length: int = DAY,
    ) -> list[T]:
        return [item for reply in self._call(request, time_range, only, max_length) for item in reply]

    def _call[T](
        self,
        request: Callable[[Selection], Request[T]],
        time_range: TimeRange,
        only: StatementFilter,
        max_length: int,
    ) -> list[T]:
        period_ids = defaultdict(list)
        for node in self._trees:
            for copy in self._choose(node, time_range, max_length):
                period_ids[copy.host].append(copy.period.id)

        def read_from(host: str) -> T:
            return self._collectors[host].call(request(Selection(period_ids[host], only)))

        return parallel_map(read_from, period_ids)


def period_length(time_range: TimeRange, max_points: int) -> int:
    """Return the shortest length that divides the range into at most `max_points` periods, or else the longest."""
    return next((length for length in PERIOD_LENGTHS if time_range.seconds <= length * max_points), DAY)


def _group[T](items: Iterable[T], key: Callable[[T], Hashable]) -> Iterable[list[T]]:
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups.values()


def _blocking_key(part: Blocking) -> Hashable:
    blocker = replace(part.blocker, statement=part.blocker.statement.key)
    return part.node, blocker, part.waiting.key


def _merge_blocking(parts: list[Blocking]) -> Blocking:
    start = min(part.range.start for part in parts)
    end = max(part.range.end for part in parts)
    return replace(parts[0], range=TimeRange(start, end), seconds=sum(part.seconds for part in parts))
