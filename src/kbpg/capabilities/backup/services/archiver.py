"""Whether WAL archiving is stuck. `kbpg status` and `kbpg diagnose` share this definition."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.capabilities.backup.services.backup_state import BackupState
from kbpg.engine.facts import SqlFact
from kbpg.engine.transport.sql import Login

MAX_FAILING = 15
"""Seconds for which archive_command may fail."""
MAX_WAITING = 60
"""Seconds for which a segment may wait. A hanging command records no failure."""
STANDBY_DELAY = 60
"""Seconds for which a standby's archive_command waits for the primary to archive the same segment (archive.sh)."""
INSTALL_GRACE = 90
"""Seconds for the first segment: archiving fails until step 07 is done, and PostgreSQL retries once a minute."""

PRIMARY_SINCE = """greatest(pg_postmaster_start_time(),
  (select modification from pg_catalog.pg_ls_waldir() where name like '%.history' order by name desc limit 1))"""
"""SQL for when the server was started or promoted. With archive_mode=always, pg_stat_archiver and the .ready files
carry over from its time as a standby."""


@dataclass(frozen=True)
class Archiver:
    """A node's archiver, with `waiting` files. Durations are in seconds, at most `primary_for`."""

    last_archived: str | None = None
    last_failed: str | None = None
    waiting: int = 0
    waiting_for: float = 0.0
    failing_for: float = 0.0
    primary_for: float = 0.0

    def standby_stuck_reason(self, state: BackupState | None) -> str:
        """Like `stuck_reason`. A standby only copies to its spool, so the repositories do not count."""
        configured_for = math.inf if state is None or state.configured_for is None else state.configured_for
        if min(self.failing_for, configured_for - INSTALL_GRACE) >= STANDBY_DELAY + MAX_FAILING:
            return f"archive_command is failing on this replica, at {self.last_failed}"
        if min(self.waiting_for, configured_for - INSTALL_GRACE) > STANDBY_DELAY + MAX_WAITING:
            return f"a WAL segment has been waiting on this replica for {self.waiting_for:.0f} s"
        return ""

    def stuck_reason(self, state: BackupState | None) -> str:
        """Return how archiving is stuck, or "". `state` is that of the primary's backup agent, if any."""
        configured_for = math.inf if state is None or state.configured_for is None else state.configured_for
        if self.last_archived is None and configured_for < INSTALL_GRACE:
            return ""
        if min(self.failing_for, configured_for) >= MAX_FAILING:
            return f"archive_command has been failing for {self.failing_for:.0f} s on {self.last_failed}"
        spooled_for = min(state.archive.oldest_spooled, self.primary_for) if state else 0.0
        waited = max(self.waiting_for, spooled_for)
        if min(waited, configured_for) > MAX_WAITING:
            return f"a WAL segment has been waiting for {waited:.0f} s"
        if state and state.archive.is_discarding_wal:
            return "a repository is failing, and WAL was discarded to free disk space"
        return ""


@dataclass(frozen=True)
class ArchiverFact(SqlFact[Archiver | None]):
    """The archiver's progress; None with archive_mode=off."""

    login: Login
    live = True

    @property
    def query(self) -> str:
        return f"""
select last_archived_wal, last_failed_wal, waiting,
       case when waiting > 0 then extract(epoch from clock_timestamp() - greatest(oldest, since)) else 0 end::float8,
       case when waiting > 0 and last_failed_time > greatest(oldest, since, last_archived_time)
            then extract(epoch from clock_timestamp() - greatest(oldest, since, last_archived_time))
            else 0 end::float8,
       extract(epoch from clock_timestamp() - since)::float8
  from pg_catalog.pg_stat_archiver, (select {PRIMARY_SINCE} offset 0) as promotion (since),
       (select count(*), min(modification) from pg_catalog.pg_ls_archive_statusdir()
         where name like '%.ready') as ready (waiting, oldest)
 where current_setting('archive_mode') <> 'off'"""  # noqa: S608 (a constant)

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> Archiver | None:
        return Archiver(*rows[0]) if rows else None
