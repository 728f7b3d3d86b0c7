"""How many processes pgBackRest runs on this host.

Each process compresses and encrypts on one core, and is idle while it waits for the repository. So even a small host
runs several.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress

from kbpg.on_host.backup import host

MIN_PROCESSES = 4
MAX_PROCESSES = 16
"""Each process has a connection of its own to the repository."""
MIN_WAL_PROCESSES = 8
"""A WAL segment is small, so its transfer is mostly waiting."""
SFTP_PROCESSES = 4
"""OpenSSH drops logins beyond ten at a time (MaxStartups), and a backup runs beside archiving."""


def backup_processes() -> int:
    """Leave half of the cores to PostgreSQL."""
    return _within_limits(_cores() // 2)


def restore_processes() -> int:
    """Use every core: someone is waiting for the files."""
    return _within_limits(2 * _cores())


def wal_processes() -> int:
    """Return how many WAL segments to upload or download at once. The scripts ask processes.sh."""
    return _within_limits(max(_cores(), MIN_WAL_PROCESSES))


def _has_sftp_repository() -> bool:
    with suppress(FileNotFoundError):
        config = (host.CONFIG / "pgbackrest.conf").read_text(encoding="utf-8")
        return bool(re.search(r"^repo.-type=sftp$", config, re.MULTILINE))
    return False


def _cores() -> int:
    return len(os.sched_getaffinity(0))


def _within_limits(processes: int) -> int:
    if _has_sftp_repository():
        return SFTP_PROCESSES
    return min(max(processes, MIN_PROCESSES), MAX_PROCESSES)
