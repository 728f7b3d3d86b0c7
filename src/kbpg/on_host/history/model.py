"""What the query history holds. A point in time is in whole seconds since the epoch, by the clock of its node."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from kbpg.common.units import DAY, HOUR, MINUTE

PERIOD_LENGTHS = (MINUTE, 10 * MINUTE, HOUR, DAY)
"""Everything is added to one period of each length. The shorter ones expire sooner."""
CPU = "CPU"
"""The wait type and the wait event of an active session that is not waiting."""
OTHER_QUERYID = 0
"""Stands for the cheaper statements of a role that has too many different ones. PostgreSQL never assigns it."""


@dataclass(frozen=True, order=True)
class TimeRange:
    """`end` is excluded."""

    start: int
    end: int

    @property
    def seconds(self) -> int:
        return self.end - self.start

    def overlaps(self, other: TimeRange) -> bool:
        return self.start < other.end and other.start < self.end

    def contains(self, other: TimeRange) -> bool:
        return self.start <= other.start and other.end <= self.end


class Period(NamedTuple):
    """The unit of storage. It is a tuple because a reply lists thousands; `id` is valid only on one host."""

    id: int
    node: str
    start: int
    length: int
    recorded_seconds: int

    @property
    def range(self) -> TimeRange:
        return TimeRange(self.start, self.start + self.length)


@dataclass(frozen=True)
class Statement:
    """`text` has no literals or comments, and is None if PostgreSQL no longer had it.

    A session that waits for a table lock is usually still parsing, and has a text but no `queryid`.
    For a background process such as autovacuum, `role` is its backend type.
    """

    role: str
    database: str
    queryid: int | None
    text: str | None

    @property
    def key(self) -> Statement:
        """Return what identifies it. Nodes may have different texts for one queryid."""
        return self if self.queryid is None else Statement(self.role, self.database, self.queryid, None)


@dataclass(frozen=True)
class Usage:
    """Counters of pg_stat_statements. The blocks are shared blocks."""

    calls: int = 0
    total_seconds: float = 0.0
    rows: int = 0
    blocks_hit: int = 0
    blocks_read: int = 0
    temporary_bytes: int = 0

    @property
    def mean_seconds(self) -> float:
        return self.total_seconds / self.calls if self.calls else 0.0

    def __add__(self, other: Usage) -> Usage:
        return Usage(**{name: value + getattr(other, name) for name, value in vars(self).items()})


@dataclass(frozen=True)
class StatementTotal:
    node: str
    statement: Statement
    usage: Usage


@dataclass(frozen=True)
class StatementPoint:
    node: str
    range: TimeRange
    recorded_seconds: int
    usage: Usage


@dataclass(frozen=True)
class LoadPoint:
    """`seconds` has the time that sessions spent in each wait type."""

    node: str
    range: TimeRange
    recorded_seconds: int
    seconds: dict[str, int]


@dataclass(frozen=True)
class WaitTotal:
    """`seconds` is summed over sessions, and estimated from samples."""

    node: str
    statement: Statement
    wait_type: str
    wait_event: str
    seconds: int


@dataclass(frozen=True)
class Blocker:
    """A session that others waited for. `statement` is its latest one, which need not have taken the lock.

    A prepared transaction has the pid 0.
    """

    pid: int
    application: str
    state: str
    statement: Statement


@dataclass(frozen=True)
class Blocking:
    """Sessions that ran `waiting` spent `seconds` in a lock queue with `blocker` at its head, all within `range`."""

    node: str
    blocker: Blocker
    waiting: Statement
    range: TimeRange
    seconds: int


class WaitShare(NamedTuple):
    """`statement` is a position in `Breakdown.statements`. It is a tuple because a reply lists thousands."""

    statement: int
    wait_type: str
    wait_event: str
    seconds: int


class BlockerShare(NamedTuple):
    """A `Blocker`, and how long others waited for it. `statement` is as in `WaitShare`."""

    statement: int
    pid: int
    application: str
    state: str
    seconds: int


@dataclass(frozen=True)
class PeriodBreakdown:
    """`load` is complete, but `waits` and `blockers` are only the largest."""

    load: LoadPoint
    waits: list[WaitShare]
    blockers: list[BlockerShare]


@dataclass(frozen=True)
class Breakdown:
    """What caused the load of each period. The texts of the `statements` are shortened.

    `shape_ids` has an id for each of them, which all collectors share for the variants of a statement.
    """

    statements: list[Statement]
    periods: list[PeriodBreakdown]
    shape_ids: list[int | None] = field(default_factory=list)
