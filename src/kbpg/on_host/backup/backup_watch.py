"""Stop a backup that can no longer finish.

pgBackRest gives the archive and a replica 60 s to reach the backup's WAL, which is too short on a busy server.
`WAIT_OPTION` lifts that limit, and `BackupWatch` requires progress instead.
"""

from __future__ import annotations

import re
import time
from contextlib import suppress

from kbpg.common.meter import StallTimer
from kbpg.on_host.backup import cluster, replica_backup
from kbpg.on_host.backup.repository import Repo
from kbpg.on_host.protocol import AgentError

WAIT_OPTION = "--archive-timeout=86400"
ARCHIVE_STALL_TIMEOUT = 300.0
CHECK_INTERVAL = 5.0
COPYING = "copying files"
CHECKPOINT = "waiting for a checkpoint"
REPLAY = "waiting for the replica"
ARCHIVE = "waiting for WAL to be archived"
_PHASES = {
    "backup begins after": CHECKPOINT,
    "wait for replay on the standby": REPLAY,
    "check archive for": ARCHIVE,
}
"""What pgBackRest logs when it begins to wait."""


class BackupWatch:
    """Follows the log of one backup, which reads from `replica` if that is given.

    A wait is identified by its line in the log.
    """

    def __init__(self, repo: Repo, replica: str | None) -> None:
        self._repo = repo
        self._replica = replica
        self._line = ""
        self._awaiting: str | None = None
        self._archived: str | None = None
        self._checked_at = time.monotonic()
        self._archive_stall = StallTimer(ARCHIVE_STALL_TIMEOUT)

    def read_line(self, line: str) -> None:
        self._line = line

    @property
    def phase(self) -> str:
        """pgBackRest does not log the end of a wait, and its first file may take minutes."""
        line = self._line
        if line == self._archived:
            return COPYING
        return next((phase for text, phase in _PHASES.items() if text in line), COPYING)

    def check(self) -> None:
        """Raises `AgentError`."""
        if time.monotonic() - self._checked_at < CHECK_INTERVAL:
            return
        status = cluster.local_status()
        if status and not status.primary:
            raise AgentError("this node is no longer the primary")
        if self.phase == REPLAY and self._replica not in replica_backup.current_replicas():
            raise AgentError(f"{self._replica} has fallen behind")
        if self.phase == ARCHIVE:
            self._check_archive(self._line)
        self._checked_at = time.monotonic()

    def _check_archive(self, line: str) -> None:
        """The line names one segment at the start of a backup, and the first and the last one at its end."""
        awaited = re.findall("[0-9A-F]{24}", line)
        if not awaited:
            return
        if line != self._awaiting:
            self._awaiting = line
            self._archive_stall = StallTimer(ARCHIVE_STALL_TIMEOUT)
        with suppress(AgentError):
            if len(awaited) == 1 and awaited[0] in self._repo.find_archived_files(awaited):
                self._archived = line
                return
            # Later segments are no progress: they do not fill a gap
            self._archive_stall.observe(min(self._repo.newest_segment() or "", awaited[-1]))
        if self._archive_stall.expired():
            raise AgentError(
                f"the WAL of the backup, up to segment {awaited[-1]}, is not being archived: "
                f"no progress for {ARCHIVE_STALL_TIMEOUT:.0f} s"
            )
