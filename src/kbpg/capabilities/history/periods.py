"""Choose the stored periods that cover a time range once.

Two hosts record each node, and each has periods of several lengths. Periods nest, so the choice is made from the
longest down: use the most complete copy of a period, unless its parts are more complete or fit the range better.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from kbpg.on_host.history.model import PERIOD_LENGTHS, Period, TimeRange


@dataclass(frozen=True)
class StoredPeriod:
    host: str
    period: Period
    evictions: int = 0


class PeriodTree:
    """One period of one node, and its parts. `copies` are what all hosts have stored within it."""

    def __init__(self, time_range: TimeRange, copies: list[StoredPeriod]) -> None:
        self.range = time_range
        whole = [copy for copy in copies if copy.period.length == time_range.seconds]
        self.best = max(whole, key=_preference, default=None)
        self._shorter = [copy for copy in copies if copy.period.length < time_range.seconds]
        self.parts = build_trees(self._shorter)
        self.seconds_in_best = self.best.period.recorded_seconds if self.best else 0
        self.seconds_in_parts: int = sum(
            max(part.seconds_in_best, part.seconds_in_parts) for part in self.parts
        )

    def choose(self, time_range: TimeRange, max_length: int) -> Iterator[StoredPeriod]:
        """A period exceeds the range or `max_length` only if it has no parts, or they have expired."""
        if not self.range.overlaps(time_range):
            return
        fits = time_range.contains(self.range) and self.range.seconds <= max_length
        advantage = self.seconds_in_best - self.seconds_in_parts
        lacks_parts = advantage > 0 and not self._has_parts_from(time_range.start)
        if self.best and (lacks_parts or (advantage >= 0 and fits)):
            yield self.best
            return
        for part in self.parts:
            yield from part.choose(time_range, max_length)

    def _has_parts_from(self, start: int) -> bool:
        """Return whether the best copy's host still has its parts from this time on. The oldest expire first."""
        host = self.best.host if self.best else None
        return any(copy.host == host and copy.period.start <= start for copy in self._shorter)


def _preference(copy: StoredPeriod) -> tuple[int, bool]:
    return copy.period.recorded_seconds, copy.host == copy.period.node


def build_trees(copies: list[StoredPeriod]) -> list[PeriodTree]:
    """Arrange the periods of one node, oldest first."""
    length = max((copy.period.length for copy in copies), default=PERIOD_LENGTHS[0])
    by_start = defaultdict(list)
    for copy in copies:
        by_start[copy.period.start // length * length].append(copy)
    return [PeriodTree(TimeRange(start, start + length), by_start[start]) for start in sorted(by_start)]


def find_gaps(time_range: TimeRange, periods: Iterable[Period]) -> Iterator[TimeRange]:
    """Yield the parts of the range that none of the periods covers. These must be sorted."""
    position = time_range.start
    for period in periods:
        if period.start > position:
            yield TimeRange(position, period.start)
        position = period.range.end
    if position < time_range.end:
        yield TimeRange(position, time_range.end)
