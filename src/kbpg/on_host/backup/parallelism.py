"""How many processes pgBackRest runs on this host, for one repository.

Each process compresses and encrypts on one core, and is idle while it waits for the repository. So even a small host
runs several.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass

MIN_PROCESSES = 4
MAX_PROCESSES = 16
"""Each process has a connection of its own to the repository."""
MIN_WAL_PROCESSES = 8
"""A WAL segment is small, so its transfer is mostly waiting."""
STORAGE_BOX_DOMAIN = ".your-storagebox.de"


@dataclass(frozen=True)
class Processes:
    """The scripts get the numbers for WAL from processes.sh."""

    backup: int
    restore: int
    wal_upload: int
    wal_download: int
    verification: int = 4


SFTP = Processes(backup=4, restore=4, wal_upload=4, wal_download=4)
"""OpenSSH drops logins beyond ten at a time (MaxStartups), and a backup runs beside archiving."""
STORAGE_BOX = Processes(backup=1, restore=2, wal_upload=1, wal_download=2, verification=1)
"""Hetzner allows ten connections in all. A process that writes has two, because it reads on another one."""


def processes_for(options: Mapping[str, str]) -> Processes:
    if options.get("sftp-host", "").lower().endswith(STORAGE_BOX_DOMAIN):
        return STORAGE_BOX
    if options.get("type") == "sftp":
        return SFTP
    cores = len(os.sched_getaffinity(0))
    wal = _within_limits(max(cores, MIN_WAL_PROCESSES))
    return Processes(
        backup=_within_limits(cores // 2),  # leaves half of the cores to PostgreSQL
        restore=_within_limits(2 * cores),  # someone is waiting for the files
        wal_upload=wal,
        wal_download=wal,
    )


def _within_limits(processes: int) -> int:
    return min(max(processes, MIN_PROCESSES), MAX_PROCESSES)
