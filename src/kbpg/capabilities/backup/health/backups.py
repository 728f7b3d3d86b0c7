"""Health checks for backups: schedule, repositories, disk space and restore tests."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta

from kbpg.capabilities.backup.health.promises import NEEDS_REPAIR, REPAIR
from kbpg.capabilities.backup.health.queries import backup_state, repository_space_queries
from kbpg.capabilities.backup.services import wal_stream
from kbpg.capabilities.backup.services.wal_stream import SafeFact
from kbpg.common.units import MB
from kbpg.engine.model import CLUSTER
from kbpg.health.check import NO_SINGLE_PRIMARY, Check, Observation
from kbpg.health.checks.containers import observe_container_drift
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.on_host.backup.catalog import SeenBackup, format_time
from kbpg.on_host.backup.space import space_for_full_backup
from kbpg.services.layout import PGBACKREST, PGBACKREST_BACKUP, PGBACKREST_SERVER, WAL_STREAM

BACKUP_GRACE_PERIOD = timedelta(hours=6)
"""Time allowed for a scheduled backup to complete."""


def check_backups_configured(snapshot: Snapshot) -> Iterable[Observation]:
    if (
        snapshot.inventory.backup is None
        and "archive_command" not in snapshot.inventory.postgresql.parameters
    ):
        yield Observation(CLUSTER, "the inventory has no `backup:` section, and WAL is not archived")


def check_backup_containers(snapshot: Snapshot) -> Iterable[Observation]:
    yield from observe_container_drift(snapshot, "07", PGBACKREST)
    yield from observe_container_drift(snapshot, "07", PGBACKREST_BACKUP, PGBACKREST_SERVER)


def check_wal_stream(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the repository host if backup.stream_wal is on and its stream is down or lagging."""
    keeper = wal_stream.receiver_host(snapshot.context)
    leader = snapshot.primary
    if keeper is None:
        return
    if drift := list(observe_container_drift(snapshot, "07", WAL_STREAM)):
        yield from drift
        return
    safe = snapshot.on_primary(SafeFact(snapshot.context.superuser_login()))
    if safe and safe.streamed is None:
        yield Observation(keeper.name, f"{leader} is not streaming WAL to this host")
    elif safe and safe.streamed and safe.streamed > wal_stream.LAG_THRESHOLD:
        yield Observation(keeper.name, f"the WAL stream is {safe.streamed:.0f} s behind")


def check_repositories_available(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the repositories that the primary cannot read."""
    found = backup_state(snapshot, snapshot.primary)
    if found is None:
        return
    if found.error:
        yield Observation(
            snapshot.primary or CLUSTER, f"pgBackRest reports: {found.error}", remedy=_repair_for(found.error)
        )
    for problem in found.own_stanza.problems:
        yield Observation(snapshot.primary or CLUSTER, problem, remedy=_repair_for(problem), subject=problem)


def _repair_for(error: str) -> str:
    return REPAIR if NEEDS_REPAIR.search(error) else ""


def check_first_backup_exists(snapshot: Snapshot) -> Iterable[Observation]:
    for name, ended in _newest_backup_times(snapshot):
        if ended is None:
            yield Observation(CLUSTER, f"{name} has no backup of this cluster", subject=name)


def _newest_backup_times(snapshot: Snapshot) -> Iterator[tuple[str, datetime | None]]:
    """Yield each repository whose backups are known, and when the newest one ended."""
    backup = snapshot.inventory.backup
    found = backup_state(snapshot, snapshot.primary)
    if backup is None or found is None or found.error:
        return
    own = found.own_stanza
    for number, repository in enumerate(backup.repositories, 1):
        if number not in own.unread:
            made = [each.ended for each in own.backups if each.repository == number and not each.error]
            yield f"repository {number} ({repository.type})", max(made, default=None)


def check_backup_age(snapshot: Snapshot) -> Iterable[Observation]:
    backup = snapshot.inventory.backup
    for name, ended in _newest_backup_times(snapshot):
        age = datetime.now(UTC) - ended if ended else timedelta()
        if backup and ended and age > _longest_backup_interval(backup.at) + BACKUP_GRACE_PERIOD:
            hours = f"{age.total_seconds() / 3600:.0f} hours ago"
            yield Observation(
                CLUSTER,
                f"the newest backup in {name} finished at {format_time(ended)}, {hours}",
                subject=name,
            )


def _longest_backup_interval(at: tuple[str, ...]) -> timedelta:
    minutes = sorted(int(each[:2]) * 60 + int(each[3:]) for each in at)
    following = [*minutes[1:], minutes[0] + 24 * 60]
    return timedelta(minutes=max(b - a for a, b in zip(minutes, following, strict=True)))


def check_unrestorable_backups(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the backups that failed a restore test, until their repository has a later full backup.

    Damaged files are only a notice here. They break the promise of restores until there is a newer backup.
    """
    found = backup_state(snapshot, snapshot.primary)
    backups = found.own_stanza.backups if found else ()
    is_promise_broken = found and any(each.problem for each in found.verdicts)
    for each in backups:
        if each.damaged and not any(_supersedes_damaged_backup(later, each) for later in backups):
            yield Observation(
                CLUSTER, f"{each.label} could not be restored: {each.damaged}", subject=each.label
            )
        elif each.incomplete and each is not backups[-1] and not is_promise_broken:
            yield Observation(
                CLUSTER,
                f"{each.label} cannot be restored: {each.incomplete}; a later backup exists",
                remedy="{kbpg} backup list",
                why="the recovery window may be shorter than backup.keep until this backup expires",
                severity=Severity.NOTICE,
                subject=each.label,
            )


def _supersedes_damaged_backup(later: SeenBackup, damaged: SeenBackup) -> bool:
    return (
        later.repository == damaged.repository
        and later.usable
        and later.kind == "full"
        and later.started >= damaged.ended
    )


def check_page_checksum_errors(snapshot: Snapshot) -> Iterable[Observation]:
    found = backup_state(snapshot, snapshot.primary)
    for relation in dict.fromkeys(found.corrupt if found else ()):
        yield Observation(CLUSTER, relation, subject=relation)


def check_last_backup_failed(snapshot: Snapshot) -> Iterable[Observation]:
    found = backup_state(snapshot, snapshot.primary)
    if found and found.backup_error:
        yield Observation(snapshot.primary or CLUSTER, found.backup_error)


def check_incomplete_restore_tests(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts whose last restore test failed for a local reason, until a later test passes on any host."""
    primary = backup_state(snapshot, snapshot.primary)
    backups = primary.own_stanza.backups if primary else ()
    for host in snapshot.connected_db_hosts:
        found = backup_state(snapshot, host)
        test = found.failed_test if found else None
        if test and not any(each.proven and each.proven > test.at for each in backups):
            yield Observation(host, test.error)


def check_repository_space(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the `host` and `directory` repositories that may be too full for the next full backup."""
    found = backup_state(snapshot, snapshot.primary)
    backups = found.own_stanza.backups if found else ()
    for host in (*snapshot.primaries[:1], *snapshot.connected_proxies):
        for number, fact in repository_space_queries(snapshot.context, host).items():
            free = snapshot.facts.get_or_none(fact, host)
            needed = space_for_full_backup([each for each in backups if each.repository == number])
            if free is not None and free < needed:
                yield Observation(
                    host,
                    f"repository {number} has {free // MB} MB free at {fact.path}; "
                    f"the next full backup and WAL need an estimated {needed // MB} MB",
                    subject=f"repository {number}",
                )


BACKUP_CHECKS = (
    Check(
        "backup-none",
        "there are no backups",
        Severity.NOTICE,
        "replicas are not backups: data deleted on the primary is deleted on them too",
        "add a backup repository to the inventory (docs/backup.md), then {kbpg} apply-all",
        check_backups_configured,
    ),
    Check(
        "backup-container",
        "a backup container is not running as configured",
        Severity.WARNING,
        "without it, a db host takes no backups and uploads no missing WAL, and a repository host accepts no WAL",
        "{kbpg} step 07 --host {host}",
        check_backup_containers,
    ),
    Check(
        "backup-repository",
        "a backup repository is unavailable",
        Severity.CRITICAL,
        "WAL accumulates on the db hosts until it is archived, and this repository cannot be used for restores",
        "fix access to the repository, then {kbpg} backup check",
        check_repositories_available,
        explained_by=(*NO_SINGLE_PRIMARY, "backup-container"),
    ),
    Check(
        "backup-repository-space",
        "a backup repository is running out of disk space",
        Severity.WARNING,
        "old backups expire only after a new one completes, and a full repository accepts neither backups nor WAL; "
        "add disk space, lower backup.keep, or expire more backups with --keep-full N",
        "{kbpg} backup expire",
        check_repository_space,
    ),
    Check(
        "backup-stream",
        "WAL is not streaming to the repository host",
        Severity.WARNING,
        "losing all db hosts now would lose the unarchived commits, up to backup.archive_timeout of them",
        "{kbpg} logs --host {host} kbpg-wal-stream",
        check_wal_stream,
        explained_by=(*NO_SINGLE_PRIMARY, "host-unreachable"),
    ),
    Check(
        "backup-first",
        "there is no backup yet",
        Severity.NOTICE,
        "nothing can be restored from this repository until its first backup, which starts once it is available",
        "{kbpg} backup",
        check_first_backup_exists,
        explained_by=(*NO_SINGLE_PRIMARY, "backup-repository", "backup-page-errors"),
    ),
    Check(
        "backup-failed",
        "the last scheduled backup failed",
        Severity.WARNING,
        "until a backup succeeds, restores depend on an older one and on all WAL archived since",
        "{kbpg} backup",
        check_last_backup_failed,
        explained_by=(*NO_SINGLE_PRIMARY, "backup-repository", "archive-conflict", "backup-page-errors"),
    ),
    Check(
        "backup-late",
        "the newest backup is too old",
        Severity.WARNING,
        "a restore takes longer, because it must replay all WAL written since that backup",
        "{kbpg} backup",
        check_backup_age,
        explained_by=(*NO_SINGLE_PRIMARY, "backup-repository", "backup-page-errors"),
    ),
    Check(
        "backup-page-errors",
        "a backup found page checksum errors",
        Severity.CRITICAL,
        "data is corrupt on the host that took the backup, and restores skip that backup without --allow-damaged; "
        "a replica or an earlier backup may have the intact pages",
        "read the relation on that host; if PostgreSQL rejects a page, diagnose reports checksum-failure with its "
        "fix. Afterwards, or if it can be read: {kbpg} backup --full",
        check_page_checksum_errors,
    ),
    Check(
        "backup-damaged",
        "a backup cannot be restored",
        Severity.CRITICAL,
        "it failed a restore test, and incremental backups that depend on it are unusable too",
        "check the repository's storage, then {kbpg} backup --full",
        check_unrestorable_backups,
    ),
    Check(
        "backup-test-failed",
        "a restore test could not be completed",
        Severity.WARNING,
        "the backup remains usable but unverified: the cause lies elsewhere, such as low disk space on this host",
        "{kbpg} logs --host {host} pgbackrest",
        check_incomplete_restore_tests,
    ),
)
