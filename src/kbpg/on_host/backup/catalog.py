"""What there is to restore from: backups, WAL segments, timelines, and the cutovers of earlier restores."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import Any

from kbpg.common.wal import (
    DEFAULT_SEGMENT_SIZE,
    History,
    history_name,
    parse_lsn,
    segment_name,
    segment_number,
    timeline_of,
)
from kbpg.on_host.protocol import AgentError

TEST_PASSED, TEST_FAILED = "proven", "proof-failed"
"""pgBackRest annotations that hold the result of a backup's restore test."""
SOURCE_REPLICA = "replica"
"""The annotation that names the replica from which a backup was read."""
OTHER_KEY = "are encrypted with another key than BACKUP_KEY"
DISK_FULL = "No space left on device"
EPOCH = datetime.fromtimestamp(0, UTC)
_MICROSECOND = timedelta(microseconds=1)


def format_time(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M:%S} UTC"


@dataclass(frozen=True)
class SeenBackup:
    """One backup. `size` is the data's and `stored` what it adds to the repository, in bytes.

    `error`: it contains pages with invalid checksums. `proven` is when it last passed a restore test, which took
    `proof_seconds`; `damaged` is why it failed one. `replica` is None if it was read from the primary.
    `references` are the backups that it depends on, and `incomplete` is why the repository cannot deliver its files.
    """

    label: str
    kind: str
    started: datetime
    ended: datetime
    timeline: int
    stop_lsn: int
    size: int
    stored: int
    repository: int = 1
    error: bool = False
    proven: datetime | None = None
    proof_seconds: float = 0.0
    damaged: str = ""
    start_lsn: int = 0
    start_segment: str = ""
    replica: str | None = None
    references: tuple[str, ...] = ()
    incomplete: str | None = None

    @classmethod
    def parse(cls, info: Mapping[str, Any]) -> SeenBackup:
        """Read one backup of `pgbackrest info --output=json`."""
        annotations = info.get("annotation") or {}
        test = json.loads(annotations.get(TEST_PASSED) or "{}")
        failure = str(annotations.get(TEST_FAILED) or "")
        return cls(
            label=str(info["label"]),
            kind="incremental" if info["type"] == "incr" else str(info["type"]),
            started=datetime.fromtimestamp(info["timestamp"]["start"], UTC),
            ended=datetime.fromtimestamp(info["timestamp"]["stop"], UTC),
            timeline=timeline_of(str(info["archive"]["stop"])),
            stop_lsn=parse_lsn(info["lsn"]["stop"]),
            size=int(info["info"]["size"]),
            stored=int((info["info"].get("repository") or {}).get("delta") or 0),
            repository=int(info["database"].get("repo-key") or 1),
            error=bool(info.get("error")),
            proven=datetime.fromisoformat(test["at"]) if test else None,
            proof_seconds=float(test.get("seconds") or 0),
            # Older agents also recorded the testing host's full disk, which says nothing about the backup
            damaged="" if DISK_FULL in failure else failure,
            start_lsn=parse_lsn(info["lsn"].get("start") or info["lsn"]["stop"]),
            start_segment=str(info["archive"].get("start") or ""),
            replica=annotations.get(SOURCE_REPLICA),
            references=tuple(map(str, info.get("reference") or ())),
        )

    @property
    def usable(self) -> bool:
        """Return whether nothing is known to be wrong with it."""
        return not (self.error or self.damaged or self.incomplete)

    @property
    def earliest_recovery_target(self) -> datetime:
        """Return the earliest recovery target: pgBackRest rounds the end time down to the second."""
        return self.ended + timedelta(seconds=1)


@dataclass(frozen=True)
class Position:
    """A WAL record, usually the last commit on a timeline: where it starts and when it was written."""

    timeline: int
    lsn: int
    time: datetime


@dataclass(frozen=True)
class Cutover:
    """A restore or undo: at `time` clients moved to `timeline`, from a history that ended at `previous`.

    The WAL does not record this, so it is archived as an empty file with these values in its name.
    `previous.lsn` is 0 if the end of that history is unknown.
    """

    timeline: int
    time: datetime
    previous: Position

    @property
    def file_name(self) -> str:
        time, last = ((each - EPOCH) // _MICROSECOND for each in (self.time, self.previous.time))
        return f"{self.timeline:08X}.cutover-{time}-{self.previous.timeline}-{self.previous.lsn}-{last}"

    @classmethod
    def parse(cls, name: str) -> Cutover | None:
        """Return the cutover that a file name records, if any."""
        found = re.fullmatch(r"[0-9A-F]{8}\.cutover-(\d+)-(\d+)-(\d+)-(\d+)", name)
        if not found:
            return None
        time, timeline, lsn, last = map(int, found.groups())
        previous = Position(timeline, lsn, EPOCH + last * _MICROSECOND)
        return cls(timeline_of(name), EPOCH + time * _MICROSECOND, previous)


@dataclass(frozen=True)
class Period:
    """The cluster served `history` from `start` until the cutover `end`, or until now."""

    history: History
    start: datetime
    end: Cutover | None


@dataclass
class Catalog:
    """The backups of one cluster, oldest first, and its WAL. `archived` is when each history file was uploaded."""

    backups: Sequence[SeenBackup] = ()
    segments: set[str] = field(default_factory=set)
    histories: dict[int, History] = field(default_factory=dict)
    archived: dict[int, datetime] = field(default_factory=dict)
    cutovers: dict[int, Cutover] = field(default_factory=dict)

    @cached_property
    def segment_size(self) -> int:
        """The WAL segment size that agrees with the first LSN and first segment of every backup."""
        for size in (DEFAULT_SEGMENT_SIZE, *(1 << bits for bits in range(20, 31))):
            if all(
                segment_name(b.timeline, b.start_lsn // size, size) == b.start_segment for b in self.backups
            ):
                return size
        return DEFAULT_SEGMENT_SIZE

    def history(self, timeline: int) -> History:
        """Return a timeline's history. Raises `AgentError` if its file is missing."""
        if timeline > 1 and timeline not in self.histories:
            raise AgentError(f"the WAL archive is missing {history_name(timeline)}")
        return self.histories.get(timeline, History(1))

    def newest_timeline(self) -> int:
        return max((1, *self.histories, *map(timeline_of, self.segments)))

    def backups_on(self, history: History) -> list[SeenBackup]:
        """Return the backups from which recovery can follow `history`."""
        return [each for each in self.backups if history.contains(each.timeline, each.stop_lsn)]

    def segments_on(self, history: History) -> list[int]:
        """Return the numbers of the available segments of `history`, ascending."""
        size = self.segment_size
        numbers = {segment_number(name, size) for name in self.segments}
        return sorted(number for number in numbers if history.segment(number, size) in self.segments)

    def first_missing_segment(self, history: History, lsn: int) -> int:
        """Return the number of the first segment that recovery from `lsn` would not find."""
        number = lsn // self.segment_size
        while history.segment(number, self.segment_size) in self.segments:
            number += 1
        return number

    def gaps(self, history: History) -> list[range]:
        """Return the missing segments between the oldest backup and the newest segment of `history`."""
        backups = self.backups_on(history)
        found = list[range]()
        if not backups:
            return found
        expected = min(each.start_lsn for each in backups) // self.segment_size
        for number in self.segments_on(history):
            if number > expected:
                found.append(range(expected, number))
            expected = max(expected, number + 1)
        return found

    def served_periods(self, history: History) -> Iterator[Period]:
        """Yield which history the cluster served when, newest first, beginning with the current `history`.

        A failover continues a period; a restore starts a new one.
        """
        end = None
        while True:
            start = next(filter(None, map(self._cutover_to, history.timelines)), None)
            yield Period(history, start.time if start else EPOCH, end)
            if start is None or start.previous.timeline not in {1, *self.histories}:
                return
            history = self.history(start.previous.timeline)
            end = start

    def _cutover_to(self, timeline: int) -> Cutover | None:
        """Return the cutover that started a timeline; infer it for restores that recorded none."""
        if timeline in self.cutovers or timeline not in self.archived:
            return self.cutovers.get(timeline)
        fork = self.history(timeline).lines[-1]
        previous = max(each for each in (fork.timeline, *self.archived) if each < timeline)
        # A restore has a recovery target, and an undo continues an older timeline; a failover does neither
        if fork.timeline == previous and fork.reason.startswith("no recovery target"):
            return None
        return Cutover(timeline, self.archived[timeline], Position(previous, 0, EPOCH))
