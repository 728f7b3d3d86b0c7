"""Poll the repositories, publish their state, and start the backups and restore tests that are due."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from threading import Thread
from typing import Any

from kbpg.common.wal import History
from kbpg.on_host.backup import backups, cluster, datadirs, host, info_files
from kbpg.on_host.backup.catalog import SeenBackup
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.jobs import Job
from kbpg.on_host.backup.messages import FAILED, INTERRUPTED, JobState, RestoreCopy, RestoreTest
from kbpg.on_host.backup.repository import NO_BACKUP, OK, Repo, combined_info, repos, unreachable_repositories
from kbpg.on_host.backup.schedule import backup_due, restore_test_due
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.backup.spool import Spool, contains_named_segment, local_history, ready_files
from kbpg.on_host.codec import from_json
from kbpg.on_host.protocol import AgentError, describe_error

POLL_INTERVAL = 60.0
RECHECK_INTERVAL = 10.0
"""Seconds between polls while something is wrong."""
GAP_GRACE = 25.0
"""Seconds that the other nodes have to upload a missing segment before it counts as a gap."""
RETRY_INTERVAL = 600.0
"""Longest wait after a failure; the first waits are shorter."""
NEVER = float("-inf")


def request_poll() -> None:
    """Make the scheduler poll now: another process has changed a repository."""
    with suppress(OSError):
        (host.STATE / "poll").touch()


def backups_by_repository(info: Sequence[dict[str, Any]]) -> dict[Repo, list[SeenBackup]]:
    """Return the cluster's backups in each repository that responded and has its stanza."""
    stanza = host.own_stanza()
    own = [each for each in info if each["name"] == stanza]
    found = [SeenBackup.parse(backup) for each in own for backup in each["backup"]]
    ready = [
        repo["key"] for each in own for repo in each["repo"] if repo["status"]["code"] in (OK, NO_BACKUP)
    ]
    return {Repo(key, stanza): [each for each in found if each.repository == key] for key in sorted(ready)}


class RepoSchedule:
    """The primary's work on one repository: find gaps, back up and expire."""

    def __init__(self) -> None:
        self.gaps: list[dict[str, Any]] = []
        self.error = ""
        self.suspects: dict[str, float] = {}
        self._next_scan = self._next_attempt = self._next_expiry = NEVER
        self._delay = 30.0

    def scan_for_wal_gaps(self, repo: Repo, history: History) -> None:
        """Update `gaps`, and queue missing segments that are still in pg_wal."""
        started = time.monotonic()
        if started < self._next_scan:
            return
        sources = WalSources(repo.stanza)
        spool = Spool(repo.stanza)
        catalog = sources.catalog
        waiting = {each.name for each in (*ready_files(host.DATA), *spool.files())}
        catalog.histories = history.with_ancestors()
        sources.add_repositories([repo])
        # Listing a large archive is slow: spend at most a twentieth of the time on it
        self._next_scan = started + 20 * max(time.monotonic() - started - 1, 0)
        size = catalog.segment_size
        suspects = {}
        self.gaps = []
        for gap in catalog.gaps(history):
            names = [history.segment(number, size) for number in gap]
            for name in names:
                path = host.DATA / "pg_wal" / name
                if (
                    name not in waiting | sources.conflicts
                    and contains_named_segment(path, repo.stanza)
                    and host.free_bytes_above_reserve(path, host.settings().disk_reserve) > 0
                ):
                    spool.add(path)
            if set(names) <= waiting - sources.conflicts:
                continue
            suspects[names[0]] = self.suspects.get(names[0], started)
            covered = any(each.start_lsn >= gap.stop * size for each in catalog.backups_on(history))
            if covered or started - suspects[names[0]] > GAP_GRACE:
                self.gaps.append(
                    {"repository": repo.number, "first": names[0], "last": names[-1], "covered": covered}
                )
            if covered:
                del suspects[names[0]]
        self.suspects = suspects

    def expire_and_back_up_if_due(self, repo: Repo, taken: Sequence[SeenBackup], history: History) -> None:
        abandoned = bool(taken) and not history.contains(taken[-1].timeline, taken[-1].stop_lsn)
        urgent = abandoned or any(not gap["covered"] for gap in self.gaps)
        kind = backup_due(taken, host.settings(), datetime.now(UTC), urgent=urgent)
        if self.error and not kind and time.monotonic() < self._next_expiry:
            self.error = ""  # a manual backup has succeeded
            request_poll()
        if time.monotonic() < self._next_attempt:
            return
        try:
            if time.monotonic() >= self._next_expiry:
                if expired := backups.expire(repo):
                    host.log(f"expired from repository {repo.number}: {', '.join(expired)}")
                    request_poll()
                self._next_expiry = time.monotonic() + 3600
            if kind:
                host.log(f"starting a backup ({kind}) to repository {repo.number}")
                host.log(f"finished backup {backups.take_backup(repo, kind).label}")
                self._next_scan, self._next_attempt = NEVER, time.monotonic() + 15
                request_poll()
            self.error = ""
            self._delay = 30.0
        except Exception as error:  # noqa: BLE001 (any failure is reported, and delays the next attempt)
            self.error = f"repository {repo.number}: {describe_error(error)}"
            host.log(self.error)
            self._next_attempt = time.monotonic() + self._delay
            self._delay = min(self._delay * 3, RETRY_INTERVAL)


class BackupScheduler:
    """Writes state.json on every node; on the primary it also runs the backups, in a thread of their own."""

    def __init__(self) -> None:
        self._next_poll = NEVER
        self._seen: tuple[object, ...] = ()
        self._schedules: dict[Repo, RepoSchedule] = {}
        self._worker: Thread | None = None
        self._copied: dict[Repo, list[SeenBackup]] = {}
        self.backups: dict[Repo, list[SeenBackup]] = {}

    def tick(self, status: LocalStatus | None) -> None:
        """Poll if it is time, or if the role, the timeline or the settings have changed."""
        if status is None or (host.DATA / host.ARCHIVE_HOLD_FILE).exists():
            return
        settings = host.settings()
        seen = (status.primary, status.timeline, settings)
        requested = host.STATE / "poll"
        if seen != self._seen:
            self._seen = seen
            self._schedules = {}
            self._copied = {}
        elif time.monotonic() < self._next_poll and not requested.exists():
            return
        requested.unlink(missing_ok=True)
        self._next_poll = time.monotonic() + RECHECK_INTERVAL
        state = {
            "leads": status.primary,
            "configuration": settings.configuration,
            "stanza": host.own_stanza(),
        }
        # Before the poll, so that it sees the last backup
        idle = not (self._worker and self._worker.is_alive())
        try:
            info = self._poll(create=status.primary)
        except AgentError as error:
            host.write_state("state", {**state, "error": str(error), "info": []})
            self._schedules = {}
            return
        taken = self.backups = backups_by_repository(info)
        if status.primary:
            state |= self._run_primary_tasks(taken, local_history(status.timeline), idle=idle)
        if len(taken) == settings.repositories and not any(
            s.suspects or s.error for s in self._schedules.values()
        ):
            self._next_poll = time.monotonic() + POLL_INTERVAL
        host.write_state("state", {**state, "error": "", "info": info})
        for repo in (each for each in taken if taken[each] != self._copied.get(each)):
            info_files.save_copies(repo)
            self._copied[repo] = taken[repo]

    def _poll(self, *, create: bool) -> list[dict[str, Any]]:
        info = combined_info()
        down = unreachable_repositories(info)
        existing = backups_by_repository(info)
        missing = [repo for repo in repos() if create and repo not in existing and repo.number not in down]
        errors = []
        for repo in missing:
            try:
                repo.create_stanza()
            except AgentError as error:
                errors.append(f"repository {repo.number}: {error}")
                host.log(errors[-1])
        if errors and len(errors) == len(missing) and not existing:
            raise AgentError("; ".join(errors))
        return combined_info() if missing else info

    def _run_primary_tasks(
        self, taken: dict[Repo, list[SeenBackup]], history: History, *, idle: bool
    ) -> dict[str, Any]:
        schedules = self._schedules = {repo: self._schedules.get(repo) or RepoSchedule() for repo in taken}
        corrupt = set[str]()
        for repo in (each for each in taken if taken[each]):
            with suppress(AgentError):  # it has just become unreachable, which the next poll reports
                schedules[repo].scan_for_wal_gaps(repo, history)
                corrupt.update(backups.corrupt_relations(repo, taken[repo][-1]))

        def run_due_work() -> None:
            for repo, schedule in schedules.items():
                schedule.expire_and_back_up_if_due(repo, taken[repo], history)

        if idle:
            self._worker = Thread(target=run_due_work, daemon=True)
            self._worker.start()
        return {
            "gaps": [gap for each in schedules.values() for gap in each.gaps],
            "corrupt": sorted(corrupt),
            "backup_error": "; ".join(each.error for each in schedules.values() if each.error),
        }


def schedule_restore_test(status: LocalStatus | None) -> None:
    """Clean up after a killed test, and start one that is due if it is this node's turn."""
    job = Job(RestoreTest.command)
    state = host.read_state("state")
    last = job.state()
    if job.is_running():
        return
    _clean_up_after_test(job, last)
    # The list of backups must be newer than the last test, or it lacks that test's result
    if status is None or not status.timeline or not state.get("info") or state["at"] <= (last.at or ""):
        return
    due = _repositories_due_for_test(state["info"], local_history(status.timeline))
    # A test records its result in the repository, to which only the source site may write
    if status.primary or not due or cluster.is_standby_site():
        _expire_test_state(last)
        return
    if _is_backing_off(last):
        return
    repository = _next_repository(due, last)
    if _node_for_tests() == cluster.local_node_name() and not _is_used_by_restore():
        host.log(f"starting a restore test of repository {repository}")
        job.start(RestoreTest(repository))


def _clean_up_after_test(job: Job, last: JobState) -> None:
    if last.status == INTERRUPTED:
        job.cancel()
    if (leftover := datadirs.copy_path(datadirs.TESTED)).exists():
        datadirs.delete_copy_if_primary_runs(leftover)


def _repositories_due_for_test(info: Sequence[dict[str, Any]], history: History) -> list[int]:
    now = datetime.now(UTC)
    return [
        repo.number
        for repo, taken in backups_by_repository(info).items()
        if restore_test_due(
            [b for b in taken if history.contains(b.timeline, b.stop_lsn)], host.settings(), now
        )
    ]


def _expire_test_state(last: JobState) -> None:
    """Delete the last test's state file. Without scheduled tests, it is kept for `RETRY_INTERVAL`."""
    if host.settings().prove_every or time.time() - (last.finished or 0) > RETRY_INTERVAL:
        (host.STATE / "restore-test.json").unlink(missing_ok=True)


def _is_backing_off(last: JobState) -> bool:
    """After a failed test, wait 20 times as long as it ran, so that retries do not keep the node busy."""
    if last.status != FAILED or not last.finished:
        return False
    duration = last.finished - last.started
    return time.time() - last.finished < max(POLL_INTERVAL, 20 * duration)


def _next_repository(due: Sequence[int], last: JobState) -> int:
    """Return the first that is due. One whose test has just failed comes last, so that it cannot block the others."""
    if last.status != FAILED or not last.finished:
        return due[0]
    failed = from_json(RestoreTest, last.request).repository
    return next((number for number in due if number != failed), due[0])


def _node_for_tests() -> str | None:
    """Return the streaming replica whose name sorts first, so that all nodes choose the same one."""
    streaming = [each for each in cluster.members() if each.get("state") == "streaming"]
    # A replica-only host may be smaller, or need its disk for a restore
    voters = [each for each in streaming if not each.get("tags", {}).get("nofailover")]
    return min((each["name"] for each in voters or streaming), default=None)


def _is_used_by_restore() -> bool:
    """Return whether a restore uses this node: for a copy, or to run the data from before a cutover."""
    return (
        any(host.DATA.parent.glob("pgdata.before-*/postmaster.pid"))
        or Job(RestoreCopy.command).is_running()
        or datadirs.copy_path(datadirs.RESTORED).exists()
    )
