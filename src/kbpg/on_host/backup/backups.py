"""Take, check and expire backups, on the primary."""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta

from kbpg.on_host.backup import cluster, host, replica_backup
from kbpg.on_host.backup.backup_watch import WAIT_OPTION, BackupWatch
from kbpg.on_host.backup.catalog import SOURCE_REPLICA, SeenBackup
from kbpg.on_host.backup.recovery import Progress
from kbpg.on_host.backup.repository import Repo, page_error_options, run_pgbackrest, run_with_progress
from kbpg.on_host.backup.schedule import full_backups_to_keep, needs_full_backup
from kbpg.on_host.backup.spool import local_history, ready_files
from kbpg.on_host.backup.verification import verified_backups
from kbpg.on_host.protocol import AgentError

BALLAST, BALLAST_SIZE = "reserved-space", 2 << 20
"""A file whose space is freed to expire a full repository: pgBackRest rewrites its index before it frees anything."""
PREDECESSOR = "upgraded-from-"
"""Followed by a system identifier, the name of a file in the archive that `kbpg upgrade finish` writes."""
_RELATION_FILE = re.compile(r"(?:global|base/(\d+)|pg_tblspc/(\d+)/[^/]+/(\d+))/(\d+)(?:_\w+)?(?:\.\d+)?$")


@contextmanager
def _hold_backup_lock() -> Iterator[None]:
    """Wait for a running backup or expiry, where pgBackRest would fail."""
    with (host.TEMPORARY / "backup.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _ensure_stanza(repo: Repo) -> None:
    """Creating a stanza blocks WAL archiving, so one that has backups is left alone."""
    if not repo.backups():
        with _hold_backup_lock():
            repo.create_stanza()


def take_backup(repo: Repo, kind: str, progress: Progress = lambda phase, percent: None) -> SeenBackup:
    """Take a `full` or `incr` backup, apply the retention policy, and return the backup."""
    _ensure_stanza(repo)
    with _hold_backup_lock():
        if kind != "full" and needs_full_backup(verified_backups(repo)):
            kind = "full"
        if not _back_up_from_replica(repo, kind, progress):
            _run_backup(repo, kind, progress)
        backups = repo.backups()
        apply_retention(repo, backups)
    return backups[-1]


def _back_up_from_replica(repo: Repo, kind: str, progress: Progress) -> bool:
    """Return whether it succeeded. If not, the next backup resumes from the files that this one has stored."""
    servers = host.settings().replica_backups
    replica = replica_backup.choose_replica(repo, servers) if servers else None
    if servers is None or replica is None:
        return False
    options = [*replica_backup.backup_options(replica, servers), f"--annotation={SOURCE_REPLICA}={replica}"]
    try:
        _run_backup(repo, kind, progress, replica, options)
    except AgentError as error:
        host.log(f"the backup from {replica} failed: {error}")
        _require_primary()
        return False
    return True


def _run_backup(
    repo: Repo, kind: str, progress: Progress, replica: str | None = None, options: Sequence[str] = ()
) -> None:
    watch = BackupWatch(repo, replica)

    def report(percent: float) -> None:
        watch.check()
        progress(watch.phase, percent)

    options = [f"--type={kind}", "--no-expire-auto", WAIT_OPTION, *options]
    with repo.long_command("backup", *options, level="detail") as argv:
        run_with_progress(argv, report, cluster.libpq_environment(), watch.read_line)


def _require_primary() -> cluster.LocalStatus:
    status = cluster.local_status()
    if status is None or not status.primary:
        raise AgentError("this node is no longer the primary")
    return status


def check_archiving(repo: Repo) -> None:
    _ensure_stanza(repo)
    run_pgbackrest(repo.argv("check"), env=cluster.libpq_environment())


def expire(repo: Repo, keep_full: int = 0) -> list[str]:
    """Apply the retention policy, or keep only the newest `keep_full` full backups. Return the expired labels."""
    with _hold_backup_lock():
        return apply_retention(repo, repo.backups(), keep_full)


def apply_retention(repo: Repo, before: Sequence[SeenBackup], keep_full: int = 0) -> list[str]:
    """Like `expire`, for a caller that holds the backup lock and has listed the backups."""
    status = _require_primary()
    oldest = datetime.now(UTC) - timedelta(seconds=host.settings().keep)
    history = local_history(status.timeline)
    count = full_backups_to_keep(before, history, oldest, keep_full)
    if count < sum(each.kind == "full" for each in before):  # the last intact backup may be among the rest
        count = full_backups_to_keep(verified_backups(repo), history, oldest, keep_full)
    kept = [each.started for each in before if each.kind == "full"][-count:]
    expired = [each.label for each in before if each.started < kept[0]]
    if expired:
        prefix = f"--repo{repo.number}-retention-full"
        options = [f"{prefix}-type=count", f"{prefix}={count}", *page_error_options()]
        # In a full repository, the next WAL upload would take the space that the ballast frees
        with repo.upload_lock() if ready_files(host.DATA, 5) else nullcontext():
            if ballast := repo.find_archived_files([BALLAST]).get(BALLAST):
                repo.free_space_of(ballast)
            with repo.long_command("expire", *options) as argv:
                run_pgbackrest(argv, timeout=86400)
    until = datetime.now(UTC) if keep_full else oldest
    if any(each.usable and each.earliest_recovery_target <= until for each in before):
        try:
            expired += _expire_predecessors(repo, host.settings().postgresql, until)
        except AgentError as error:  # this must not prevent the next backup
            if keep_full:
                raise
            host.log(f"could not expire the backups from before an upgrade: {error}")
    with suppress(AgentError):  # it may still be full
        ballast = repo.find_archived_files([BALLAST]).get(BALLAST)
        if not ballast or not ballast.size:
            repo.push_marker(BALLAST, os.urandom(BALLAST_SIZE))
    return expired


def _expire_predecessors(repo: Repo, major: int, until: datetime) -> list[str]:
    """Delete the backups from before the upgrades that were finished by `until`, and return their labels."""
    expired = []
    for name, marker in repo.list_files(f"archive/{repo.stanza}/{major}-1").items():
        if name.startswith(PREDECESSOR) and marker.time <= until.timestamp():
            former = Repo(repo.number, f"{host.settings().cluster}-{name.removeprefix(PREDECESSOR)}")
            for stanza in (each for each in former.info() if each["db"] and former != repo):
                backups = [SeenBackup.parse(each) for each in stanza["backup"]]
                # A later backup is from a cluster that was restored from these, and may be in use
                if all(each.started.timestamp() <= marker.time for each in backups):
                    expired += _expire_predecessors(former, int(stanza["db"][0]["version"]), until)
                    former.delete_stanza()
                    expired += [each.label for each in backups]
    return expired


def corrupt_relations(repo: Repo, backup: SeenBackup) -> list[str]:
    files: Sequence[str] = (repo.backup_details(backup.label).get("error-list") or ()) if backup.error else ()
    place = f" on {backup.replica}" if backup.replica else ""
    return [_relation_name(file) + place for file in files[:20]]


def _relation_name(file: str) -> str:
    if not (found := _RELATION_FILE.search(file)):
        return f"file {file}"
    oid, tablespace = found[1] or found[3], found[2] or ("1663" if found[1] else "1664")
    with suppress(AgentError, IndexError):  # dropped or rewritten since
        with cluster.connect() as connection:
            query = "select datname from pg_database where oid = %s::oid"
            database = connection.execute(query, (oid,)).fetchall()[0][0] if oid else "postgres"
        with cluster.connect(database=database) as connection:
            query = "select pg_filenode_relation(%s::oid, %s::oid)::text"
            if name := connection.execute(query, (tablespace, found[4])).fetchall()[0][0]:
                return f"{name} in database {database} (file {file})"
    return f"file {file}"
