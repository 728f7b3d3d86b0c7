"""Carry out a recovery plan: restore the backup, replay WAL, and verify where replay stopped."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from kbpg.common.wal import History, format_lsn, history_name, timeline_of
from kbpg.on_host.backup import cluster, datadirs, host, tablespaces
from kbpg.on_host.backup.catalog import SeenBackup
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.backup.messages import Recovered
from kbpg.on_host.backup.planner import RecoveryPlan
from kbpg.on_host.backup.repository import Repo, page_error_options, repos, run_with_progress
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.backup.wal_feeder import WalFeeder
from kbpg.on_host.protocol import AgentError

Progress = Callable[[str, float], None]
"""Receives the phase and its percentage, many times a second. It may raise to abort the work."""
PAGE_HEADER = 40
"""Bytes by which the end of one WAL record may precede the start of the next."""
_HISTORIES = "select name, pg_read_file('pg_wal/' || name) from pg_ls_waldir() where name like '%.history'"
_INVALID_DATABASES = "select datname from pg_database where datconnlimit = -2"


def with_disk_space_guard(progress: Progress, percent: int, least: int = host.SMALLEST_RESERVE) -> Progress:
    """Wrap `progress` so that recovery is aborted before it fills a disk that the live replica uses."""

    def free_bytes(disk: Path) -> int:
        return host.free_bytes_above_reserve(disk, percent, least)

    # A mount that is low already may have nothing to do with tablespaces: abort only if it gets lower
    floors = {disk: min(0, free_bytes(disk) - (16 << 20)) for disk in tablespaces.writable_directories()}

    def report(phase: str, done: float) -> None:
        if any(free_bytes(disk) < floor for disk, floor in floors.items()):
            raise AgentError("not enough disk space: the restore was stopped before it filled the disk")
        progress(phase, done)

    return report


def recover(
    copy: Instance,
    sources: WalSources,
    plan: RecoveryPlan,
    progress: Progress,
    copy_files: Callable[[Instance, SeenBackup, Progress], None] | None = None,
) -> Recovered:
    """Restore into the empty directory of `copy`, leave it running on a new timeline, and return what it reached.

    `copy_files` provides a backup that is in no repository.
    """
    backup = sources.backup_of(plan)
    history = sources.catalog.history(plan.timeline)
    if copy_files:
        copy_files(copy, backup, progress)
    else:
        repo = next(each for each in sources.repos if each.number == backup.repository)
        _restore_files(copy, repo, backup, progress)
    _replay_wal(copy, sources, backup, plan, progress)
    reached = _correct_timeline_history(copy).forks[-1]
    target_lsn = plan.lsn - PAGE_HEADER if plan.exclusive else plan.lsn
    expected = max(target_lsn, backup.stop_lsn)
    if not history.contains(reached.timeline, reached.lsn) or reached.lsn < expected:
        raise AgentError(f"recovery stopped before its target, at {format_lsn(reached.lsn)}")
    invalid = copy.query_column(_INVALID_DATABASES)
    if invalid and (plan.time or plan.exclusive):
        # DROP DATABASE takes effect before its commit record. Stop right after the previous commit instead
        last = sources.planner.last_commit(history, reached.lsn)
        datadirs.force_delete_copy(copy.path)
        return recover(
            copy, sources, replace(plan, lsn=last.lsn, exclusive=False, time=""), progress, copy_files
        )
    return Recovered(
        backup=backup.label,
        timeline=reached.timeline,
        lsn=format_lsn(reached.lsn),
        last_commit=copy.query_column("select pg_last_xact_replay_timestamp()")[0],
        invalid_databases=invalid,
    )


def _restore_files(copy: Instance, repo: Repo, backup: SeenBackup, progress: Progress) -> None:
    tablespaces.require_mounted()
    copy.path.mkdir(mode=0o700)
    options = [f"--pg1-path={copy.path}", f"--set={backup.label}", "--target-timeline=current"]
    for each in repo.backup_details(backup.label).get("tablespace") or ():
        own = tablespaces.storage_path(copy.path, Path(each["destination"]))
        own.mkdir(parents=True, exist_ok=True)
        options.append(f"--tablespace-map={each['oid']}={own}")
    if backup.error:
        options += page_error_options()
    with repo.long_command("restore", *options, level="detail") as argv:
        run_with_progress(argv, lambda percent: progress("restoring files", percent))
    copy.clear_recovery_settings()
    host.remove_durably(copy.path / host.ARCHIVE_HOLD_FILE)


def _replay_wal(
    copy: Instance, sources: WalSources, backup: SeenBackup, plan: RecoveryPlan, progress: Progress
) -> None:
    datadirs.add_history_files(copy.path, sources.catalog.histories.values())
    options = {"recovery_target_timeline": str(plan.timeline), "recovery_target_action": "promote"}
    if plan.time:
        options["recovery_target_time"] = plan.time
    elif plan.lsn < backup.stop_lsn:
        options["recovery_target"] = "immediate"
    else:
        options["recovery_target_lsn"] = format_lsn(plan.lsn)
        options["recovery_target_inclusive"] = "off" if plan.exclusive else "on"
    tablespaces.prepare_replay(copy.path)
    feeder = WalFeeder(sources, sources.catalog.history(plan.timeline), backup.start_lsn)
    with feeder.serve_restore_command(copy.path / "kbpg-wal") as command:
        while not copy.is_running():
            try:
                copy.start(
                    {**options, "restore_command": command}, lambda: progress("replaying WAL", feeder.percent)
                )
            except AgentError as error:
                # Replay stops at CREATE TABLESPACE until the directory exists, and then resumes
                missing = re.search('directory "(.+)" does not exist$', str(error))
                if feeder.error or not missing or Path(missing[1]).exists():
                    raise AgentError(feeder.error or str(error)) from error
                tablespaces.redirect_location_to_copy(copy.path, Path(missing[1]))
    tablespaces.finish_replay(copy.path)


def _correct_timeline_history(copy: Instance) -> History:
    """Return the history of the copy's new timeline, and drop timelines it never reached from the file.

    pg_rewind and pgBackRest assume that the LSNs in a history file ascend.
    """
    timeline = int(copy.execute("select left(pg_walfile_name(pg_current_wal_insert_lsn()), 8)"), 16)
    file = copy.path / "pg_wal" / history_name(timeline)
    history = History.parse(timeline, file.read_text(encoding="utf-8"))
    # An inherited line must stay as it is, or pg_rewind finds the wrong common ancestor
    kept = [line for line in history.lines if line.timeline < history.forks[-1].timeline]
    corrected = History(timeline, (*kept, history.forks[-1]))
    host.write_durably(file, corrected.text().encode())
    return corrected


def start_new_timeline(copy: Instance) -> None:
    """Start a former primary's data on a timeline of its own: others may have continued the one it was on."""
    copy.stop()
    sources = WalSources(host.own_stanza())
    with suppress(AgentError):  # an undo needs no repository
        sources.add_repositories(repos())
    histories = sources.catalog.histories
    if primary := cluster.primary():
        with cluster.connect(primary["host"]) as connection:
            for name, text in connection.execute(_HISTORIES):
                histories |= History.parse(timeline_of(name), text).with_ancestors()
    datadirs.add_history_files(copy.path, histories.values())
    copy.clear_recovery_settings()
    host.write_durably(copy.path / "recovery.signal")
    copy.start({"restore_command": "false", "recovery_target_timeline": "current"})
