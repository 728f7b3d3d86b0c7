"""Which function answers each request and does each job of `messages`."""

from __future__ import annotations

import os

from kbpg.on_host.backup import (
    backups,
    cluster,
    datadirs,
    host,
    info_files,
    messages,
    promotion,
    replica_restore,
    restoring,
    uploader,
)
from kbpg.on_host.backup.archive_end import compare_with_archive
from kbpg.on_host.backup.jobs import Job
from kbpg.on_host.backup.repository import Repo, for_each_repo
from kbpg.on_host.backup.restore_test import run_test
from kbpg.on_host.backup.scheduler import request_poll
from kbpg.on_host.backup.service import Service
from kbpg.on_host.backup.spool import Spool
from kbpg.on_host.backup.verification import verify_and_store
from kbpg.on_host.protocol import by_command, dispatch

JOB_WAIT = 5.0
"""Seconds that a command waits for a job before it reports progress."""


def _take_backup(request: messages.TakeBackup) -> messages.BackupTaken:
    job = Job(request.command)
    taken = []
    corrupt = set[str]()

    def back_up(repo: Repo) -> None:
        backup = backups.take_backup(repo, request.type, job.report)
        taken.append(repo.backup_details(backup.label))
        corrupt.update(backups.corrupt_relations(repo, backup))
        verify_and_store(repo)

    for_each_repo(back_up)
    return messages.BackupTaken(taken[-1], sorted(corrupt))


JOBS = by_command(
    messages.TakeBackup.handled_by(_take_backup),
    messages.RestoreTest.handled_by(run_test),
    messages.RestoreCopy.handled_by(restoring.run_restore),
    messages.LoadSelection.handled_by(restoring.run_partial_load_job),
)


def _run_job(request: messages.RunJob) -> None:
    Job(request.name).run(JOBS[request.name])
    if request.name in (messages.TakeBackup.command, messages.RestoreTest.command):
        request_poll()


def _start_job(start: messages.StartJob) -> messages.JobState:
    job = Job(start.name)
    if not (job.is_running() and job.state().request == start.request):
        job.start(start.request)
    return job.wait(JOB_WAIT)


def _wait_for_job(request: messages.WaitForJob) -> messages.JobState:
    reports_progress = request.name != messages.LoadSelection.command
    return Job(request.name).wait(JOB_WAIT if reports_progress else 60)


def _expire(request: messages.Expire) -> list[str]:
    expired: list[str] = []
    for_each_repo(lambda repo: expired.extend(backups.expire(repo, request.keep_full)))
    request_poll()
    return expired


def _find_lost_info_files(request: messages.FindLostInfoFiles) -> list[messages.LostInfoFile]:
    return list(info_files.find_lost(Repo(request.repository, host.own_stanza())))


def _record_predecessor(request: messages.RecordPredecessor) -> None:
    for_each_repo(lambda repo: repo.push_marker(backups.PREDECESSOR + request.identifier))


def _keep_for_undo(request: messages.KeepForUndo) -> str | None:
    replaced = datadirs.keep_replaced_data_for_undo(request.stamp)
    if request.no_primary:
        return promotion.describe_cutover_without_primary(replaced, request.timeline).file_name
    cutover = promotion.describe_cutover(replaced, request.timeline)
    return cutover.file_name if cutover else None


HANDLERS = by_command(
    messages.Serve.handled_by(lambda request: Service().run(request.part)),
    messages.StartJob.handled_by(_start_job),
    messages.WaitForJob.handled_by(_wait_for_job),
    messages.RunJob.handled_by(_run_job),
    # Backups and the archive
    messages.ListBackups.handled_by(lambda _: restoring.list_backups()),
    messages.ListPastBackups.handled_by(lambda request: restoring.list_past_backups(request.repository_time)),
    messages.CheckArchiving.handled_by(lambda _: for_each_repo(backups.check_archiving)),
    messages.Expire.handled_by(_expire),
    messages.RecordPredecessor.handled_by(_record_predecessor),
    messages.RepairArchive.handled_by(lambda _: uploader.repair_conflicts()),
    messages.FindLostInfoFiles.handled_by(_find_lost_info_files),
    messages.FlushWal.handled_by(lambda _: uploader.flush()),
    messages.CompareWithArchive.handled_by(lambda request: compare_with_archive(request.replayed_lsn)),
    # Copies
    messages.ListClusters.handled_by(
        lambda request: restoring.clusters_with_backups(request.repository_time)
    ),
    messages.IsArchiving.handled_by(lambda request: restoring.is_archiving(request.stanza)),
    messages.FindEndOfWal.handled_by(lambda _: restoring.end_of_wal()),
    messages.PlanRestore.handled_by(lambda request: restoring.plan_restore(request.goal)),
    messages.PlanPastRestore.handled_by(lambda request: restoring.plan_restore(request.goal)),
    messages.FindCopy.handled_by(lambda _: restoring.find_copy()),
    messages.StartCopy.handled_by(lambda _: restoring.restored_instance().start()),
    messages.RemoveCopy.handled_by(lambda request: restoring.remove_copy(request.name, force=request.force)),
    messages.PrepareBootstrap.handled_by(restoring.prepare_bootstrap),
    # A replica from a backup
    messages.RequestReplicaRestore.handled_by(lambda _: replica_restore.request()),
    messages.RestoreReplica.handled_by(lambda _: replica_restore.restore()),
    messages.WaitForReplicaRestore.handled_by(lambda _: replica_restore.wait()),
    # Cutover
    messages.PrepareCutover.handled_by(
        lambda request: restoring.prepare_cutover(request.name, request.roles)
    ),
    messages.SwapInCopy.handled_by(
        lambda request: datadirs.swap_copy_into_pgdata(request.name, request.stamp)
    ),
    messages.RevertSwap.handled_by(lambda request: datadirs.revert_copy_swap(request.name, request.stamp)),
    messages.ReinstateOldData.handled_by(lambda request: datadirs.reinstate_old_primary_data(request.stamp)),
    messages.KeepForUndo.handled_by(_keep_for_undo),
    messages.RecordCutover.handled_by(lambda request: Spool(host.own_stanza()).add_marker(request.marker)),
    messages.ResumeArchiving.handled_by(lambda _: promotion.resume_archiving_and_jobs()),
    messages.DiscardData.handled_by(lambda request: datadirs.discard_set_aside_data(request.prefix)),
    messages.AddPlaceholder.handled_by(lambda request: datadirs.add_placeholder(vacate=request.vacate)),
    messages.RemovePlaceholder.handled_by(lambda _: datadirs.remove_placeholder()),
    messages.HoldsLeaderLock.handled_by(lambda _: cluster.holds_leader_lock()),
    messages.ResumePatroni.handled_by(lambda _: cluster.resume_patroni()),
)


def main() -> int:
    os.umask(0o077)
    return dispatch(HANDLERS)
