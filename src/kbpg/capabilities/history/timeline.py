"""Combine the time series of all nodes into one."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from kbpg.common.units import DAY, HOUR, MINUTE
from kbpg.on_host.history.model import LoadPoint, StatementPoint, TimeRange, Usage

_STEPS = (MINUTE, 2 * MINUTE, 5 * MINUTE, 10 * MINUTE, 30 * MINUTE, HOUR, 3 * HOUR, 6 * HOUR, DAY)


@dataclass(frozen=True)
class UsageInterval:
    range: TimeRange
    recorded_seconds: int
    usage: Usage


@dataclass(frozen=True)
class LoadInterval:
    """`sessions` has the average number of active sessions by wait type."""

    range: TimeRange
    sessions: dict[str, float]

    @property
    def total_sessions(self) -> float:
        return sum(self.sessions.values())


def step_for[Point: (StatementPoint, LoadPoint)](points: Sequence[Point], max_intervals: int) -> int:
    """Return a round number of seconds that divides the points, oldest first, into few enough intervals."""
    seconds = points[-1].range.end - points[0].range.start if points else 0
    return next((step for step in _STEPS if seconds <= step * max_intervals), DAY)


def usage_over_time(points: Iterable[StatementPoint], step: int = MINUTE) -> list[UsageInterval]:
    return [
        UsageInterval(_span(group), _recorded_seconds(group), sum((point.usage for point in group), Usage()))
        for group in _group_by_time(points, step)
    ]


def load_over_time(points: Iterable[LoadPoint], step: int = MINUTE) -> list[LoadInterval]:
    intervals = []
    for group in _group_by_time(points, step):
        by_type = sum((Counter(point.seconds) for point in group), Counter[str]())
        recorded = _recorded_seconds(group)
        sessions = {wait_type: seconds / recorded for wait_type, seconds in by_type.most_common()}
        intervals.append(LoadInterval(_span(group), sessions))
    return intervals


def _group_by_time[Point: (StatementPoint, LoadPoint)](
    points: Iterable[Point], step: int
) -> list[list[Point]]:
    """An old period may be longer than `step`. Its group then takes the shorter periods of other nodes too."""
    groups: list[list[Point]] = []
    group_end = 0
    for point in sorted(points, key=lambda point: point.range):
        if point.range.start >= group_end:
            groups.append([])
            group_end = point.range.start // step * step + step
        groups[-1].append(point)
        group_end = max(group_end, point.range.end)
    return groups


def _span[Point: (StatementPoint, LoadPoint)](group: Sequence[Point]) -> TimeRange:
    return TimeRange(group[0].range.start, max(point.range.end for point in group))


def _recorded_seconds[Point: (StatementPoint, LoadPoint)](group: Sequence[Point]) -> int:
    """Return the longest time of any node. Adding each node's own rate would count clients twice after a failover."""
    by_node = Counter[str]()
    for point in group:
        by_node[point.node] += point.recorded_seconds
    return max(1, *by_node.values())
