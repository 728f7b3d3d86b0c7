"""Compare the statements of a time range with those of an earlier one, the baseline."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import groupby

from kbpg.capabilities.history.statements import StatementCost, sum_by_group
from kbpg.capabilities.history.timeline import UsageInterval
from kbpg.on_host.history.model import StatementTotal, TimeRange, Usage
from kbpg.on_host.history.variants import group_variants

SLOWER_FACTOR = 1.5
MORE_CALLS_FACTOR = 2.0
MIN_ADDED_SECONDS = 1.0
MIN_ADDED_SHARE = 0.001
"""A change is noise unless it adds this share of the range's duration: 3.6 s in an hour."""
MIN_EPISODE_SHARE = 0.05
"""An episode's intervals have this share of the time added per call, so that jitter does not date it too early."""


class ChangeKind(StrEnum):
    SLOWER = "slower"
    MORE_CALLS = "more calls"
    NEW = "new"


@dataclass(frozen=True)
class Workload:
    totals: Sequence[StatementTotal]
    recorded_seconds: int


@dataclass(frozen=True)
class Baseline:
    usage: Usage
    recorded_seconds: int

    @property
    def calls_per_second(self) -> float:
        return self.usage.calls / self.recorded_seconds

    def added_seconds(self, kind: ChangeKind, usage: Usage, recorded_seconds: int) -> float:
        """Return the execution time that this kind of change has added to `usage`; 0 if there is no such change."""
        if not self.usage.calls:
            return usage.total_seconds if kind is ChangeKind.NEW else 0.0
        normal_mean = self.usage.mean_seconds
        normal_calls = self.calls_per_second * recorded_seconds
        if kind is ChangeKind.SLOWER and usage.mean_seconds >= SLOWER_FACTOR * normal_mean:
            return (usage.mean_seconds - normal_mean) * usage.calls
        if kind is ChangeKind.MORE_CALLS and usage.calls >= MORE_CALLS_FACTOR * max(normal_calls, 1):
            without_slowdown = min(usage.total_seconds, usage.calls * normal_mean)
            return max(0.0, without_slowdown - normal_calls * normal_mean)
        return 0.0


@dataclass(frozen=True)
class Change:
    """`episode` is the worst one. It `has_ended` if the statement was normal afterwards."""

    kind: ChangeKind
    cost: StatementCost
    baseline: Baseline
    added_seconds: float
    episode: UsageInterval | None = None
    has_ended: bool = False


def find_changes(before: Workload, current: Workload) -> list[Change]:
    """Return the changes that matter, by descending added time."""
    groups = group_variants(total.statement for total in [*current.totals, *before.totals])
    earlier_costs = sum_by_group(before.totals, groups)
    by_queryid = {cost.statement.key: cost.usage for cost in earlier_costs}
    # A statement gets another queryid when its table is recreated, and with a major upgrade
    by_text = {
        replace(cost.statement, queryid=None): cost.usage for cost in earlier_costs if cost.statement.text
    }
    threshold = max(MIN_ADDED_SECONDS, MIN_ADDED_SHARE * current.recorded_seconds)
    changes = []
    for cost in sum_by_group(current.totals, groups):
        earlier = by_queryid.get(cost.statement.key) or by_text.get(replace(cost.statement, queryid=None))
        baseline = Baseline(earlier or Usage(), before.recorded_seconds)
        added = {
            kind: baseline.added_seconds(kind, cost.usage, current.recorded_seconds) for kind in ChangeKind
        }
        total_added = sum(added.values())
        if total_added >= threshold:
            main_kind = max(added, key=added.__getitem__)
            changes.append(Change(main_kind, cost, baseline, total_added))
    return sorted(changes, key=lambda change: -change.added_seconds)


def with_episode(change: Change, course: Sequence[UsageInterval], time_range: TimeRange) -> Change:
    """Find the run of abnormal intervals that added most time within the range. It may have begun earlier."""
    # An interval without calls says nothing about the statement's speed
    relevant = [
        interval for interval in course if interval.usage.calls or change.kind is ChangeKind.MORE_CALLS
    ]

    def added_in(interval: UsageInterval) -> float:
        return change.baseline.added_seconds(change.kind, interval.usage, interval.recorded_seconds)

    def added_within_range(episode: list[UsageInterval]) -> float:
        return sum(added_in(interval) for interval in episode if interval.range.overlaps(time_range))

    def is_abnormal(interval: UsageInterval) -> bool:
        added_per_call = change.added_seconds / change.cost.usage.calls
        return added_in(interval) > MIN_EPISODE_SHARE * added_per_call * interval.usage.calls

    episodes = [list(run) for abnormal, run in groupby(relevant, is_abnormal) if abnormal]
    if not episodes:
        return change
    worst = max(episodes, key=added_within_range)
    span = TimeRange(worst[0].range.start, worst[-1].range.end)
    episode = UsageInterval(
        span,
        sum(interval.recorded_seconds for interval in course if span.contains(interval.range)),
        sum((interval.usage for interval in worst), Usage()),
    )
    return replace(change, episode=episode, has_ended=worst[-1] is not relevant[-1])
