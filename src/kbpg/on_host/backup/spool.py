"""WAL on this host that may not be archived yet: in pg_wal, and in the spool that archive.sh fills.

The spool is outside the data directory, so it survives pg_rewind, a re-clone and a restore.
"""

from __future__ import annotations

import shutil
import struct
import time
from contextlib import suppress
from pathlib import Path

from kbpg.common.durable import fsync
from kbpg.common.wal import History, history_name, segment_number
from kbpg.on_host.backup import host

_PAGE_HEADER = struct.Struct("=8xQ8xQI")
"""xlp_pageaddr, xlp_sysid and xlp_seg_size of `XLogLongPageHeaderData`."""


def contains_named_segment(path: Path, stanza: str, name: str = "") -> bool:
    """Return whether a file holds the segment it is named after. A recycled or preallocated one does not."""
    try:
        with path.open("rb") as file:
            address, identifier, size = _PAGE_HEADER.unpack(file.read(_PAGE_HEADER.size))
        if str(identifier) != host.system_identifier_of(stanza) or size != path.stat().st_size:
            return False
    except (FileNotFoundError, struct.error):
        return False
    return bool(address == segment_number(name or path.name, size) * size)


def local_history(timeline: int) -> History:
    """Return a timeline's history from the live pg_wal."""
    file = host.DATA / "pg_wal" / history_name(timeline)
    return History.parse(timeline, file.read_text(encoding="utf-8") if timeline > 1 else "")


def file_age(path: Path) -> float:
    """Return the seconds since a file was written; 0 if it is gone."""
    with suppress(FileNotFoundError):
        return time.time() - path.stat().st_mtime
    return 0.0


def ready_files(directory: Path, older_than: float = float("-inf")) -> list[Path]:
    """Return the files in a data directory's pg_wal that wait for archive_command."""
    wal = directory / "pg_wal"
    return sorted(
        wal / each.stem for each in wal.glob("archive_status/*.ready") if file_age(each) >= older_than
    )


class Spool:
    """A cluster's directory under `.archive`; archive.sh describes its content."""

    def __init__(self, stanza: str) -> None:
        self.root = host.DATA.parent / ".archive" / host.system_identifier_of(stanza)

    def path(self, directory: str, name: str) -> Path:
        """Return a path in a subdirectory, which is created if needed."""
        (self.root / directory).mkdir(parents=True, exist_ok=True)
        return self.root / directory / name

    def files(self, directory: str = "spool") -> list[Path]:
        """Return the files in a subdirectory, in WAL order."""
        return sorted(self.root.glob(f"{directory}/[0-9A-F]*"))

    def add(self, source: Path) -> None:
        """Queue a copy of a file for upload."""
        new = self.path("spool", f"new-agent-{source.name}")
        try:
            shutil.copyfile(source, new)
            fsync(new)
            source.stat()  # raises if PostgreSQL recycled it during the copy
            new.replace(new.with_name(source.name))
            fsync(new.parent)
        finally:
            new.unlink(missing_ok=True)

    def add_marker(self, name: str) -> None:
        """Queue an empty file for upload."""
        host.write_durably(self.path("spool", name))

    def set_aside(self, path: Path, reason: str) -> None:
        """Take a file off the queue without deleting it."""
        with suppress(FileNotFoundError):  # another repository's uploader was faster
            target = path.replace(self.path("set-aside", f"{path.name}.{time.time_ns()}"))
            host.log(f"{path.name} {reason}; moved to {target}")

    def is_stored(self, name: str, repository: int) -> bool:
        """Return whether a waiting file is known to be in a repository."""
        return (self.root / "stored" / f"{name}.{repository}").exists()

    def mark_stored(self, name: str, repository: int) -> None:
        self.path("stored", f"{name}.{repository}").touch()
