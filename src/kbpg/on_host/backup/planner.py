"""Choose the backup, timeline and stop position for a recovery target, and compute the recovery window.

Left alone, PostgreSQL follows the newest timeline and treats a missing segment as the end of the WAL. Both lose
transactions without an error. So every plan names its timeline, and a stop position that recovery must reach.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

from kbpg.common.wal import History, format_lsn, parse_lsn, segment_name
from kbpg.on_host.backup.catalog import Catalog, Period, Position, SeenBackup, format_time
from kbpg.on_host.protocol import AgentError

MISSING_WAL = "the WAL archive is missing"


@dataclass(frozen=True)
class Target:
    """A recovery target. `value` is an ISO time, a backup label, an LSN, a transaction ID or a restore point.

    `repository_time` is the `as_of` of the `Repo` to read.
    """

    kind: Literal["latest", "time", "backup", "lsn", "xid", "name"] = "latest"
    value: str = ""
    exclusive: bool = False
    allow_damaged: bool = False
    repository_time: str | None = None

    def __str__(self) -> str:
        if self.kind == "latest":
            return "the latest commit"
        if self.kind == "time":
            return format_time(datetime.fromisoformat(self.value))
        noun = {"backup": "backup", "lsn": "LSN", "xid": "transaction", "name": "restore point"}[self.kind]
        return f"{'just before ' if self.exclusive else ''}{noun} {self.value}"


@dataclass(frozen=True)
class RecoveryPlan:
    """Restore `backup` and follow `timeline` to `time`, or else to the record at `lsn`.

    An `lsn` before the end of the backup means: stop as soon as the data is consistent.
    """

    backup: str
    repository: int
    size: int
    timeline: int
    lsn: int = 0
    exclusive: bool = False
    time: str = ""


@dataclass(frozen=True)
class WalRecord:
    """The end of a transaction (`xid`, `time`) or a restore point (`name`)."""

    lsn: int
    xid: int = 0
    time: datetime | None = None
    name: str | None = None


@dataclass(frozen=True)
class Planner:
    """Plans recovery from `catalog`. `read` returns the records that start in a segment, given its number."""

    catalog: Catalog
    read: Callable[[History, int], Sequence[WalRecord]]

    def records_backward(self, history: History, start: int, end: int) -> Iterator[WalRecord]:
        """Yield the available records with `start <= lsn < end`, newest first."""
        size = self.catalog.segment_size
        for number in reversed(self.catalog.segments_on(history)):
            if start // size <= number <= (end - 1) // size:
                yield from (each for each in reversed(self.read(history, number)) if start <= each.lsn < end)

    def last_commit(self, history: History, end: int = 1 << 64) -> Position:
        """Return the last commit before the LSN `end`, or the end of a backup that was taken after that commit."""
        every = [each for each in self.catalog.backups_on(history) if each.stop_lsn <= end]
        newest = max((each for each in every if each.usable), key=lambda each: each.stop_lsn, default=None)
        for record in self.records_backward(history, newest.stop_lsn if newest else 0, end):
            if record.time:
                return Position(history.timeline, record.lsn, record.time)
        newest = newest or max(every, key=lambda each: each.stop_lsn, default=None)  # for --allow-damaged
        if newest is None:
            raise AgentError("there is no backup to restore from")
        return Position(history.timeline, newest.stop_lsn - 1, newest.ended)

    def end_of_wal(self, history: History) -> Position:
        """Return the last available commit of `history`. Raises `AgentError` if a later gap may hide another."""
        size = self.catalog.segment_size
        end = 1 << 64
        newest = max(self.catalog.segments_on(history), default=0)
        # The segments before the last fork were complete, so they must all be there
        required = max(newest, history.forks[-1].lsn // size if history.forks else 0)
        # Until the first segment of a timeline is archived, the WAL up to its fork is only in its parent's file
        while history.forks and newest < history.forks[-1].lsn // size:
            fork = history.forks[-1]
            history = self.catalog.history(fork.timeline)
            end = fork.lsn
            if segment_name(fork.timeline, fork.lsn // size, size) in self.catalog.segments:
                newest = fork.lsn // size
        found = self.last_commit(history, end)
        if self.catalog.first_missing_segment(history, found.lsn) < required:
            # No plan reaches this position, so `latest` reports the gap and earlier targets still work
            return Position(history.timeline, required * size, found.time)
        return found

    def plan(self, target: Target, timeline: int, now: Position | None = None) -> RecoveryPlan:
        """Plan recovery for a cluster that is on `timeline`; `now` is a commit that its primary has just made.

        Raises `AgentError` if the target cannot be reached.
        """
        if target.kind == "backup":
            return self._plan_to_backup(target.value)
        if not self.catalog.backups:
            raise AgentError("there is no backup to restore from")
        history = self.catalog.history(timeline)
        if target.kind == "time":
            return self._plan_to_time(target, history, now)
        end = now or self.end_of_wal(history)
        history = self.catalog.history(end.timeline)
        lsn = end.lsn if target.kind == "latest" else self._find_target_lsn(target, history)
        if now and lsn > now.lsn:
            raise AgentError(f"{target} is past the end of the WAL, {format_lsn(now.lsn)}")
        backup = self._newest_backup(target, history, lambda each: each.stop_lsn <= lsn + 1)
        return self._plan_to_lsn(backup, history, lsn, exclusive=target.exclusive)

    def _plan_to_backup(self, label: str) -> RecoveryPlan:
        named = [each for each in self.catalog.backups if each.label == label]
        if not named:
            raise AgentError(f"there is no backup {label}")
        backup = max(named, key=lambda each: each.usable)
        return self._plan_to_lsn(backup, self.catalog.history(backup.timeline), 0)

    def _find_target_lsn(self, target: Target, history: History) -> int:
        if target.kind == "lsn":
            return parse_lsn(target.value)
        start = min(each.stop_lsn for each in self.catalog.backups)
        for record in self.records_backward(history, start, 1 << 64):
            if target.kind == "name" and record.name == target.value:
                return record.lsn
            # pg_current_xact_id() includes the epoch; the WAL does not
            if target.kind == "xid" and record.xid == int(target.value) & 0xFFFFFFFF:
                return record.lsn
        raise AgentError(f"{Target(target.kind, target.value)} is not in the WAL since the oldest backup")

    def _plan_to_time(self, target: Target, current: History, now: Position | None) -> RecoveryPlan:
        time = datetime.fromisoformat(target.value)
        period = next((each for each in self.catalog.served_periods(current) if each.start <= time), None)
        if period is None:
            raise AgentError(f"no backup is older than {target}")
        history = period.history
        end = _known_last_commit(period, now)
        backup = self._newest_backup(target, history, lambda each: each.earliest_recovery_target <= time)
        if end and end.time <= time:
            return self._plan_to_lsn(backup, history, end.lsn)
        # Recovery stops before the first commit after the target, so it must be able to read one
        last = end or self.end_of_wal(history)
        history = self.catalog.history(last.timeline)
        limit = self.catalog.first_missing_segment(history, backup.start_lsn) * self.catalog.segment_size
        gap = limit <= last.lsn
        if gap and (limit < backup.stop_lsn or (last := self.last_commit(history, limit)).time < time):
            raise self._missing_wal_error(backup, history)
        if last.time < time:
            raise AgentError(
                f"cannot verify that the WAL is complete up to {target}: its last commit is from "
                f"{format_time(last.time)}; choose an earlier target{'' if period.end else ', or `latest`'}"
            )
        if gap or not end:  # `last` may be the end of a later backup, and not a commit
            commits = (
                each for each in self.records_backward(history, backup.stop_lsn, last.lsn + 1) if each.time
            )
            final = next(commits, WalRecord(0))
            if final.time is None or final.time <= time:
                return self._plan_to_lsn(backup, history, final.lsn)
        return RecoveryPlan(backup.label, backup.repository, backup.size, history.timeline, time=target.value)

    def _newest_backup(
        self, target: Target, history: History, precedes: Callable[[SeenBackup], bool]
    ) -> SeenBackup:
        older = list(filter(precedes, self.catalog.backups_on(history)))
        allowed = [each for each in older if each.usable or (target.allow_damaged and not each.damaged)]
        if allowed:
            return max(allowed, key=lambda each: (not each.incomplete, each.stop_lsn))
        if any(not (each.damaged or each.incomplete) for each in older):
            raise AgentError(f"every backup before {target} has corrupt pages; --allow-damaged restores one")
        if any(not each.damaged for each in older):
            raise AgentError(f"every backup before {target} has damaged files; --allow-damaged tries one")
        if older:
            raise AgentError(f"every backup before {target} has failed its restore test")
        earliest = format_time(min(each.earliest_recovery_target for each in self.catalog.backups))
        raise AgentError(f"no backup is older than {target}; the oldest backup is from {earliest}")

    def _plan_to_lsn(
        self, backup: SeenBackup, history: History, lsn: int, *, exclusive: bool = False
    ) -> RecoveryPlan:
        needed = max(lsn, backup.stop_lsn - 1) // self.catalog.segment_size
        if self.catalog.first_missing_segment(history, backup.start_lsn) <= needed:
            raise self._missing_wal_error(backup, history)
        return RecoveryPlan(backup.label, backup.repository, backup.size, history.timeline, lsn, exclusive)

    def _missing_wal_error(self, backup: SeenBackup, history: History) -> AgentError:
        size = self.catalog.segment_size
        missing = self.catalog.first_missing_segment(history, backup.start_lsn)
        message = f"{MISSING_WAL} segment {history.segment(missing, size)}"
        if missing * size < backup.stop_lsn:
            return AgentError(f"{message}, without which backup {backup.label} is inconsistent")
        last = self.last_commit(history, missing * size)
        return AgentError(
            f"{message}: recovery from backup {backup.label} ends at {format_time(last.time)} "
            f"(--to lsn:{format_lsn(last.lsn)})"
        )

    def recovery_window(self, timeline: int, now: Position | None) -> list[tuple[datetime, datetime | None]]:
        """Return the time ranges that can be restored, oldest first; the last one may end at None: now."""
        merged: list[tuple[datetime, datetime | None]] = []
        for period in reversed(list(self.catalog.served_periods(self.catalog.history(timeline)))):
            for start, end in self._restorable_ranges(period, now):
                joins = merged and start <= (merged[-1][1] or start)
                merged.append((merged.pop()[0] if joins else start, end))
        return merged

    def _restorable_ranges(
        self, period: Period, now: Position | None
    ) -> Iterator[tuple[datetime, datetime | None]]:
        history = period.history
        known = _known_last_commit(period, now)
        limit = 0
        for backup in self.catalog.backups_on(history):
            if not backup.usable or backup.start_lsn < limit:
                continue
            limit = self.catalog.first_missing_segment(history, backup.start_lsn) * self.catalog.segment_size
            if limit < backup.stop_lsn:
                continue
            start = max(backup.earliest_recovery_target, period.start)
            end = period.end.time if period.end else None
            if known is None or limit <= known.lsn:
                last = self.last_commit(history, limit).time
                end = min(last, end or last)
            if end is None or start < end:
                yield start, end

    def describe_gaps(self, timeline: int, now: Position | None = None) -> Iterator[dict[str, Any]]:
        """Yield the missing segments of a timeline's history, and the time that cannot be restored without them."""
        history = self.catalog.history(timeline)
        size = self.catalog.segment_size
        backups = [each for each in self.catalog.backups_on(history) if each.usable]
        for gap in self.catalog.gaps(history):
            if now and gap.start * size > now.lsn:
                break  # written since pg_wal was listed, and uploads finish in any order
            before = any(each.stop_lsn <= gap.start * size for each in backups)
            after = [each.earliest_recovery_target for each in backups if each.start_lsn >= gap.stop * size]
            yield {
                "first": history.segment(gap[0], size),
                "last": history.segment(gap[-1], size),
                "from": self.last_commit(history, gap.start * size).time.isoformat() if before else None,
                "to": min(after).isoformat() if after else None,
            }


def _known_last_commit(period: Period, now: Position | None) -> Position | None:
    """Return the last commit of a period, if it is certain that there was no later one."""
    if period.end is None:
        return now
    return period.end.previous if period.end.previous.lsn else None
