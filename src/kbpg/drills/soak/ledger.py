"""The ledger: which rows the cluster held at any point in time, across restores and undos.

All times are Unix times of the server's clock, which is the clock that recovery targets refer to.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from random import Random

from kbpg.common.errors import KbpgError
from kbpg.drills.workload import Attempt, AttemptOutcome

Row = tuple[int, int]
"""A client's number and its sequence number."""
ROUNDING = 1e-5
"""Seconds by which a time may change between a float and PostgreSQL's microseconds."""


def format_timestamp(at: float) -> str:
    """Return a time as `restore --to` accepts it."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="microseconds")


@dataclass(frozen=True)
class Commit:
    """A row that committed between `earliest` and `latest`. Without a `timeline`, the outcome is unknown."""

    row: Row
    earliest: float
    latest: float = inf
    timeline: int | None = None


def commits_of(attempts: Iterable[Attempt]) -> Iterator[Commit]:
    """Yield the commits among one client's attempts, which are in order.

    The server reports the time of the last INSERT. The commit follows it within the time that the client waited.
    """
    previous = -inf
    for attempt in attempts:
        rows = [(attempt.client, n) for n in attempt.row_numbers]
        if attempt.outcome is AttemptOutcome.ACKNOWLEDGED:
            previous = attempt.at
            latest = attempt.at + (attempt.ended - attempt.begun - attempt.held)
            yield from (Commit(row, attempt.at, latest, attempt.timeline) for row in rows)
        elif attempt.outcome is AttemptOutcome.UNKNOWN:
            yield from (Commit(row, previous) for row in rows)


@dataclass(frozen=True)
class Cutover:
    """A restore to `target` that was `started` while clients wrote on `timeline`.

    Without a target it is an undo, which returns to the data that the previous cutover replaced.
    """

    started: float
    timeline: int
    target: float | None


@dataclass(frozen=True)
class Branch:
    """The acknowledged commits between two cutovers, in order.

    `origin` is the point in time whose data they were added to: `-inf` for the empty table, and `inf` after an undo,
    which continues the branch before the previous one from its end.
    """

    origin: float
    commits: Sequence[Commit]

    @property
    def first_commit_time(self) -> float:
        """Return the earliest time at which this branch is known to have served clients."""
        return self.commits[0].earliest

    @property
    def last_commit_time(self) -> float:
        """Return the latest time at which this branch is known to have served clients."""
        return self.commits[-1].earliest


class Ledger:
    """A snapshot of what clients were told. Raises `KbpgError` unless they have committed after each cutover."""

    def __init__(
        self,
        commits: Iterable[Commit],
        cutovers: Sequence[Cutover] = (),
        inexact: Sequence[tuple[float, float]] = (),
    ) -> None:
        """`inexact` are periods that must not be recovery targets."""
        self._inexact = inexact
        ordered = sorted(commits, key=lambda commit: commit.earliest)
        self._unknown = [commit for commit in ordered if commit.timeline is None]
        self._acknowledged = rest = [commit for commit in ordered if commit.timeline is not None]
        self._branches: list[Branch] = []
        origin = -inf
        for cutover in cutovers:
            split = _first_commit_index_after(cutover, rest)
            self._branches.append(Branch(origin, rest[:split]))
            origin = inf if cutover.target is None else cutover.target
            rest = rest[split:]
        self._branches.append(Branch(origin, rest))

    def expected_rows(self, at: float) -> tuple[set[Row], set[Row]]:
        """Return the rows that must exist at a point in time, and all that may. `inf` is the latest data."""
        required = set[Row]()
        allowed = {each.row for each in self._unknown if each.earliest <= at}
        index = self._branch_index_at(at)
        while at > -inf:
            branch = self._branches[index]
            required.update(each.row for each in branch.commits if each.latest < at - ROUNDING)
            allowed.update(each.row for each in branch.commits if each.earliest <= at + ROUNDING)
            at = branch.origin
            index = index - 2 if at == inf else self._branch_index_at(at)
        return required, allowed

    def mismatches(self, rows: Sequence[Row], since: float, until: float) -> list[str]:
        """Return how `rows` differ from the data at some time between `since` and `until`, both on one branch."""
        (required, _), (_, allowed) = self.expected_rows(since), self.expected_rows(until)
        wrong = {
            "lost": required.difference(rows),
            "extra": set(rows) - allowed,
            "duplicate": {row for row, copies in Counter(rows).items() if copies > 1},
        }
        return [f"{kind} rows: {self._describe_rows(found)}" for kind, found in wrong.items() if found]

    def random_target(self, random: Random, since: float, until: float) -> float:
        """Return a recovery target in this range, but not during a cutover, when either branch would be correct."""
        spans = [
            (max(since, branch.first_commit_time), min(until, branch.last_commit_time))
            for branch in self._branches
        ]
        for first, last in self._inexact:
            spans = [
                part for start, end in spans for part in ((start, min(end, first)), (max(start, last), end))
            ]
        spans = [(start, end) for start, end in spans if start < end]
        ((start, end),) = random.choices(spans, [end - start for start, end in spans])
        return random.uniform(start, end)

    def _branch_index_at(self, at: float) -> int:
        return sum(branch.first_commit_time <= at for branch in self._branches[1:])

    def _describe_rows(self, rows: Collection[Row]) -> str:
        text = f"{len(rows)}, such as (client, n) = {min(rows)}"
        if known := [commit for commit in self._acknowledged if commit.row in rows]:
            first, last = (
                f"{format_timestamp(each.earliest)} (timeline {each.timeline})"
                for each in (known[0], known[-1])
            )
            text += f", written from {first} to {last}"
        return text


def _first_commit_index_after(cutover: Cutover, commits: Sequence[Commit]) -> int:
    for index, commit in enumerate(commits):
        if commit.earliest > cutover.started and commit.timeline != cutover.timeline:
            return index
    raise KbpgError(f"clients still write on timeline {cutover.timeline} after the cutover")
