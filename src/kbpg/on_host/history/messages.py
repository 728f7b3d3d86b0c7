"""The collector's requests and replies. A collector stays on its host, so give each new field a default."""

from __future__ import annotations

from dataclasses import dataclass, field

from kbpg.on_host.history.model import (
    Blocking,
    Breakdown,
    LoadPoint,
    Period,
    StatementPoint,
    StatementTotal,
    WaitTotal,
)
from kbpg.on_host.protocol import Reply, Request


class HistoryRequest(Request[Reply]):
    timeout = 120.0


@dataclass(frozen=True, order=True)
class PrimarySighting:
    """A collector connected to the primary, or saw its promotion."""

    at: int
    node: str


@dataclass(frozen=True)
class Contents:
    """`evictions` has the count for each period with any, by its id."""

    periods: list[Period]
    primaries: list[PrimarySighting]
    evictions: dict[str, int] = field(default_factory=dict)


class ListContents(HistoryRequest[Contents]):
    command = "contents"
    timeout = 20.0


@dataclass(frozen=True)
class StatementFilter:
    """None matches everything. `variants` are further queryids that match."""

    queryid: int | None = None
    role: str | None = None
    database: str | None = None
    variants: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Selection:
    period_ids: list[int]
    statements: StatementFilter


@dataclass(frozen=True)
class SelectionRequest(HistoryRequest[Reply]):
    selection: Selection


class ReadStatements(SelectionRequest[list[StatementTotal]]):
    command = "statements"


class ReadSeries(SelectionRequest[list[StatementPoint]]):
    command = "series"


class ReadLoad(SelectionRequest[list[LoadPoint]]):
    command = "load"


class ReadWaits(SelectionRequest[list[WaitTotal]]):
    command = "waits"


class ReadBlocking(SelectionRequest[list[Blocking]]):
    command = "blocking"


class ReadBreakdown(SelectionRequest[Breakdown]):
    command = "breakdown"
