"""Recognize from Patroni's log that a former primary is on its way to becoming a replica."""

import re
from collections.abc import Sequence

from kbpg.services.startup_log import failed_starts

CRASH_RECOVERY = "crash recovery is running"
AWAITING_REWIND = "Patroni is about to run pg_rewind"
REWINDING = "pg_rewind is running"
STARTING = "pg_rewind has finished, and PostgreSQL is starting"

REWIND_SUCCEEDED = "pg_rewind exit code=0"
_REWIND_RUNNING = re.compile(r"INFO: (running pg_rewind from|Waiting for checkpoint on)")
_REWIND_FAILED = re.compile(
    r"pg_rewind exit code=(?!0)|Failed to rewind|Can not (use .* for rewind|run pg_rewind)"
)
_RECOVERY_RUNNING = "INFO: doing crash recovery in a single user mode"
_RECOVERY_FAILED = "Crash recovery finished with code"
_OTHER_ACTION = re.compile(r"INFO: (starting (as|primary)|no action|follow|bootstrap|reinitializ)")
_READY = "database system is ready to accept"
"""The messages are from Patroni's ha.py and postgresql/rewind.py, and from PostgreSQL's postmaster.c."""


def find_rejoin_phase(log: Sequence[str]) -> str | None:
    """Return the phase in which the log ends, or None if the node is not rejoining, or has failed to."""
    has_moved_on = False
    for index in reversed(range(len(log))):
        line = log[index]
        if REWIND_SUCCEEDED in line:
            return None if failed_starts(log[index:]) else STARTING
        if _READY in line or _is_failure(line):
            return None
        if _REWIND_RUNNING.search(line) and not has_moved_on:
            return REWINDING
        if _RECOVERY_RUNNING in line and not has_moved_on:
            # Patroni repeats the crash recovery of corrupt data without end
            return None if has_failed_to_rejoin(log) else CRASH_RECOVERY
        has_moved_on |= bool(_OTHER_ACTION.search(line))
    return None


def has_failed_to_rejoin(log: Sequence[str]) -> bool:
    """Return whether crash recovery or pg_rewind has failed since the last successful pg_rewind."""
    last = max((index for index, line in enumerate(log) if REWIND_SUCCEEDED in line), default=0)
    return any(map(_is_failure, log[last:]))


def _is_failure(line: str) -> bool:
    return _RECOVERY_FAILED in line or bool(_REWIND_FAILED.search(line))
