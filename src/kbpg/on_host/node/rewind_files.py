"""The disk space and the WAL that a rewind needs."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from kbpg.common import wal
from kbpg.common.durable import fsync

SPARE_BYTES = 32 << 20
"""For what the source writes until pg_rewind lists its files."""
SOURCE_FILES_QUERY = """
with recursive files (path, size, isdir) as (
    select '.', 0::bigint, true
    union all
    select parent.path || '/' || name, file.size, file.isdir
      from files parent, pg_catalog.pg_ls_dir(parent.path, true, false) name,
           pg_catalog.pg_stat_file(parent.path || '/' || name, true) file
     where parent.isdir and name !~ '^(pgsql_tmp|pg_replslot$)'
)
select substr(path, 3), size from files where not isdir
"""
FileSizes = Mapping[str, int]
"""The result of `SOURCE_FILES_QUERY`: bytes by relative path."""


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def free_bytes_after_rewind(data_directory: Path, source_files: FileSizes) -> int:
    """Return them for the fullest file system; negative if the rewind does not fit.

    pg_rewind copies everything new, including the source's WAL, before it removes anything.
    """
    free: dict[int, int] = {}

    @cache
    def device_of(directory: Path) -> int:
        if not directory.exists():
            return device_of(directory.parent)
        device = directory.stat().st_dev
        free[device] = shutil.disk_usage(directory).free
        return device

    growth: Counter[int] = Counter()
    for name, size in source_files.items():
        path = data_directory / name
        growth[device_of(path.parent)] += max(0, size - _size(path))
    return min(free[device] - growth[device] for device in growth) - SPARE_BYTES


def find_divergence(rewind_output: str) -> int | None:
    found = re.search(r"servers diverged at WAL location (\S+)", rewind_output)
    return wal.parse_lsn(found[1]) if found else None


class SavedWal:
    """The node's WAL from before a rewind.

    Replay begins at the last common checkpoint, whose WAL a busy source has long recycled. pg_rewind then removes it
    here too. Since PostgreSQL 16.6 it keeps the checkpoint record, but not the WAL from its redo point on. It also
    removes the segments that were left out of the source's file list.
    """

    def __init__(self, data_directory: Path) -> None:
        self._label = data_directory / "backup_label"
        self._pg_wal = data_directory / "pg_wal"
        self._saved = data_directory.with_name(".rewind-wal")
        self._kept: set[str] = set()

    def save(self, source_files: FileSizes, free_bytes: int) -> None:
        """A hard link is enough, unless pg_rewind overwrites the file: the source may recycle it at that moment."""
        self.remove()
        try:
            self._saved.mkdir()
        except PermissionError:  # pg_rewind itself writes only inside the data directory
            return
        if self._saved.stat().st_dev != self._pg_wal.stat().st_dev:
            return
        segments = {each.name for each in self._pg_wal.iterdir() if wal.is_segment(each.name)}
        copied = {name for name in segments if f"pg_wal/{name}" in source_files}
        if sum(_size(self._pg_wal / name) for name in copied) > free_bytes // 2:
            copied = set()
        self._copy(segments - copied, "--link")
        self._copy(copied, "--reflink=auto")

    def _copy(self, names: set[str], option: str) -> None:
        """A failure is no reason not to rewind: the source or the archive may have this WAL."""
        command = ["xargs", "--no-run-if-empty", "cp", option, f"--target-directory={self._saved}"]
        subprocess.run(command, input="\n".join(names), text=True, cwd=self._pg_wal, check=False)

    def keep(self, names: set[str]) -> set[str]:
        """Return those of the segments that are saved. `put_back` will restore them."""
        self._kept = {name for name in names if (self._saved / name).exists()}
        return self._kept

    def put_back(self, rewind_output: str) -> None:
        names = self._kept | self._needed_for_replay(rewind_output)
        missing = {name for name in names if not (self._pg_wal / name).exists()}
        for name in missing - self._kept:
            (self._pg_wal / "archive_status" / f"{name}.done").touch()  # Patroni has archived it before
        for name in missing:
            fsync(self._saved / name)
        for name in missing:
            (self._saved / name).replace(self._pg_wal / name)
        if missing:
            fsync(self._pg_wal)

    def _needed_for_replay(self, rewind_output: str) -> set[str]:
        """Return the saved segments from where replay begins up to where the servers diverged."""
        label = self._label.read_text() if self._label.exists() else ""
        start = re.match(r"START WAL LOCATION: (\S+)", label)
        end = find_divergence(rewind_output)
        sizes = {each.name: _size(each) for each in self._saved.glob("*")}
        segment_size = max(sizes.values(), default=0)
        if not (start and end and segment_size):
            return set()
        needed = range(wal.parse_lsn(start[1]) // segment_size, end // segment_size)
        complete = (name for name, size in sizes.items() if size == segment_size)
        return {name for name in complete if wal.segment_number(name, segment_size) in needed}

    def remove(self) -> None:
        self._kept = set()
        shutil.rmtree(self._saved, ignore_errors=True)
