"""A delayed replica's data directory as the starting point of a recovery, in place of a backup.

kbpg has paused replay and requested a restartpoint. Buffers may still be written while the files are copied, but the
WAL since that restartpoint has a full image of each such page, as in crash recovery.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from kbpg.common.wal import format_lsn, is_segment, parse_lsn
from kbpg.on_host.backup import cluster, host, tablespaces
from kbpg.on_host.backup.catalog import SeenBackup, format_time
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.backup.planner import Target
from kbpg.on_host.backup.recovery import Progress
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.protocol import AgentError

EMPTIED = frozenset({"pg_wal", "pg_replslot", "pg_tblspc", "pg_dynshmem", "pg_stat_tmp", "pgsql_tmp"})
"""Directories that are copied without their contents."""


@dataclass(frozen=True)
class PausedReplica:
    """It has replayed up to `lsn`, and no commit after `time`. Recovery starts at `redo`."""

    timeline: int
    redo: int
    lsn: int
    time: datetime

    @classmethod
    def read(cls) -> PausedReplica:
        status = cluster.node_status()
        wal = status.get("xlog", {})
        if not (wal.get("paused") and status.get("timeline")):
            raise AgentError("WAL replay on the delayed replica is no longer paused")
        last = wal.get("replayed_timestamp")  # none, if no commit was replayed since PostgreSQL started
        time = datetime.fromisoformat(last).astimezone(UTC) if last else _checkpoint_time()
        return cls(status["timeline"], host.control_data(host.DATA).redo, wal["replayed_location"], time)

    def require_before(self, target: Target) -> None:
        late = target.kind == "time" and datetime.fromisoformat(target.value) < self.time
        if late or (target.kind == "lsn" and parse_lsn(target.value) < self.lsn):
            raise AgentError(
                f"the delayed replica is already past {target}: it has replayed up to {format_time(self.time)}, "
                f"LSN {format_lsn(self.lsn)}"
            )

    def wal_sources(self, *, use_archive: bool) -> WalSources:
        """Return the WAL on this host and perhaps in the archive, with this replica as the only backup."""
        sources = WalSources(host.own_stanza())
        if use_archive:
            with suppress(AgentError):  # the local WAL may reach the target; the planner checks that
                sources = WalSources.from_all_sources(sources.stanza)
        if not sources.repos:
            sources.add_files(sources.local_files())
        segment = next(each for each in (host.DATA / "pg_wal").iterdir() if is_segment(each.name))
        sources.catalog.segment_size = segment.stat().st_size
        ended = self.time - timedelta(seconds=1)  # see `SeenBackup.earliest_recovery_target`
        size = sum(_size(source) for source, _ in _entries(host.DATA, host.DATA))
        size += sum(
            _size(each) for _, _, files in tablespaces.live_directories() for each in files.rglob("*")
        )
        name = cluster.local_node_name()
        sources.catalog.backups = [
            SeenBackup(name, "full", ended, ended, self.timeline, self.lsn, size, 0, start_lsn=self.redo)
        ]
        return sources

    def copy_files(self, copy: Instance, backup: SeenBackup, progress: Progress) -> None:
        entries = list(_entries(host.DATA, copy.path))
        links = {}
        done = 0
        for oid, location, files in tablespaces.live_directories():
            links[oid] = tablespaces.storage_path(copy.path, location)
            entries += _entries(files, links[oid] / files.name)
        # pg_control comes last, as in a restore: it marks the copy as complete
        for source, target in sorted(entries, key=lambda each: each[0].name == "pg_control"):
            if source.is_dir():
                target.mkdir(mode=0o700, parents=True, exist_ok=True)
                continue
            with suppress(FileNotFoundError):  # a temporary file; replay removes nothing while it is paused
                shutil.copyfile(source, target)
            done += _size(target)
            progress("copying the replica's files", 100 * done / max(backup.size, done, 1))
        if PausedReplica.read() != self:
            raise AgentError("the delayed replica replayed WAL while its files were being copied")
        for oid, storage in links.items():
            (copy.path / "pg_tblspc" / oid).symlink_to(storage)
        (copy.path / "postmaster.pid").unlink(missing_ok=True)
        copy.clear_recovery_settings()
        (copy.path / "recovery.signal").touch()


def _checkpoint_time() -> datetime:
    """Return when the primary began the last restartpoint's checkpoint, rounded up."""
    environment = {**os.environ, "TZ": "UTC", "LC_ALL": "C"}
    argv = ["pg_controldata", str(host.DATA)]
    output = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False).stdout
    if not (found := re.search("Time of latest checkpoint: +(.+)", output)):
        raise AgentError("could not read pg_control of the delayed replica")
    return datetime.strptime(f"{found[1]} Z", "%a %b %d %H:%M:%S %Y %z") + timedelta(seconds=1)


def _entries(source: Path, target: Path) -> Iterator[tuple[Path, Path]]:
    """Yield each directory, and then its contents, with the path of the copy."""
    yield source, target
    if source.is_dir() and source.name not in EMPTIED:
        for each in source.iterdir():
            yield from _entries(each, target / each.name)


def _size(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0
