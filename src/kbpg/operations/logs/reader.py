"""Read the entries of one log. A failure is reported and ends only this log."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from kbpg.common.errors import HostError
from kbpg.on_host.log_parsing.entries import Entry, EntryAssembler
from kbpg.on_host.log_parsing.lines import Timestamp
from kbpg.operations.logs.filters import EntryFilter
from kbpg.operations.logs.sources import Source
from kbpg.operations.logs.transfer import LogRequest, Transfer

RESPONSE_TIMEOUT = 10.0
"""Seconds for Docker to answer at all."""
STALL_TIMEOUT = 60.0
"""Seconds without output after that. Docker prints nothing while it searches a log for the start of the range."""
_RECEIVE_TIMEOUT = 0.2


@dataclass(slots=True)
class SourcedEntry:
    source: Source
    entry: Entry


class LogReader:
    """`first_time` is that of the first line of the last read. A reader that `waits_forever` has no timeouts."""

    def __init__(
        self,
        source: Source,
        start_transfer: Callable[[LogRequest], Transfer],
        entry_filter: EntryFilter,
        warn: Callable[[str], None],
        *,
        waits_forever: bool,
    ) -> None:
        self.source = source
        self.has_failed = False
        self.first_time: Timestamp | None = None
        self._start_transfer = start_transfer
        self._filter = entry_filter
        self._warn = warn
        self._waits_forever = waits_forever
        self._assembler = EntryAssembler()
        self._last_time = entry_filter.since
        self._following: Transfer | None = None
        self._repeated_time: Timestamp | None = None

    def read(self, request: LogRequest) -> Iterator[SourcedEntry]:
        """Start the transfer at once, so that all hosts work in parallel, and return its entries."""
        self.first_time = None
        self._assembler = EntryAssembler()
        return self._read_to_end(self._start_transfer(request))

    def read_new(self) -> list[SourcedEntry]:
        """Return what was logged since the last read, without waiting. It follows a restarted container too."""
        if self._following is None or self._following.is_finished:
            self._repeated_time = self._last_time
            self._following = self._start_transfer(LogRequest(self._last_time, follow=True))
        before = self._last_time
        entries = self._receive(self._following, 0)
        if self.has_failed or self._last_time == before:
            entries += self._assembler.flush()
        return self._accepted(entries)

    def _read_to_end(self, transfer: Transfer) -> Iterator[SourcedEntry]:
        while not (transfer.is_finished or self.has_failed):
            entries = self._receive(transfer, _RECEIVE_TIMEOUT)
            self._check_progress(transfer)
            yield from self._accepted(entries)
        yield from self._accepted(self._assembler.flush())

    def _receive(self, transfer: Transfer, timeout: float) -> list[Entry]:
        entries = []
        try:
            for line in transfer.receive(timeout):
                self.first_time = self.first_time or line.time
                self._last_time = line.time
                if line.time != self._repeated_time:
                    entries += self._assembler.add(line)
        except HostError as error:
            self._fail(str(error))
        return entries

    def _check_progress(self, transfer: Transfer) -> None:
        if self._waits_forever or self.has_failed or transfer.is_finished:
            return
        timeout = STALL_TIMEOUT if transfer.has_responded else RESPONSE_TIMEOUT
        if transfer.idle_seconds > timeout:
            host = self.source.host
            self._fail(
                f"{host}: Docker has not responded for {timeout:g} s; use --host {host} to wait for it"
            )

    def _fail(self, reason: str) -> None:
        self.has_failed = True
        self._warn(f"skipping {self.source.container} on {reason}")

    def _accepted(self, entries: list[Entry]) -> list[SourcedEntry]:
        container = self.source.container
        return [SourcedEntry(self.source, each) for each in entries if self._filter.accepts(each, container)]
