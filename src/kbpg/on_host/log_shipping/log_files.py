"""Find and read Docker's json-file logs, and the logs that kbpg has saved of replaced containers."""

from __future__ import annotations

import gzip
import json
import os
import re
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

from kbpg.on_host.log_parsing.lines import MAX_LINE_BYTES, LineSplitter, LogLine, Timestamp

_ROTATION_SUFFIXES = ("", ".1", ".2", ".3", ".4")
"""Newest first. Opened in this order, no file is missed during a rotation."""
_REPLACED_AT = re.compile(r"-\d{8}T[\d.]+Z$")
_CHUNK_BYTES = 1 << 16

UnfinishedLines = dict[str, str]
"""By stream. Docker splits a long line into records, which may continue in the next file."""


class LogFile:
    """An open file, which stays readable when Docker rotates or deletes it."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        self._is_saved = path.suffix == ".gz"
        self._file = file
        self.inode = os.fstat(file.fileno()).st_ino
        self.first_time = next((line.time for line in self.read({})), None)
        file.seek(0)

    def read(self, unfinished: UnfinishedLines) -> Iterator[LogLine]:
        return self._read_saved() if self._is_saved else self._read_records(unfinished)

    def is_at(self, path: Path) -> bool:
        """Return whether `path` is still this file, and nobody has truncated it."""
        try:
            found = path.stat()
        except FileNotFoundError:
            return False
        return found.st_ino == self.inode and found.st_size >= self._file.tell()

    def _read_saved(self) -> Iterator[LogLine]:
        splitter = LineSplitter()
        with suppress(EOFError, gzip.BadGzipFile, zlib.error), gzip.GzipFile(fileobj=self._file) as content:
            while chunk := content.read(_CHUNK_BYTES):
                yield from splitter.split(chunk)

    def _read_records(self, unfinished: UnfinishedLines) -> Iterator[LogLine]:
        for line in self._file:
            if not line.endswith(b"\n"):  # Docker is writing it
                self._file.seek(-len(line), os.SEEK_CUR)
                return
            try:
                record = json.loads(line.rpartition(b"\0")[2].decode(errors="replace"))
                time = _with_nanoseconds(record["time"])
                text = unfinished.pop(record["stream"], "") + record["log"]
            except (ValueError, KeyError, TypeError):  # damaged by a power loss or a full disk
                continue
            if text.endswith("\n"):
                yield LogLine(time, text[:-1])
            else:
                unfinished[record["stream"]] = text[:MAX_LINE_BYTES]


class HostLogs:
    """The logs of kbpg's containers on this host. A replaced container is named SERVICE-TIME."""

    def __init__(self, containers_dir: Path, saved_dir: Path) -> None:
        self._containers_dir = containers_dir
        self._saved_dir = saved_dir
        self._paths: dict[str, Path] = {}

    def refresh(self) -> None:
        containers = self._container_logs()  # first: a container is removed only after its log is saved
        self._paths = containers | {path.stem: path for path in self._saved_dir.glob("*.gz")}

    @property
    def services(self) -> set[str]:
        return set(map(_service_of, self._paths))

    def is_newest(self, service: str, file: LogFile) -> bool:
        paths = self._paths_newest_first(service)
        return bool(paths) and file.is_at(paths[0])

    def open_from(self, service: str, time: Timestamp, stack: ExitStack) -> list[LogFile]:
        """Open the file that has the line of this time, and all later ones. Return them oldest first."""
        self.refresh()
        files: dict[int, LogFile] = {}
        for path in self._paths_newest_first(service):
            with suppress(FileNotFoundError):
                file = LogFile(path, stack.enter_context(path.open("rb")))
                files.setdefault(file.inode, file)
                if file.first_time and file.first_time <= time:
                    break
        return list(reversed(files.values()))

    def _paths_newest_first(self, service: str) -> list[Path]:
        names = [name for name in self._paths if _service_of(name) == service]
        names.sort(key=lambda name: (name == service, name), reverse=True)
        return [Path(f"{self._paths[name]}{suffix}") for name in names for suffix in _ROTATION_SUFFIXES]

    def _container_logs(self) -> dict[str, Path]:
        found = {}
        for directory in self._containers_dir.iterdir():
            try:
                container = json.loads((directory / "config.v2.json").read_bytes())
            except (FileNotFoundError, NotADirectoryError, ValueError):  # being created or removed
                continue
            path = directory / f"{directory.name}-json.log"
            has_started = bool(container.get("LogPath"))
            if has_started and "kbpg.spec" in (container["Config"].get("Labels") or {}):
                found[container["Name"].lstrip("/").removeprefix("kbpg-former-")] = path
        return found


def _service_of(container: str) -> str:
    return _REPLACED_AT.sub("", container)


def _with_nanoseconds(time: str) -> Timestamp:
    """Docker's files omit trailing zeros."""
    seconds, _, fraction = time.removesuffix("Z").partition(".")
    return f"{seconds}.{fraction:0<9}Z"
