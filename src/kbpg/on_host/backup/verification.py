"""Verify that a repository has what its backups need, and the WAL that PostgreSQL counts as archived."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from kbpg.common.wal import history_name, is_segment, segment_name, timeline_of
from kbpg.on_host.backup import cluster, host
from kbpg.on_host.backup.catalog import Catalog, SeenBackup
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.file_checks import SAMPLE, CheckResult, FileChecker, Files
from kbpg.on_host.backup.messages import NO_BACKUP_YET
from kbpg.on_host.backup.repository import Repo, is_damage
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.backup.spool import Spool, local_history
from kbpg.on_host.backup.verdict import BACKUPS, LAST_SEGMENT, Verdict
from kbpg.on_host.codec import FormatError, from_json, to_json
from kbpg.on_host.protocol import AgentError, describe_error

REREAD_AFTER = 86400.0
"""Seconds after which files are read again although their listing is unchanged."""
FILE_BUDGET = 128
SEGMENT_BUDGET = 16
"""The files to open and the segments to download. The backups share these, and each gets at least one."""
RECENT_WAL = "WAL since the newest backup"


# --- Stored results ---


@dataclass(frozen=True)
class Record:
    """A state file. `checks` save the next verification from reading the same files."""

    verdict: Verdict
    checks: dict[str, CheckResult] = field(default_factory=dict)


def read_record(repo: Repo, subject: str) -> Record | None:
    with suppress(FormatError, OSError, TypeError):
        state = host.read_state(f"verified-{subject}-{repo.number}")
        if (state.get("stanza"), state.get("configuration")) == (repo.stanza, host.settings().configuration):
            return from_json(Record, state)
    return None


def store(repo: Repo, record: Record) -> Verdict:
    state = {
        "stanza": repo.stanza,
        "configuration": host.settings().configuration,
        "verdict": to_json(record.verdict),
        "checks": to_json(record.checks),
    }
    with suppress(OSError):  # a full disk must prevent neither a listing nor an expiry
        host.write_state(f"verified-{record.verdict.subject}-{repo.number}", state)
    return record.verdict


def remove_records() -> None:
    for path in host.STATE.glob("verified-*.json"):
        path.unlink(missing_ok=True)


def verify_and_store(repo: Repo, *, reread: bool = False) -> Verdict:
    """Update all that `kbpg status` reports of a repository, and return the verdict on its backups."""
    status = cluster.local_status()
    verdict = store(repo, verify_backups(repo, status, reread=reread))
    if status and status.primary and not verdict.obstacle:
        store(repo, verify_last_segment(repo, status))
    return verdict


def verified_backups(repo: Repo) -> list[SeenBackup]:
    """Return the backups, of which those with damaged files are marked."""
    verdict = verify_backups(repo, cluster.local_status()).verdict
    return verdict.mark(repo.backups())


# --- Backups ---


def verify_backups(repo: Repo, status: LocalStatus | None, *, reread: bool = False) -> Record:
    """With `reread`, even unchanged files are read: a listing does not show their permissions."""
    verdict = Verdict(BACKUPS, repo.number, time.time())
    earlier = read_record(repo, BACKUPS) or Record(verdict)
    checker = FileChecker(repo, earlier.checks, 0 if reread else REREAD_AFTER)
    try:
        backups = repo.backups()
        if not backups and earlier.checks:
            return Record(replace(verdict, problem="its backups have disappeared"), earlier.checks)
        if not backups:
            return Record(replace(verdict, obstacle=NO_BACKUP_YET))
        # In this order: each listed backup has its WAL, and a segment leaves this host after its upload
        local = {path.name for path in WalSources(repo.stanza).local_files()}
        archive = repo.list_wal_archive()
        catalog = Catalog(backups, set(filter(is_segment, archive)))
        incomplete = _find_incomplete(checker, catalog, archive)
        recent = _segments_since_newest_backup(catalog, status, local) if status and status.primary else []
        wal_problem = checker.check_wal(RECENT_WAL, recent, archive, SAMPLE if reread else 1)
        if (incomplete or wal_problem) and _labels(repo.backups()) != _labels(backups):
            return verify_backups(repo, status, reread=reread)  # an expiry may have removed those files
    except (AgentError, OSError) as error:
        verdict = replace(verdict, incomplete=earlier.verdict.incomplete)
        if is_damage(error):
            return Record(replace(verdict, problem=str(error)), earlier.checks)
        return Record(replace(verdict, obstacle=describe_error(error)), earlier.checks)
    segments = [each.file for each in checker.results.values() if each.file and is_segment(each.file)]
    verdict = replace(verdict, incomplete=incomplete, damaged_segments=segments)
    problem = _describe_problem(verdict.mark(backups), wal_problem)
    return Record(replace(verdict, problem=problem), checker.results)


def _labels(backups: Sequence[SeenBackup]) -> list[str]:
    return [each.label for each in backups]


def _find_incomplete(checker: FileChecker, catalog: Catalog, archive: Files) -> dict[str, str]:
    size = catalog.segment_size
    file_sample = min(max(FILE_BUDGET // len(catalog.backups), 1), SAMPLE)
    segment_sample = max(SEGMENT_BUDGET // len(catalog.backups), 1)
    found = {}
    for backup in catalog.backups:
        numbers = range(backup.start_lsn // size, (backup.stop_lsn - 1) // size + 1)
        names = [segment_name(backup.timeline, number, size) for number in numbers]
        file_problem = checker.check_backup(backup, file_sample)
        wal_problem = checker.check_wal(f"WAL of {backup.label}", names, archive, segment_sample)
        if problem := file_problem or wal_problem:
            found[backup.label] = problem
    return found


def _segments_since_newest_backup(catalog: Catalog, status: LocalStatus, local: Collection[str]) -> list[str]:
    """Return those that must be archived by now. One that this host still has will be uploaded."""
    history = local_history(status.timeline)
    backups = catalog.backups_on(history)
    if not backups:
        return []
    size = catalog.segment_size
    numbers = range((backups[-1].stop_lsn - 1) // size + 1, status.lsn // size)
    names = (history.segment(number, size) for number in numbers)
    return [name for name in names if name in catalog.segments or name not in local]


def _describe_problem(backups: Sequence[SeenBackup], wal_problem: str | None) -> str | None:
    """Damage counts until a newer backup no longer depends on it."""
    newest = backups[-1]
    needed = [each for each in backups if each.label in (*newest.references, newest.label)]
    if reason := newest.incomplete or next((each.damaged for each in needed if each.damaged), None):
        usable = _labels([each for each in backups if each.usable and each is not newest])
        remaining = f"the newest usable backup is {usable[-1]}" if usable else "no backup there is usable"
        return f"backup {newest.label} cannot be restored: {reason}; {remaining}"
    if wal_problem:
        return f"recovery from backup {newest.label} cannot reach the latest commit: {wal_problem}"
    return None


# --- The end of the archive ---


def verify_last_segment(repo: Repo, status: LocalStatus) -> Record:
    """Look for the last file that the primary has archived. This writes no WAL."""
    verdict = Verdict(LAST_SEGMENT, repo.number, time.time())
    try:
        name = _last_archived(repo, status.timeline)
        if name is None:
            return Record(replace(verdict, obstacle="this primary has not archived anything yet"))
        file = repo.find_archived_files([name]).get(name)
        if file and file.size:
            return Record(verdict)
        if not repo.backups():  # the repository may be newer than that file
            return Record(replace(verdict, obstacle=NO_BACKUP_YET))
    except (AgentError, OSError) as error:
        return Record(replace(verdict, obstacle=describe_error(error)))
    state = "empty" if file else "missing"
    return Record(replace(verdict, problem=f"PostgreSQL counts {name} as archived, but it is {state}"))


def _last_archived(repo: Repo, timeline: int) -> str | None:
    """A crash resets pg_stat_archiver, and a checkpoint removes .done files, so both are read.

    archive.sh also succeeds for what it only spools, as it does with all files of older timelines.
    """
    with cluster.connect() as connection:
        (last,) = connection.execute("select last_archived_wal from pg_stat_archiver").fetchall()[0]
    names = {last or "", *(path.stem for path in host.DATA.glob("pg_wal/archive_status/*.done"))}
    names -= {path.name for path in Spool(repo.stanza).files()}
    segments = [name for name in names if is_segment(name) and timeline_of(name) == timeline]
    return max(segments or names & {history_name(timeline)}, default=None)
