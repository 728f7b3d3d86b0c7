"""When backups and restore tests are due, and which backups to keep.

All of it follows from the repository, so a new primary continues the schedule. Backups are given oldest first.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from kbpg.common.wal import History
from kbpg.on_host.backup.catalog import SeenBackup
from kbpg.on_host.backup.host import AgentSettings

FULL_BACKUP_TOLERANCE = timedelta(hours=1)
"""A full backup may be this early; otherwise it would slip to the next day."""


def last_scheduled_time(at: Sequence[str], now: datetime) -> datetime:
    today = (now.replace(hour=int(each[:2]), minute=int(each[3:]), second=0, microsecond=0) for each in at)
    return max(slot if slot <= now else slot - timedelta(days=1) for slot in today)


def backup_due(
    backups: Sequence[SeenBackup], settings: AgentSettings, now: datetime, *, urgent: bool = False
) -> str | None:
    """Return the type of the backup that is due, `full` or `incr`, if any.

    `urgent`: the current data cannot be recovered from the newest backup. A backup with corrupt pages counts as
    taken, because the next one would have them too.
    """
    full = [each for each in backups if each.kind == "full"]
    if not full:
        return "full"
    if backups[-1].started >= last_scheduled_time(settings.at, now) and not urgent:
        return None
    expired = now - full[-1].started > timedelta(seconds=settings.full_every) - FULL_BACKUP_TOLERANCE
    return "full" if expired or needs_full_backup(backups) else "incr"


def needs_full_backup(backups: Sequence[SeenBackup]) -> bool:
    """Return whether an incremental backup would depend on one that has lost files or failed its restore test."""
    if not backups:
        return False
    last_full = max((index for index, each in enumerate(backups) if each.kind == "full"), default=0)
    return bool(backups[-1].incomplete) or any(each.damaged for each in backups[last_full:])


def restore_test_due(backups: Sequence[SeenBackup], settings: AgentSettings, now: datetime) -> bool:
    if not backups or not settings.prove_every or not backups[-1].usable:
        return False
    interval = timedelta(seconds=settings.prove_every)
    return not any(each.proven and now - each.proven <= interval for each in backups)


def full_backups_to_keep(
    backups: Sequence[SeenBackup], history: History, oldest_target: datetime, limit: int = 0
) -> int:
    """Return how many of the newest full backups are needed to restore `oldest_target`, or `limit` if given.

    The newest intact backup of the current `history` is always kept.
    """
    full = [each for each in backups if each.kind == "full"]
    needed = limit or 1 + sum(each.earliest_recovery_target > oldest_target for each in full)
    intact = [each for each in backups if each.usable and history.contains(each.timeline, each.stop_lsn)]
    if not intact:
        return needed
    return max(needed, 1 + sum(each.started > intact[-1].started for each in full))
