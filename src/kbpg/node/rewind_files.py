"""The disk space and the WAL that a rewind needs."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from kbpg import wal
from kbpg.durable import replace_durably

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


class SavedWal:
    """The node's WAL from before a rewind.

    Replay begins at the last common checkpoint, whose WAL a busy source has long recycled. pg_rewind then removes it
    here too. Since PostgreSQL 16.6 it keeps the checkpoint record, but not the WAL from its redo point on.
    """

    def __init__(self, data_directory: Path) -> None:
        self._label = data_directory / "backup_label"
        self._pg_wal = data_directory / "pg_wal"
        self._saved = data_directory.with_name(".rewind-wal")

    def save(self, source_files: FileSizes, free_bytes: int) -> None:
        """A hard link is enough, unless pg_rewind overwrites the file: the source may recycle it at that moment."""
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

    def put_back(self, rewind_output: str) -> None:
        """Restore the missing segments from where replay begins up to where the servers diverged."""
        label = self._label.read_text() if self._label.exists() else ""
        start = re.match(r"START WAL LOCATION: (\S+)", label)
        end = re.search(r"servers diverged at WAL location (\S+)", rewind_output)
        sizes = {each.name: _size(each) for each in self._saved.glob("*")}
        segment_size = max(sizes.values(), default=0)
        if not (start and end and segment_size):
            return
        needed = range(wal.parse_lsn(start[1]) // segment_size, wal.parse_lsn(end[1]) // segment_size)
        for name, size in sizes.items():
            is_missing = (
                wal.segment_number(name, segment_size) in needed and not (self._pg_wal / name).exists()
            )
            if is_missing and size == segment_size:
                (self._pg_wal / "archive_status" / f"{name}.done").touch()  # Patroni has archived it before
                replace_durably(self._saved / name, self._pg_wal / name)

    def remove(self) -> None:
        shutil.rmtree(self._saved, ignore_errors=True)
