"""Everything that recovery can read: the repositories, and WAL on this host that they may not have yet."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from kbpg.common.wal import (
    History,
    format_lsn,
    is_segment,
    parse_lsn,
    segment_name,
    segment_number,
    timeline_of,
)
from kbpg.on_host.backup import host
from kbpg.on_host.backup.catalog import Catalog, Cutover, SeenBackup
from kbpg.on_host.backup.planner import MISSING_WAL, Planner, RecoveryPlan, WalRecord
from kbpg.on_host.backup.repository import EMPTY_REPOSITORY, ArchivedFile, Repo, repos
from kbpg.on_host.backup.spool import Spool, contains_named_segment
from kbpg.on_host.protocol import AgentError

Fetch = Callable[[Path], object]
_RECORD = re.compile(
    r"tx: +(?P<xid>\d+), lsn: (?P<lsn>\w+/\w+), prev \w+/\w+, desc: (?:RESTORE_POINT (?P<name>.*)"
    r"|(?:COMMIT|ABORT|(?:COMMIT|ABORT)_PREPARED (?P<prepared>\d+):|PREPARE gid .*:) (?P<time>[-\d]+ [\d:.]+) UTC)"
)


def conflict_marker(file: ArchivedFile) -> str:
    """Return the name of the marker which says that this file differs from the primary's, and counts as missing."""
    return f"conflict.{file.segment}.{file.checksum}"


def parse_waldump(output: str) -> list[WalRecord]:
    return [
        WalRecord(
            parse_lsn(found["lsn"]),
            int(found["prepared"] or found["xid"]) if found["time"] else 0,
            datetime.fromisoformat(f"{found['time']}+00:00") if found["time"] else None,
            found["name"],
        )
        for found in _RECORD.finditer(output)
    ]


class WalSources:
    """A catalog, and the ways to fetch each of its segments: complete files first, partial ones last."""

    def __init__(self, stanza: str) -> None:
        self.stanza = stanza
        self.catalog = Catalog()
        self.planner = Planner(self.catalog, self._read_records)
        self.repos: list[Repo] = []
        self.errors: list[str] = []
        self.last_upload = 0
        self.conflicts = set[str]()
        self._archived = set[str]()
        self._fetchers: dict[str, list[Fetch]] = defaultdict(list)
        self._partial: list[tuple[str, Fetch]] = []

    @classmethod
    def from_all_sources(
        cls, stanza: str, skip: Collection[int] = (), as_of: str | None = None
    ) -> WalSources:
        """Return the reachable repositories, except those to `skip`, plus the spool and pg_wal."""
        sources = cls(stanza)
        # Listed before the repositories: a file that is uploaded and removed meanwhile is in one of the lists
        local = sources.local_files()
        sources.add_files(each for each in local if each.suffix == ".history")
        sources.add_repositories([repo for repo in repos(stanza, as_of) if repo.number not in skip])
        sources.add_files(local)
        return sources

    def add_repositories(self, chosen: Sequence[Repo]) -> None:
        """Add the backups and the archive of these repositories. Raises `AgentError` if none responds."""

        def query(repo: Repo) -> tuple[list[SeenBackup], dict[str, ArchivedFile]]:
            return repo.backups(), repo.list_wal_archive()

        with ThreadPoolExecutor() as pool:
            results = {repo: pool.submit(query, repo) for repo in chosen}
        for repo, result in results.items():
            try:
                self._add_repository(repo, *result.result())
            except AgentError as error:
                self.errors.append(f"repository {repo.number}: {error}")
        if not self.repos:
            raise AgentError("; ".join(self.errors))

    def _add_repository(self, repo: Repo, backups: list[SeenBackup], files: dict[str, ArchivedFile]) -> None:
        if not backups and not files:
            self.errors.append(f"repository {repo.number}: {EMPTY_REPOSITORY}")
        catalog = self.catalog
        for name in sorted(files, reverse=True):  # newest history first: it contains its ancestors'
            file = files[name]
            self.last_upload = max(self.last_upload, file.time)
            if conflict_marker(file) in files:
                self.conflicts.add(name)
            elif is_segment(name):
                self._archived.add(name)
                self._add_segment(name, partial(repo.download, file))
            elif name.endswith(".partial"):
                self._partial.append((name, partial(repo.download, file)))
            elif name.endswith(".history"):
                catalog.archived.setdefault(timeline_of(name), datetime.fromtimestamp(file.time, UTC))
                self._add_history(name, partial(repo.read, file))
            elif name.endswith(".history.copy") and name.removesuffix(".copy") not in files:
                self._add_history(name, partial(repo.read, file))  # see `object_lock`
            elif cutover := Cutover.parse(name):
                catalog.cutovers[cutover.timeline] = cutover
        catalog.backups = sorted([*catalog.backups, *backups], key=lambda each: each.stop_lsn)
        self.repos.append(repo)

    def backup_of(self, plan: RecoveryPlan) -> SeenBackup:
        for backup in self.catalog.backups:
            if (backup.label, backup.repository) == (plan.backup, plan.repository):
                return backup
        raise AgentError("; ".join([f"backup {plan.backup} is no longer available", *self.errors]))

    def discount_segment(self, name: str) -> None:
        """Treat a segment as missing if its only source is a damaged file."""
        if name in self._archived and len(self._fetchers[name]) == 1:
            self.catalog.segments.discard(name)

    def local_files(self) -> list[Path]:
        """Return the spool and pg_wal, without recycled segments."""
        paths = [*Spool(self.stanza).files(), *host.DATA.glob("pg_wal/[0-9A-F]*")]
        return [
            path for path in paths if not is_segment(path.name) or contains_named_segment(path, self.stanza)
        ]

    def add_files(self, paths: Iterable[Path]) -> None:
        for path in paths:
            if is_segment(path.name):
                self._add_segment(path.name, partial(shutil.copyfile, path))
            elif path.suffix == ".history":
                self._add_history(path.name, path.read_bytes)
            elif cutover := Cutover.parse(path.name):
                self.catalog.cutovers[cutover.timeline] = cutover

    def add_partial_segments(self) -> None:
        """Add the WAL after the last complete segment: `.partial` files, and what `backup.stream_wal` received."""
        for repo in (each for each in self.repos if each.number == host.settings().streamed):
            streamed = repo.list_files(f"stream/{host.system_identifier_of(self.stanza)}", recurse=True)
            for name, file in sorted(streamed.items()):
                if name.endswith(".history"):
                    self._add_history(name, partial(repo.read, file, raw=True))
                elif is_segment(name[:24]):
                    self._partial.append((name, partial(repo.download, file)))
        newest = max((*self._archived, *(name for name, _ in self._partial if is_segment(name))), default="")
        for name, fetch in sorted(self._partial, key=lambda each: each[0], reverse=True):
            segment = name[:24]
            if segment in self._archived or (name != segment and segment <= newest):
                continue
            if name == segment or self._extends_timeline(segment, fetch):
                self.catalog.segments.add(segment)
                self._fetchers[segment].insert(0, fetch)

    def _extends_timeline(self, name: str, fetch: Fetch) -> bool:
        """Return whether an incomplete segment adds to the end of its timeline; elsewhere it would hide a gap."""
        if any(each > name and each[:8] == name[:8] for each in self.catalog.segments):
            return False
        return self._last_commit_lsn(name, fetch) > max(
            (self._last_commit_lsn(name, f) for f in self._fetchers[name]), default=0
        )

    def _last_commit_lsn(self, name: str, fetch: Fetch) -> int:
        """Return the LSN of the last commit in an incomplete segment; 0 if it holds no WAL."""
        size = self.catalog.segment_size
        number = segment_number(name, size)
        with tempfile.TemporaryDirectory() as directory:
            fetch(path := Path(directory, segment_name(1, number, size)))
            # pg_receivewal creates the file before its first record
            if not contains_named_segment(path, self.stanza):
                return 0
            # 1: it may still hold the end of a record from the segment before
            return max(
                (each.lsn for each in _waldump(directory, number * size, (number + 1) * size)), default=1
            )

    def _add_segment(self, name: str, fetch: Fetch) -> None:
        self.catalog.segments.add(name)
        self._fetchers[name].append(fetch)

    def _add_history(self, name: str, read: Callable[[], bytes]) -> None:
        if timeline_of(name) not in self.catalog.histories:
            history = History.parse(timeline_of(name), read().decode(errors="replace"))
            self.catalog.histories = history.with_ancestors() | self.catalog.histories

    def fetch(self, name: str, target: Path) -> None:
        """Write a segment to `target` from the first source that delivers it."""
        errors = []
        fetchers: list[Fetch] = [*self._fetchers[name], partial(self._fetch_newly_archived, name)]
        for fetch in fetchers:
            try:
                fetch(target)
            except (AgentError, FileNotFoundError) as error:
                errors.append(str(error))
                continue
            if contains_named_segment(target, self.stanza, name):
                return
            errors.append("the file's WAL does not match its name")
        raise AgentError(f"cannot read WAL segment {name}: {errors[0]}")

    def _fetch_newly_archived(self, name: str, target: Path) -> None:
        """Fetch a segment that was local when it was listed, and has moved to the archive since."""
        for repo in self.repos:
            if name not in self.conflicts and (file := repo.find_archived_files([name]).get(name)):
                return repo.download(file, target)
        raise AgentError(f"{MISSING_WAL} it")

    def _read_records(self, history: History, number: int) -> list[WalRecord]:
        size = self.catalog.segment_size
        start, end = number * size, (number + 1) * size
        # The last record may continue in the next segment
        count = 2 if history.segment(number + 1, size) in self.catalog.segments else 1
        with tempfile.TemporaryDirectory() as directory:
            for each in range(number, number + count):  # pg_waldump cannot follow timelines
                self.fetch(history.segment(each, size), Path(directory, segment_name(1, each, size)))
            return [each for each in _waldump(directory, start, start + count * size) if each.lsn < end]


def _waldump(directory: str, start: int, end: int) -> list[WalRecord]:
    argv = ["pg_waldump", f"--path={directory}", "--rmgr=Transaction", "--rmgr=XLOG"]
    argv += [f"--start={format_lsn(start)}", f"--end={format_lsn(end)}"]
    done = subprocess.run(argv, env={**os.environ, "TZ": "UTC"}, capture_output=True, check=False)
    # Reaching the end of the WAL is an error too
    if done.returncode and not re.search(b"error in WAL record|could not find a valid record", done.stderr):
        raise AgentError(f"pg_waldump failed: {done.stderr.decode(errors='replace').strip()}")
    return parse_waldump(done.stdout.decode(errors="replace"))
