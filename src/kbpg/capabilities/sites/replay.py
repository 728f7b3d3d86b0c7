"""Before a promotion, let the standby replay all WAL that it can still get, and find out what it lacks."""

import time
from dataclasses import dataclass
from datetime import UTC, datetime

from kbpg.capabilities.backup.services.agent import call_agent
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.common.errors import HostError, Refused
from kbpg.common.meter import Meter
from kbpg.common.wal import format_lsn
from kbpg.on_host.backup.messages import CompareWithArchive
from kbpg.services.layout import PATRONI
from kbpg.services.sql_facts import RowsFact

QUIET_SECONDS = 3.0
"""Replay has caught up once its position stands still for this long."""
FETCH_TIMEOUT = 60.0
"""Seconds without progress until archived WAL counts as unavailable. The standby first gives up its stream."""
REPLAY_TIMEOUT = 86400.0
RETRY_REPOSITORIES = ("docker", "exec", PATRONI, "sh", "-c", "rm -f /tmp/restore-failed.*")
"""templates/backup/restore.sh skips a repository for a minute after an error."""
_REPLAY_QUERY = """
select (pg_last_wal_replay_lsn() - '0/0')::bigint, pg_last_xact_replay_timestamp(),
       greatest(pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn(), 0)::bigint
"""


@dataclass(frozen=True)
class Replayed:
    """`last_commit` is unknown if PostgreSQL has replayed none since it started.

    `missing_segment` is the last one of the archive, if it was not replayed. `archive_errors` are the reasons why
    the end of the archive is unknown. `agent_failed` means that the backup agent is stopped or outdated, so that
    nothing is known about the repositories.
    """

    lsn: int = 0
    last_commit: datetime | None = None
    backlog: int = 0
    """Bytes that were received and not replayed yet. WAL that is still in the archive is not counted."""
    missing_segment: str | None = None
    archive_errors: tuple[str, ...] = ()
    agent_failed: bool = False
    gap: str | None = None
    """The segment that replay needs next, if no repository has it. The source's other nodes may yet upload it."""

    def describe(self) -> str:
        when = (
            f"{self.last_commit.astimezone(UTC):%Y-%m-%d %H:%M:%S.%f} UTC" if self.last_commit else "unknown"
        )
        return f"last replayed commit: {when}; WAL up to {format_lsn(self.lsn)}"

    @property
    def may_fetch_more(self) -> bool:
        return self.missing_segment is not None or self.agent_failed

    @property
    def archive_problem(self) -> str | None:
        if self.gap:
            return f"the archive has a gap at {self.gap}, so its WAL up to {self.missing_segment} cannot be replayed"
        if self.missing_segment:
            return f"the archive has WAL up to {self.missing_segment}, which this site could not replay"
        if self.archive_errors:
            return "cannot determine whether the archive has commits that this site lacks"
        return None

    @property
    def archive_remedy(self) -> str:
        if self.gap:
            return "start the other site's db hosts so that they archive that segment"
        return "repair the access to the repositories and try again"


def read_replayed(own: SiteCluster, host: str) -> Replayed:
    fact = RowsFact(own.runtime.context.superuser_login(), "last replayed commit", _REPLAY_QUERY, live=True)
    rows = own.runtime.read(fact, host)
    return Replayed(*rows[0]) if rows and rows[0][0] else Replayed()


def await_end_of_replay(own: SiteCluster) -> Replayed:
    """Wait until the standby leader has replayed what it has received, and what the archive has."""
    leader, _ = own.await_leader("have a standby leader", lambda report: report.lsn)
    has_archive = own.runtime.context.inventory.backup is not None
    if has_archive:
        own.runtime.report("reading the remaining WAL from the archive")
    last = Replayed()
    changed = time.monotonic()
    meter = Meter(f"{leader} is replaying its remaining WAL", own.runtime.report)
    for _ in own.runtime.poll(REPLAY_TIMEOUT, each=[leader]):
        found = read_replayed(own, leader)
        if found.lsn and found.lsn != last.lsn:
            last = found
            changed = time.monotonic()
            if found.backlog:
                meter.update(found.backlog)
        elif time.monotonic() - changed > QUIET_SECONDS:
            if has_archive and last.lsn:
                last = _compare_with_archive(own, leader, last)
            if not last.may_fetch_more or time.monotonic() - changed > FETCH_TIMEOUT:
                break
            own.runtime.hosts[leader].run(RETRY_REPOSITORIES, check=False)
    if not last.lsn:
        raise Refused(f"could not read the replay position of {leader}", hint=own.command("diagnose"))
    return last


def _compare_with_archive(own: SiteCluster, leader: str, replayed: Replayed) -> Replayed:
    try:
        found = call_agent(own.runtime.hosts[leader], CompareWithArchive(replayed.lsn))
    except HostError as error:
        return Replayed(
            replayed.lsn, replayed.last_commit, archive_errors=(error.message,), agent_failed=True
        )
    return Replayed(
        replayed.lsn,
        replayed.last_commit,
        missing_segment=found.missing,
        archive_errors=tuple(found.errors),
        gap=found.gap,
    )
