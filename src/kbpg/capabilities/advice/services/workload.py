"""The statements that the applications run, on any node."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from kbpg.on_host.history.scrub import ELLIPSIS, scrub

EXCERPT_LENGTH = 240


@dataclass(frozen=True)
class Statement:
    """A normalized statement. `seconds`, `rows` and `pages` are the totals of all calls on all `nodes`."""

    database: str
    role: str
    queryid: int
    text: str
    calls: int
    seconds: float
    rows: int
    pages: int
    nodes: tuple[str, ...] = ()

    @property
    def key(self) -> tuple[str, str, int]:
        return self.database, self.role, self.queryid

    @property
    def rows_per_call(self) -> float:
        return self.rows / self.calls

    @property
    def pages_per_call(self) -> float:
        return self.pages / self.calls

    @property
    def is_truncated(self) -> bool:
        return self.text.endswith(ELLIPSIS)

    @property
    def excerpt(self) -> str:
        """The text on one line. A long one loses its list of columns first."""
        text = " ".join(self.text.split())
        if len(text) > EXCERPT_LENGTH:
            text = _without_column_list(text)
        return text if len(text) <= EXCERPT_LENGTH else text[:EXCERPT_LENGTH] + ELLIPSIS

    def without_literals(self) -> Statement:
        """pg_stat_statements keeps comments, and sometimes literals."""
        return replace(self, text=scrub(self.text))

    def plus(self, other: Statement) -> Statement:
        return replace(
            self,
            calls=self.calls + other.calls,
            seconds=self.seconds + other.seconds,
            rows=self.rows + other.rows,
            pages=self.pages + other.pages,
            nodes=tuple(sorted({*self.nodes, *other.nodes})),
        )


def _without_column_list(text: str) -> str:
    verb = text.partition(" ")[0]
    for match in re.finditer(" from ", text, re.IGNORECASE):
        columns = text[: match.start()]
        if verb.lower() == "select" and columns.count("(") == columns.count(")"):
            return f"{verb} {ELLIPSIS}{text[match.start() :]}"
    return text


@dataclass(frozen=True)
class RecordedWorkload:
    """Each node's statements in the query history. If it `is_exclusive`, pg_stat_statements is not read."""

    statements: Sequence[Statement] = ()
    problems: Sequence[str] = ()
    is_exclusive: bool = False

    def merged_with(self, live: Iterable[Statement]) -> list[Statement]:
        """Return the totals over all nodes, the most time-consuming first.

        Both sources count the same calls, so for each node only the larger record of a statement is taken.
        """
        records = sorted([*self.statements, *live], key=lambda each: each.seconds)
        largest = {(each.key, each.nodes): each for each in records}
        totals: dict[tuple[str, str, int], Statement] = {}
        for statement in largest.values():
            earlier = totals.get(statement.key)
            totals[statement.key] = earlier.plus(statement) if earlier else statement
        return sorted(totals.values(), key=lambda each: each.seconds, reverse=True)


NO_HISTORY = RecordedWorkload()
