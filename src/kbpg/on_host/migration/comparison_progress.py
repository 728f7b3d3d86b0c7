"""How far a row comparison is, in files that outlast the agent.

The agent keeps comparing when kbpg loses its connection. The next command waits for it, and then skips the tables
that were found equal. kbpg has the files removed once it has the result, so that a new verification reads all rows.
"""

from __future__ import annotations

import fcntl
import json
import math
import shutil
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kbpg.common.meter import Meter, StallTimer
from kbpg.common.wait import Poll
from kbpg.on_host.migration.catalog import Table
from kbpg.on_host.protocol import report_progress

DIRECTORY = Path("/tmp/kbpg-comparison")  # noqa: S108 (private to the container)
ACTIVITY = "comparing rows"
MAX_AGE = 86400.0
"""Seconds after its last table for which a comparison can be resumed."""
EARLIER_AGENT_TIMEOUT = 600.0
"""Seconds without progress after which an earlier agent is replaced."""


class RemainingBytes:
    """Reports how much of the tables is still to be read. Safe for several threads."""

    def __init__(self, tables: Iterable[Table], file: Path | None = None) -> None:
        self._remaining = sum(table.size for table in tables)
        self._file = file
        self._meter = Meter(ACTIVITY, report_progress)
        self._lock = threading.Lock()
        self.subtract(0)

    def subtract(self, size: int) -> None:
        with self._lock:
            self._remaining -= size
            self._meter.update(self._remaining)
            if self._file:
                self._file.write_text(str(self._remaining))


class EqualTables:
    """The tables that were found equal under one seal, that is, without DDL, a restart or a failover since."""

    def __init__(self, seal: str) -> None:
        self._file = DIRECTORY / f"equal {seal}"
        self._lines: set[str] = set()
        with suppress(FileNotFoundError):
            if time.time() - self._file.stat().st_mtime > MAX_AGE:
                self._file.unlink()
            else:
                self._lines = set(self._file.read_text().splitlines())

    def has(self, database: str, table: Table) -> bool:
        return json.dumps([database, table.name]) in self._lines

    def add(self, database: str, table: Table) -> None:
        line = json.dumps([database, table.name])
        self._lines.add(line)
        with self._file.open("a") as file:
            print(line, file=file)


@contextmanager
def running(tables: Iterable[Table]) -> Iterator[RemainingBytes]:
    """Show later agents that these tables are being compared."""
    DIRECTORY.mkdir(exist_ok=True)
    path = DIRECTORY / "remaining"
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        yield RemainingBytes(tables, path)


def await_earlier_agent() -> None:
    """Wait while another agent is `running`, as long as it makes progress."""
    path = DIRECTORY / "remaining"
    meter = Meter(f"an earlier command is still {ACTIVITY}", report_progress)
    stall = StallTimer(EARLIER_AGENT_TIMEOUT)
    with suppress(FileNotFoundError), path.open() as file:
        for _ in Poll(math.inf, 0.5, over=stall.expired):
            with suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            if remaining := path.read_text():  # empty while it is being written
                stall.observe(remaining)
                meter.update(int(remaining))


def forget() -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(DIRECTORY)
