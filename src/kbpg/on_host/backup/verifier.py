"""The periodic task that verifies a repository on the primary, so that `kbpg status` only reads the results."""

from __future__ import annotations

import time
from collections.abc import Callable

from kbpg.common.wal import history_name
from kbpg.on_host.backup import host, object_lock, verification
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.repository import Repo, is_damage
from kbpg.on_host.backup.spool import Spool, ready_files
from kbpg.on_host.backup.verdict import BACKUPS, LAST_SEGMENT
from kbpg.on_host.backup.verification import Record
from kbpg.on_host.protocol import AgentError

INTERVALS = {BACKUPS: 600.0, LAST_SEGMENT: 60.0}
RECHECK_INTERVAL = 10.0
"""Seconds between verifications that do not pass."""
REST_FACTOR = 10
"""A slow verification is repeated after this many times its duration, or after its usual interval."""


class Verifier:
    def __init__(self, number: int, backups_version: Callable[[], object]) -> None:
        """`backups_version` returns a value that changes with the list of backups."""
        self._number = number
        self._backups_version = backups_version
        self._seen: object = None
        self._durations = dict.fromkeys(INTERVALS, 0.0)
        self._finished: dict[str, float] = {}

    def tick(self, status: LocalStatus | None) -> None:
        if status and not status.primary and self._seen != ():
            verification.remove_records()  # they would be outdated after the next promotion
            self._seen = ()
        if not (status and status.primary) or (host.DATA / host.ARCHIVE_HOLD_FILE).exists():
            return
        settings = host.settings()
        if self._number > settings.repositories:
            return
        repo = Repo(self._number, host.own_stanza())
        seen = (repo, status.timeline, settings.configuration, self._backups_version())
        if seen != self._seen:
            self._seen = seen
            self._finished.clear()
        self._run_if_due(repo, LAST_SEGMENT, lambda: verification.verify_last_segment(repo, status))
        if self._run_if_due(repo, BACKUPS, lambda: verification.verify_backups(repo, status)):
            _queue_lost_history(repo, status.timeline)
            if repo.type == "s3":
                object_lock.renew_and_report(repo, status.timeline)

    def _run_if_due(self, repo: Repo, subject: str, verify: Callable[[], Record]) -> bool:
        earlier = verification.read_record(repo, subject)
        interval = INTERVALS[subject]
        if earlier is None or earlier.verdict.problem or earlier.verdict.obstacle:
            interval = min(interval, max(RECHECK_INTERVAL, REST_FACTOR * self._durations[subject]))
        started = time.monotonic()
        if subject in self._finished and started - self._finished[subject] < interval:
            return False
        self._finished[subject] = started
        record = verify()
        self._finished[subject] = time.monotonic()
        # Waiting for a repository that is down costs nothing
        self._durations[subject] = 0 if record.verdict.obstacle else time.monotonic() - started
        if verification.read_record(repo, subject) == earlier:  # otherwise a command has a newer result
            verification.store(repo, record)
        return not record.verdict.obstacle


def _queue_lost_history(repo: Repo, timeline: int) -> None:
    """Upload the timeline's history file again if the repository lacks it: a disaster recovery has no other."""
    path = host.DATA / "pg_wal" / history_name(timeline)
    if timeline == 1 or path in ready_files(host.DATA):
        return
    archived = repo.find_archived_files([path.name]).get(path.name)
    try:
        if archived and repo.read(archived).strip():
            return
    except AgentError as error:
        if not is_damage(error):
            raise
    host.log(f"repository {repo.number} has no readable {path.name}: uploading it")
    Spool(repo.stanza).add(path)
