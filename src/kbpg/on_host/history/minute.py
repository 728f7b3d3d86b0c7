"""What is collected in memory until a minute ends."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from kbpg.common.units import MINUTE
from kbpg.on_host.history.model import Blocker, Statement


class Counters(NamedTuple):
    """The stored form of `Usage`. Integers take less space, and their differences are exact."""

    calls: int
    microseconds: int
    rows: int
    blocks_hit: int
    blocks_read: int
    temporary_bytes: int

    def plus(self, other: Counters) -> Counters:
        return Counters(*map(int.__add__, self, other))


@dataclass(frozen=True, slots=True)
class Entry:
    """An entry of pg_stat_statements. `since` changes when its counters start again."""

    since: float
    counters: Counters


@dataclass(frozen=True)
class Reading:
    """The contents of pg_stat_statements. `evictions` counts how often it discarded entries since `reset_at`."""

    entries: Mapping[Statement, Entry]
    evictions: int
    reset_at: float


class SlowCall(NamedTuple):
    """One execution, and how long it had run when it was sampled."""

    statement: Statement
    microseconds: int


@dataclass(frozen=True)
class Wait:
    statement: Statement
    wait_type: str
    wait_event: str


@dataclass(frozen=True)
class SessionGroup:
    """The sessions of one sample that have the same wait. `blocker` is that of the oldest."""

    wait: Wait
    sessions: int
    blocker: Blocker | None = None


@dataclass(frozen=True)
class LockWait:
    blocker: Blocker
    waiting: Statement


@dataclass
class Minute:
    node: str
    start: int
    recorded_seconds: int = 0
    usage: dict[Statement, Counters] = field(default_factory=dict)
    waits: Counter[Wait] = field(default_factory=Counter)
    lock_waits: Counter[LockWait] = field(default_factory=Counter)
    became_primary_at: int | None = None
    evictions: int = 0
    finished_calls: list[SlowCall] = field(default_factory=list)

    @property
    def end(self) -> int:
        return self.start + MINUTE

    def add_sample(self, groups: Iterable[SessionGroup], seconds: int) -> None:
        """Count a sample for the time since the previous one, so that slow sampling does not understate the load."""
        if seconds == 0:
            return
        self.recorded_seconds += seconds
        for group in groups:
            self.waits[group.wait] += group.sessions * seconds
            if group.blocker:
                self.lock_waits[LockWait(group.blocker, group.wait.statement)] += group.sessions * seconds

    def set_usage(self, before: Reading, after: Reading) -> None:
        """Count what ran between two readings. For an entry that may have been evicted, samples give a minimum."""
        self.evictions = after.evictions - (before.evictions if before.reset_at == after.reset_at else 0)
        sampled = sum_counters(
            (call.statement, Counters(1, call.microseconds, 0, 0, 0, 0)) for call in self.finished_calls
        )
        usage = sampled if self.evictions else {}
        for statement, entry in after.entries.items():
            if increase := _increase(before.entries.get(statement), entry):
                usage[statement] = increase
            elif statement not in usage or usage[statement].microseconds <= entry.counters.microseconds:
                usage[statement] = entry.counters
            else:
                calls = max(usage[statement].calls, entry.counters.calls)
                usage[statement] = entry.counters._replace(
                    calls=calls, microseconds=usage[statement].microseconds
                )
        self.usage = {statement: counters for statement, counters in usage.items() if counters.calls}


def sum_counters(parts: Iterable[tuple[Statement, Counters]]) -> dict[Statement, Counters]:
    sums: dict[Statement, Counters] = {}
    for statement, counters in parts:
        sums[statement] = sums[statement].plus(counters) if statement in sums else counters
    return sums


def _increase(before: Entry | None, after: Entry) -> Counters | None:
    """Return None if the entry is new, or its counters have started again."""
    if before is None or before.since != after.since:
        return None
    difference = Counters(*map(int.__sub__, after.counters, before.counters))
    # Before PostgreSQL 17, only a decrease shows that a single entry was evicted or reset
    return None if min(difference) < 0 else difference
