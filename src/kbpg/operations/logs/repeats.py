"""Count what PostgreSQL logs again and again, as each replica does twice a second during a failover."""

import re
from dataclasses import dataclass
from datetime import datetime, timedelta

from kbpg.on_host.log_parsing.formats import without_time
from kbpg.operations.logs.reader import SourcedEntry

SHOWN_OCCURRENCES = 2
MAX_PAUSE = timedelta(seconds=2)
MAX_DURATION = timedelta(minutes=1)
"""A longer series is reported in parts, so that it stays visible."""
MAX_SERIES = 100
_PROCESS_ID = re.compile(r"^\[\d+\] ")


@dataclass
class Series:
    """Equal entries of one host."""

    last: SourcedEntry
    started: datetime
    count: int = 0

    @property
    def hidden(self) -> int:
        return max(0, self.count - SHOWN_OCCURRENCES)

    def is_over(self, now: datetime) -> bool:
        return now - _time_of(self.last) > MAX_PAUSE or now - self.started > MAX_DURATION


class Repeats:
    def __init__(self) -> None:
        self._series: dict[str, Series] = {}

    def hides(self, each: SourcedEntry) -> bool:
        """Count the entry, and return whether it has been shown often enough."""
        key = f"{each.source.host} {_PROCESS_ID.sub('', without_time(each.entry.text))}"
        can_track = key in self._series or len(self._series) < MAX_SERIES
        if not (each.entry.heading.is_postgresql and can_track):
            return False
        series = self._series.setdefault(key, Series(each, _time_of(each)))
        series.last = each
        series.count += 1
        return series.hidden > 0

    def take_finished(self, before: SourcedEntry | None = None) -> list[Series]:
        """Forget the series that have ended before this entry, or all. Return those with hidden entries."""
        keys = [key for key, series in self._series.items() if not before or series.is_over(_time_of(before))]
        finished = [self._series.pop(key) for key in keys]
        return [series for series in finished if series.hidden]


def _time_of(each: SourcedEntry) -> datetime:
    return datetime.fromisoformat(each.entry.time)
