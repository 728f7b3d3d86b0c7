"""Notice when PostgreSQL's shutdown has stalled."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from kbpg.on_host.checkpointer import PROCESS_TITLE, CheckpointerProgress
from kbpg.on_host.node import fencing
from kbpg.on_host.node.probes import Clock, Stopwatch

SHUTDOWN_TIMEOUT = 25
"""Seconds that a former primary may take to shut down, not counting a checkpoint that makes progress.
It waits for the archiver, and up to 20 s for unreachable replicas."""


def read_checkpointer() -> str | None:
    """Return the files `io` and `status` of this container's checkpointer."""
    for pid in fencing.postgres_processes():
        process = Path(f"/proc/{pid}")
        with suppress(OSError):
            title = (process / "cmdline").read_text(errors="replace").partition("\0")[0]
            if re.match(PROCESS_TITLE, title):
                return (process / "io").read_text() + (process / "status").read_text()
    return None


def find_stopping_postmaster(data: Path) -> int | None:
    """Return its PID if it is shutting down, in whichever mode. After a crash, the file names a dead process."""
    with suppress(OSError, ValueError):
        pid, *_, status = (data / "postmaster.pid").read_text(errors="replace").split()
        if status == "stopping" and int(pid) in fencing.postgres_processes():
            return int(pid)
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
