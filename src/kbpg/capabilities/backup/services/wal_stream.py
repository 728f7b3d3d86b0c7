"""WAL streaming to the proxy that has a repository, and how much data would be lost with all db hosts."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from kbpg.capabilities.backup.services.archiver import PRIMARY_SINCE
from kbpg.engine.context import Context
from kbpg.engine.facts import SqlFact
from kbpg.engine.transport.sql import Login
from kbpg.inventory.hosts import Host
from kbpg.inventory.types import STREAM_ROLE
from kbpg.services.layout import repository_path

DIRECTORY = "stream"
"""Inside the repository, so that the repository server can serve it to a db host during a restore."""
LAG_THRESHOLD = 5.0
"""Seconds of lag above which `diagnose` reports the stream. Nothing enforces it: commits never wait."""


def receiver_host(context: Context) -> Host | None:
    backup = context.inventory.backup
    return context.inventory.repository_host if backup and backup.stream_wal else None


def received_wal_path(context: Context) -> str:
    return f"{repository_path(context)}/{DIRECTORY}"


@dataclass(frozen=True)
class DataLossWindow:
    """How many seconds of changes would be lost with all db hosts, with only the archive and with the WAL stream.

    None if unknown, or if no receiver is connected.
    """

    archived: float | None
    streamed: float | None

    def recoverable_until(self, now: datetime) -> datetime | None:
        """Return the latest point in time that could be recovered; None if unknown."""
        known = [each for each in (self.archived, self.streamed) if each is not None]
        return now - timedelta(seconds=min(known)) if known else None


@dataclass(frozen=True)
class SafeFact(SqlFact[DataLossWindow]):
    """The current `DataLossWindow`, according to the primary.

    What a node counted as archived while it was a standby may only be spooled, so it is ignored. Timeline history
    files are archived ahead of older segments, so they show no progress.

    A segment's file in archive_status is created when the segment is complete, and only renamed when it is archived.
    If none is waiting, nothing older than `archive_timeout` is missing, because by then PostgreSQL switches any
    segment that was written to (`CheckArchiveTimeout`, checkpointer.c). The receiver reports once a second.
    """

    login: Login
    live = True

    @property
    def query(self) -> str:
        """Note that `reply_time` comes from the receiver's clock."""
        return f"""
with files as (select name, modification from pg_catalog.pg_ls_archive_statusdir())
select case when not pg_is_in_recovery() and last_archived_wal is not null then least(
         case when last_archived_wal not like '%.history' and last_archived_time >= {PRIMARY_SINCE}
              then extract(epoch from clock_timestamp() - coalesce(
                (select modification from files where name = last_archived_wal || '.done'), last_archived_time)) end,
         case when not exists (select from files where name like '%.ready')
              then extract(epoch from current_setting('archive_timeout')::interval) end)::float8 end,
       (select greatest(extract(epoch from coalesce(write_lag, '0') + clock_timestamp() - reply_time), 0)::float8
          from pg_catalog.pg_stat_replication where usename = '{STREAM_ROLE}' and state = 'streaming'
         order by reply_time desc limit 1)
  from pg_catalog.pg_stat_archiver"""  # noqa: S608 (a constant)

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> DataLossWindow:
        return DataLossWindow(*rows[0])
