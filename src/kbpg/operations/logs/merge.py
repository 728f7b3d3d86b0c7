"""Merge several logs by time: a range, the last entries, or new entries as they arrive."""

import heapq
from collections import deque
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta

from kbpg.common.wait import periodically
from kbpg.on_host.log_parsing.lines import EPOCH, Timestamp, to_timestamp
from kbpg.operations.logs.reader import LogReader, SourcedEntry
from kbpg.operations.logs.transfer import LogRequest

TAIL_LINES = 3000
SEARCH_PERIODS = (timedelta(hours=1), timedelta(days=1))
"""The last entries are searched for in the tail of each log, then in these periods, then in everything."""
FOLLOW_INTERVAL = 0.3
_ENTRY_DURATION = timedelta(seconds=1)
"""Read beyond the end of a range, for the remaining lines of its last entry."""


def entries_in_range(
    readers: Sequence[LogReader], since: Timestamp, until: datetime | None
) -> Iterator[SourcedEntry]:
    request = LogRequest(since, _end_of_request(until))
    return heapq.merge(*(reader.read(request) for reader in readers), key=_time_of)


def last_entries(
    readers: Sequence[LogReader], count: int, since: Timestamp, until: datetime | None
) -> list[SourcedEntry]:
    """Return the last `count` entries. Only the logs that may have more of them are read further back."""
    end = _end_of_request(until)
    found = _read_last(readers, count, LogRequest(since, end, tail=TAIL_LINES))
    if count == 0:
        return []
    read_from = {reader: reader.first_time for reader in readers}
    period_starts = [to_timestamp((until or datetime.now(UTC)) - period) for period in SEARCH_PERIODS]
    for period_start in (*period_starts, EPOCH):
        last = _merge_last(found, count)
        needed_from = _time_of(last[0]) if len(last) == count else since
        start = max(period_start, needed_from)
        # A tail may begin in the middle of a line, so its first line does not count as read
        incomplete = [reader for reader, time in read_from.items() if time is None or time >= start]
        found |= _read_last(incomplete, count, LogRequest(start, end))
        if start == needed_from:
            break
    return _merge_last(found, count)


def follow(readers: Sequence[LogReader]) -> Iterator[list[SourcedEntry]]:
    """Yield new entries until all readers have failed. Each waits one interval for earlier ones of other logs."""
    waiting: list[SourcedEntry] = []
    for _ in periodically(lambda: FOLLOW_INTERVAL):
        working = [reader for reader in readers if not reader.has_failed]
        due = max(map(_time_of, waiting), default=EPOCH)
        for reader in working:
            waiting += reader.read_new()
        waiting.sort(key=_time_of)
        yield [each for each in waiting if _time_of(each) <= due]
        waiting = [each for each in waiting if _time_of(each) > due]
        if not working:
            return


def _read_last(
    readers: Sequence[LogReader], count: int, request: LogRequest
) -> dict[LogReader, deque[SourcedEntry]]:
    started = {reader: reader.read(request) for reader in readers if not reader.has_failed}
    found = {reader: deque(entries, maxlen=count) for reader, entries in started.items()}
    return {reader: entries for reader, entries in found.items() if entries or not reader.has_failed}


def _merge_last(found: dict[LogReader, deque[SourcedEntry]], count: int) -> list[SourcedEntry]:
    return list(deque(heapq.merge(*found.values(), key=_time_of), maxlen=count))


def _end_of_request(until: datetime | None) -> Timestamp | None:
    return to_timestamp(until + _ENTRY_DURATION) if until else None


def _time_of(each: SourcedEntry) -> Timestamp:
    return each.entry.time
