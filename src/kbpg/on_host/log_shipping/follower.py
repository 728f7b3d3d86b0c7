"""Follow the log of one service across rotations and replaced containers."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import ExitStack

from kbpg.on_host.log_parsing.entries import Entry, EntryAssembler
from kbpg.on_host.log_parsing.lines import LogLine, Timestamp
from kbpg.on_host.log_shipping.log_files import HostLogs, LogFile, UnfinishedLines

BATCH_CHARACTERS = 1 << 18
"""Read from one service before the others have their turn."""


class Follower:
    """Reads what follows the line with the time `position`, or else everything from `start` on."""

    def __init__(self, logs: HostLogs, service: str, position: Timestamp | None, start: Timestamp) -> None:
        self.is_at_end = False
        self._logs = logs
        self._service = service
        self._position = position
        self._start = start
        self._assembler = EntryAssembler()
        self._lines = self._follow()

    def read(self) -> list[Entry]:
        """Return the next entries. The last one is complete once a read has found nothing new."""
        entries = []
        size = 0
        while size < BATCH_CHARACTERS and (line := next(self._lines)):
            entries += self._assembler.add(line)
            size += len(line.time) + len(line.text)
        self.is_at_end = size < BATCH_CHARACTERS
        return entries if size else self._assembler.flush()

    def close(self) -> None:
        self._lines.close()

    def _follow(self) -> Generator[LogLine | None]:
        """Yield lines forever, and None whenever there is no new one."""
        while True:
            with ExitStack() as stack:
                files = self._logs.open_from(self._service, self._position or self._start, stack)
                for line in self._lines_after_position(files):
                    if line:
                        self._position = line.time
                    yield line

    def _lines_after_position(self, files: list[LogFile]) -> Iterator[LogLine | None]:
        """Times are compared only until the position is found, because the clock may have been set back."""
        position = self._position or self._start
        lines = self._lines_until_superseded(files)
        line = next((each for each in lines if each is None or each.time >= position), None)
        if line is None:
            yield None
        elif line.time != position:
            if self._position and any(file.first_time == line.time for file in files):
                yield _gap_notice(position, line.time)
            yield line
        yield from lines

    def _lines_until_superseded(self, files: list[LogFile]) -> Iterator[LogLine | None]:
        unfinished: UnfinishedLines = {}
        for file in files:
            yield from file.read(unfinished)
        is_newest = bool(files)
        while is_newest:
            yield None
            is_newest = self._logs.is_newest(self._service, files[-1])
            yield from files[-1].read(unfinished)


def _gap_notice(start: Timestamp, end: Timestamp) -> LogLine:
    return LogLine(
        start, f"kbpg log shipper: could not find the log from {start} to {end}: entries may be lost"
    )
