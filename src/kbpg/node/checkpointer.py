"""Tell a slow checkpoint from a hung one. PostgreSQL takes no queries while it shuts down, so this reads /proc."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from kbpg.node import fencing
from kbpg.node.probes import Clock, Stopwatch

PAGE_SIZE = 8192
PROCESS_TITLE = "^postgres: ([^ ]+: )?checkpointer( performing .*| *)$"
SHUTDOWN_TIMEOUT = 25
"""Seconds that a former primary may take to shut down, not counting a checkpoint that makes progress.
It waits for the archiver, and up to 20 s for unreachable replicas."""


class CheckpointerProgress:
    """Follows the checkpointer's files `io` and `status` in /proc."""

    def __init__(self) -> None:
        self.bytes_written = 0
        """Since the first observation."""
        self.position = 0
        """Grows while the checkpointer writes or syncs."""
        self._pages: int | None = None
        self._waits: str | None = None

    def observe(self, text: str) -> bool:
        """Return whether it has advanced since the last observation."""
        fields = dict(re.findall(r"^(\w+):\s+(\S+)", text, re.MULTILINE))
        if not {"wchar", "State", "voluntary_ctxt_switches"} <= fields.keys():
            return False
        pages = int(fields["wchar"]) // PAGE_SIZE
        new_pages = 0 if self._pages is None else max(pages - self._pages, 0)
        self._pages = pages
        self.bytes_written += new_pages * PAGE_SIZE

        # fsync counts no bytes, but waits for the disk again and again. Mere polling is in state S or R
        waits = fields["voluntary_ctxt_switches"]
        is_syncing = fields["State"] not in ("S", "R") and self._waits not in (None, waits)
        self._waits = waits

        has_advanced = new_pages > 0 or is_syncing
        if has_advanced:
            self.position += 1
        return has_advanced


def read_checkpointer() -> str | None:
    """Return the files `io` and `status` of this container's checkpointer."""
    for pid in fencing.postgres_processes():
        process = Path(f"/proc/{pid}")
        with suppress(OSError):
            title = (process / "cmdline").read_text(errors="replace").partition("\0")[0]
            if re.match(PROCESS_TITLE, title):
                return (process / "io").read_text() + (process / "status").read_text()
    return None


class ShutdownTimer:
    """Measures for how long a shutdown has made no progress. It must be checked about once a second."""

    def __init__(self, clock: Clock) -> None:
        self._checkpointer = CheckpointerProgress()
        self._idle = Stopwatch(clock)

    def reset(self) -> None:
        self._idle.observe(False)

    def has_stalled(self) -> bool:
        files = read_checkpointer()
        if files and self._checkpointer.observe(files):
            self.reset()
        self._idle.observe(True)
        return self._idle.seconds > SHUTDOWN_TIMEOUT
