"""The steps of `kbpg restore` that run on the host of the copy."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import Any

from kbpg.common.wait import Poll
from kbpg.common.wal import format_lsn
from kbpg.on_host.backup import cluster, datadirs, host, partial, promotion, tablespaces
from kbpg.on_host.backup.backup_choice import choose_intact_backup, pass_over
from kbpg.on_host.backup.catalog import EPOCH, Cutover, Position, SeenBackup
from kbpg.on_host.backup.delayed import PausedReplica
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.backup.jobs import Job
from kbpg.on_host.backup.messages import (
    DONE,
    FAILED,
    RUNNING,
    BackupListing,
    ExistingCopy,
    Loaded,
    LoadSelection,
    LoginRole,
    PlannedRestore,
    PrepareBootstrap,
    Recovered,
    RestoreCopy,
    RestoreGoal,
    RestoreTest,
    WalEnd,
)
from kbpg.on_host.backup.planner import RecoveryPlan, Target
from kbpg.on_host.backup.recovery import Progress, recover, start_new_timeline, with_disk_space_guard
from kbpg.on_host.backup.repository import (
    PgBackRestError,
    Repo,
    combined_info,
    is_damage,
    repos,
    unreachable_repositories,
)
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.backup.spool import Spool
from kbpg.on_host.backup.uploader import HEARTBEAT_INTERVAL
from kbpg.on_host.backup.verification import verify_and_store
from kbpg.on_host.codec import from_json
from kbpg.on_host.protocol import AgentError

ARCHIVE_IDLE_TIMEOUT = 2 * HEARTBEAT_INTERVAL + 5
"""Seconds without an upload after which a cluster counts as lost."""


def restored_instance() -> Instance:
    return Instance(datadirs.copy_path(datadirs.RESTORED))


def _wal_sources(
    *, has_primary: bool, stanza: str | None = None, down: Collection[int] = (), as_of: str | None = None
) -> WalSources:
    sources = WalSources.from_all_sources(stanza or host.own_stanza(), down, as_of)
    if not has_primary:
        sources.add_partial_segments()
    return sources


def _starting_point(goal: RestoreGoal, down: Collection[int] = ()) -> tuple[WalSources, PausedReplica | None]:
    if not goal.replica:
        as_of = goal.target.repository_time
        sources = _wal_sources(has_primary=goal.now is not None, stanza=goal.stanza, down=down, as_of=as_of)
        return sources, None
    replica = PausedReplica.read()
    replica.require_before(goal.target)
    return replica.wal_sources(use_archive=goal.use_archive), replica


def list_backups() -> BackupListing:
    """Return the backups of all clusters of this name, and this cluster's recovery window after a verification."""
    with ThreadPoolExecutor() as pool:
        verifications = [pool.submit(verify_and_store, repo, reread=True) for repo in repos()]
        info = combined_info()
    verdicts = [each.result() for each in verifications]
    status = cluster.local_status()
    # The last byte written: after a WAL switch, the next segment does not exist yet
    now = Position(status.timeline, status.lsn - 1, datetime.now(UTC)) if status and status.primary else None
    sources = _wal_sources(has_primary=now is not None, down=unreachable_repositories(info))
    for verdict in verdicts:
        sources.catalog.backups = verdict.mark(sources.catalog.backups)
        for name in verdict.damaged_segments:
            sources.discount_segment(name)
    return replace(_listing(sources, info, now), verdicts=verdicts)


def list_past_backups(as_of: str) -> BackupListing:
    """Return what the repository alone could restore at that time. This host's WAL does not count."""
    sources = WalSources(host.own_stanza())
    sources.add_repositories(repos(as_of=as_of))
    sources.add_partial_segments()
    return _listing(sources, combined_info(as_of), None)


def _listing(sources: WalSources, info: list[dict[str, Any]], now: Position | None) -> BackupListing:
    timeline = now.timeline if now else sources.catalog.newest_timeline()
    window = sources.planner.recovery_window(timeline, now)
    return BackupListing(
        stanza=sources.stanza,
        info=info,
        spooled=len(Spool(sources.stanza).files()),
        window=[{"from": start.isoformat(), "to": end.isoformat() if end else None} for start, end in window],
        gaps=list(sources.planner.describe_gaps(timeline, now)),
    )


def clusters_with_backups(as_of: str | None = None) -> dict[str, str]:
    newest = {
        each["name"]: SeenBackup.parse(each["backup"][-1]) for each in combined_info(as_of) if each["backup"]
    }
    return {host.system_identifier_of(stanza): backup.ended.isoformat() for stanza, backup in newest.items()}


def end_of_wal() -> WalEnd:
    """Return the newest timeline and the last commit that a restore on this host would reach without a primary."""
    sources = _wal_sources(has_primary=False)
    timeline = sources.catalog.newest_timeline()
    return WalEnd(timeline, sources.planner.end_of_wal(sources.catalog.history(timeline)).lsn)


def _require_same_major_version(repo: Repo) -> None:
    own = str(host.settings().postgresql)
    for major in {str(db["version"]) for stanza in repo.info() for db in stanza.get("db", ())} - {own}:
        raise AgentError(
            f"the backups are from PostgreSQL {major}, but the inventory specifies {own}: "
            f"set versions.postgresql: {major}"
        )


def plan_restore(goal: RestoreGoal) -> PlannedRestore:
    """Return the recovery plan, the bytes that it needs on the data disk, and the repositories it had to skip."""
    sources, _ = _starting_point(goal)
    if goal.stanza and sources.repos:
        _require_same_major_version(sources.repos[0])
    timeline = goal.now.timeline if goal.now else sources.catalog.newest_timeline()
    found = _plan(sources, goal, timeline)
    size = max(found.size - tablespaces.bytes_on_mounts(), 0)
    every = repos(sources.stanza, goal.target.repository_time)
    down = [repo.number for repo in every if repo not in sources.repos]
    return PlannedRestore(plan=found, size=size, timeline=timeline, down=down, skipped=sources.errors)


def _plan(sources: WalSources, goal: RestoreGoal, timeline: int) -> RecoveryPlan:
    now = None
    if goal.now:
        now = Position(goal.now.timeline, goal.now.lsn, datetime.fromisoformat(goal.now.time))
    plans = []

    def choose() -> SeenBackup:
        plans.append(sources.planner.plan(goal.target, timeline, now))
        return sources.backup_of(plans[-1])

    try:
        backup = choose() if goal.replica else choose_intact_backup(sources, choose)
    except AgentError as error:
        reason = (
            str(error).replace("the oldest backup", "the replica's position") if goal.replica else str(error)
        )
        raise AgentError("; ".join([reason, *sources.errors])) from error
    if backup.incomplete and not goal.target.allow_damaged:
        raise AgentError(f"backup {backup.label} is damaged: {backup.incomplete}; --allow-damaged tries it")
    return plans[-1]


def is_archiving(stanza: str) -> bool:
    """Return whether a cluster still writes to this stanza; waits until it is idle for `ARCHIVE_IDLE_TIMEOUT`."""

    def last_upload() -> int:
        sources = WalSources(stanza)
        sources.add_repositories(repos(stanza))
        return sources.last_upload

    first = last_upload()
    remaining = min(ARCHIVE_IDLE_TIMEOUT, first + ARCHIVE_IDLE_TIMEOUT - time.time())
    return remaining > 0 and any(last_upload() != first for _ in Poll(remaining, 5))


def find_copy() -> ExistingCopy | None:
    """Return the restore job's copy, if it is being made or can be used."""
    restore = Job(RestoreCopy.command).state()
    load = Job(LoadSelection.command).state()
    is_complete = restore.status == DONE and restored_instance().path.exists()
    if not is_complete and restore.status != RUNNING:
        return None
    now = time.time()
    finished = restore.finished or now
    used = now if load.status == RUNNING else max(finished, load.finished or 0)
    return ExistingCopy(
        request=from_json(RestoreCopy, restore.request),
        seconds=finished - restore.started,
        # A load that failed at once, as for a mistyped name, does not make the copy any newer
        idle=now - (used if restore.selection else finished),
        load=load,
        selection=restore.selection,
    )


def remove_copy(name: str, *, force: bool = False) -> None:
    """Stop the jobs that use a copy, and remove it; with `force` even if the cluster has no primary."""
    if name == datadirs.RESTORED:
        Job(LoadSelection.command).cancel()
        Job(RestoreCopy.command).cancel()
    (datadirs.force_delete_copy if force else datadirs.delete_copy_if_primary_runs)(datadirs.copy_path(name))


def _stop_other_copies() -> None:
    """Free the socket. A restore test is cancelled, and runs again later."""
    Job(RestoreTest.command).cancel()
    with suppress(AgentError):
        datadirs.delete_copy_if_primary_runs(datadirs.copy_path(datadirs.TESTED))
    for directory in host.DATA.parent.glob("pgdata.before-*"):
        Instance(directory).stop()


def run_restore(request: RestoreCopy) -> Recovered:
    _stop_other_copies()
    Job(LoadSelection.command).cancel()
    copy = restored_instance()
    progress = with_disk_space_guard(Job(request.command).report, 1, 32 << 20)
    datadirs.force_delete_copy(copy.path)
    try:
        sources, replica = _starting_point(request, request.down)
        plan = request.plan
        if replica is None:
            return _recover_from_any_backup(copy, sources, request, progress)
        replica.require_before(
            Target("time", plan.time) if plan.time else Target("lsn", format_lsn(plan.lsn + 1))
        )
        return replace(recover(copy, sources, plan, progress, replica.copy_files), backup=None)
    except BaseException:
        datadirs.force_delete_copy(copy.path)
        raise


def _recover_from_any_backup(
    copy: Instance, sources: WalSources, request: RestoreCopy, progress: Progress
) -> Recovered:
    """Only a restore reads every byte of a backup. If that reveals damage, continue with the next older one."""
    plan = request.plan
    while True:
        try:
            return recover(copy, sources, plan, progress)
        except PgBackRestError as error:
            if not is_damage(error):
                raise
            pass_over(sources, sources.backup_of(plan), str(error))
            host.log(f"could not restore {sources.errors[-1]}")
            plan = _plan(sources, request, request.timeline)
            if sources.backup_of(plan).incomplete:
                raise
        datadirs.force_delete_copy(copy.path)


def run_partial_load_job(request: LoadSelection) -> Loaded:
    """The job that loads part of the copy into the primary. Renaming that part uses the copy up for any other."""
    copy = restored_instance()
    selection = request.selection
    restore = Job(RestoreCopy.command)
    if not restore.state().selection:
        copy.start()
        partial.check_selection_can_be_loaded(copy, selection, request.primary)
        restore.update(status=FAILED)  # if this job is killed now, the copy must not be used
        try:
            partial.rename_selection_in_copy(copy, selection, request.primary)
        except AgentError:
            restore.update(status=DONE)
            raise
        restore.update(status=DONE, selection=asdict(selection))
    # A primary would write every page that it reads to the WAL to set its hint bits; a standby does not
    copy.stop()
    (copy.path / "standby.signal").touch()
    copy.start({"hot_standby": "on", "recovery_target_timeline": "current"})
    return partial.load_selection_into_primary(copy, selection, request.primary)


def prepare_cutover(name: str, roles: Mapping[str, LoginRole]) -> int:
    """Prepare a copy, or the data kept for an undo, to be started by Patroni. Return its timeline."""
    copy = Instance(datadirs.copy_path(name))
    if name == datadirs.RESTORED:
        copy.start()
    else:
        _stop_other_copies()
        start_new_timeline(copy)
    try:
        promotion.set_passwords(copy, roles)
        promotion.suspend_subscriptions_and_cron(copy)
    finally:
        copy.stop()
    return host.control_data(copy.path).timeline


def prepare_bootstrap(request: PrepareBootstrap) -> None:
    """Prepare the copy to be the first data of a new cluster; Patroni's bootstrap command only renames it."""
    copy = restored_instance()
    job = Job(RestoreCopy.command)
    restored = from_json(RestoreCopy, job.state().request)
    copy.start()
    promotion.set_passwords(copy, request.roles)
    job.cancel()  # from here on the copy cannot be started again in this container
    if request.clone:
        promotion.detach_from_source(copy, request.roles)
    else:
        copy.stop()
        timeline = host.control_data(copy.path).timeline
        lost = Position(restored.timeline, 0, EPOCH)
        spool = Spool(restored.stanza or host.own_stanza())
        spool.add_marker(Cutover(timeline, datetime.now(UTC), lost).file_name)
    host.remove_durably(copy.path / "patroni.dynamic.json")
    copy.log.unlink()
    tablespaces.move(copy.path, host.DATA)
    tablespaces.remove(copy.path)
