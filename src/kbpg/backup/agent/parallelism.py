"""How many processes pgBackRest runs on this host.

Each process compresses and encrypts on one core, and is idle while it waits for the repository. So even a small host
runs several.
"""

from __future__ import annotations

import os

MIN_PROCESSES = 4
MAX_PROCESSES = 16
"""Each process has a connection of its own to the repository."""


def backup_processes() -> int:
    """Leave half of the cores to PostgreSQL."""
    return _within_limits(_cores() // 2)


def restore_processes() -> int:
    """Use every core: someone is waiting for the files, or for the WAL."""
    return _within_limits(2 * _cores())


def _cores() -> int:
    return len(os.sched_getaffinity(0))


def _within_limits(processes: int) -> int:
    return min(max(processes, MIN_PROCESSES), MAX_PROCESSES)
