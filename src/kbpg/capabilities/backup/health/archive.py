"""Health checks for the WAL archive: archiving failures, conflicts and gaps."""

from collections.abc import Iterable

from kbpg.capabilities.backup.health.queries import backup_state
from kbpg.capabilities.backup.services.archiver import ArchiverFact
from kbpg.engine.model import CLUSTER
from kbpg.health.check import NODE_FAULT, Check, Observation
from kbpg.health.checks.containers import last_log_lines
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.layout import PATRONI


def check_archive_conflicts(snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_db_hosts:
        state = backup_state(snapshot, host)
        if state and state.archive.conflicts:
            first, *others = map(str, state.archive.conflicts)
            yield Observation(host, first, tuple(others))


def check_archiving_stuck(snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_db_hosts:
        archiver = snapshot.facts.get_or_none(ArchiverFact(snapshot.context.superuser_login()), host)
        state = backup_state(snapshot, host)
        if archiver is None:
            continue
        is_primary = host == snapshot.primary and not snapshot.health.state.source_nodes
        if reason := archiver.stuck_reason(state) if is_primary else archiver.standby_stuck_reason(state):
            waiting = archiver.waiting + (state.archive.spooled if state else 0)
            yield Observation(
                host,
                f"{reason} (files waiting: {waiting}, last archived: {archiver.last_archived or 'none'})",
                (*(state.archive.errors if state else ()), *last_log_lines(snapshot, host, PATRONI)),
                why="" if is_primary else "WAL accumulates on this replica's disk, and its shutdown is slow",
            )


def check_archive_gaps(snapshot: Snapshot) -> Iterable[Observation]:
    state = backup_state(snapshot, snapshot.primary)
    for gap in state.gaps if state else ():
        subject = f"repository {gap.repository}: {gap.first}"
        if gap.covered:
            yield Observation(
                CLUSTER,
                f"{gap}; a later backup exists",
                remedy="{kbpg} backup list",
                why="this repository cannot restore to a point between the gap and the next backup",
                severity=Severity.NOTICE,
                subject=subject,
            )
        else:
            yield Observation(CLUSTER, f"{gap}, and has no later backup", subject=subject)


def check_discarded_wal(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts that discarded unarchived WAL in the last 24 hours."""
    for host in snapshot.connected_db_hosts:
        state = backup_state(snapshot, host)
        if state is None or not state.archive.discarded:
            continue
        seen = f"WAL segments discarded in the last 24 hours: {state.archive.discarded}"
        if state.archive.is_discarding_wal:
            severity = Severity.CRITICAL if host == snapshot.primary else Severity.WARNING
            yield Observation(host, seen, state.archive.errors, severity=severity)
        else:
            yield Observation(host, seen, remedy="{kbpg} backup list", severity=Severity.NOTICE)


ARCHIVE_CHECKS = (
    Check(
        "archive-conflict",
        "a WAL segment differs from its archived copy",
        Severity.CRITICAL,
        "archiving stops at this segment, and a restore could replay the wrong WAL; first make sure that no other "
        "cluster writes to the repository",
        "{kbpg} backup repair --yes",
        check_archive_conflicts,
    ),
    Check(
        "archive-failing",
        "WAL archiving is stuck",
        Severity.WARNING,
        "unarchived WAL accumulates on the data disk, and the recovery window ends at the last archived segment",
        "{kbpg} logs --host {host} patroni",
        check_archiving_stuck,
        explained_by=(*NODE_FAULT, "disk-full", "archive-conflict", "file-owner"),
    ),
    Check(
        "archive-discarded",
        "WAL was discarded without being archived",
        Severity.CRITICAL,
        "archiving failed and free disk space fell below backup.disk_reserve, so WAL was discarded to keep "
        "PostgreSQL running, which can leave a gap in the archive; this becomes a notice once archiving works again",
        "fix the repository, then {kbpg} backup",
        check_discarded_wal,
    ),
    Check(
        "backup-gap",
        "the WAL archive has a gap",
        Severity.CRITICAL,
        "recovery cannot pass a missing segment, so this repository cannot restore later commits; a backup starts "
        "automatically, and this becomes a notice when it completes",
        "{kbpg} backup",
        check_archive_gaps,
    ),
)
