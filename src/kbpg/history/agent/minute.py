"""What is collected in memory until a minute ends."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from kbpg.history.agent.model import MINUTE, Blocker, Statement


class Counters(NamedTuple):
    """The stored form of `Usage`. Integers take less space, and their differences are exact."""

    calls: int
    microseconds: int
    rows: int
    blocks_hit: int
    blocks_read: int
    temporary_bytes: int


@dataclass(frozen=True, slots=True)
class Entry:
    """An entry of pg_stat_statements. `since` changes when its counters start again."""

    since: float
    counters: Counters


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


def usage_between(
    before: Mapping[Statement, Entry], after: Mapping[Statement, Entry]
) -> dict[Statement, Counters]:
    """Return the usage of the statements that ran between two readings of pg_stat_statements."""
    increases = ((statement, _increase(before.get(statement), entry)) for statement, entry in after.items())
    return {statement: increase for statement, increase in increases if increase.calls}


def _increase(before: Entry | None, after: Entry) -> Counters:
    if before is None or before.since != after.since:
        return after.counters
    difference = Counters(*map(int.__sub__, after.counters, before.counters))
    # Before PostgreSQL 17, only a decrease shows that a single entry was evicted or reset
    return after.counters if min(difference) < 0 else difference
