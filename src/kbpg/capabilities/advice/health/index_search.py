"""Choose few and narrow indexes that make a workload clearly cheaper."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from kbpg.capabilities.advice.health.model import Database
from kbpg.capabilities.advice.services.candidates import Candidate, Scan
from kbpg.capabilities.advice.services.hypothetical import Trial, try_indexes
from kbpg.capabilities.advice.services.plans import PlannedStatement
from kbpg.capabilities.advice.services.typical_values import with_typical_value
from kbpg.capabilities.advice.services.workload import Statement

MIN_GAIN = 2
"""The factor by which a statement's cost must fall."""
TOLERATED_FACTOR = 1.5
TOLERATED_COST = 10
"""Fewer or narrower indexes are preferred while the cost is at most the best one times the factor, plus this."""


@dataclass(frozen=True)
class Improvement:
    """`before` may have a typical value in place of a parameter, so only `statement` may be shown."""

    statement: Statement
    before: PlannedStatement
    after: Trial

    @property
    def saved_seconds(self) -> float:
        return self.statement.seconds * (1 - self.after.cost / self.before.cost)


class IndexSearch:
    """Takes the most time-consuming statements first. Methods raise `psycopg.Error`."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.improvements: list[Improvement] = []

    @property
    def chosen(self) -> list[Candidate]:
        return list(dict.fromkeys(index for each in self.improvements for index in each.after.used))

    def improve(self, planned: PlannedStatement, scans: Sequence[Scan]) -> bool:
        """Look for indexes that help these scans of a statement, and return whether there are any."""
        candidates = list(dict.fromkeys(each for scan in scans for each in scan.candidates()))
        if not candidates:
            return False
        typical = with_typical_value(self._database.primary, planned)
        before = self._database.planner.plan(typical) if typical else planned
        best = self._try(before, candidates)
        if not best.used or before.cost <= best.cost * MIN_GAIN + TOLERATED_COST:
            return False
        after = self._simplify(before, best, _tolerated_cost(before, best))
        self.improvements.append(Improvement(planned.statement, before, after))
        return True

    def remove_redundant_indexes(self) -> None:
        """Give up each index whose statements do about as well with the others, the least valuable first."""
        for index in reversed(self.chosen):
            others = [each for each in self.chosen if each.table == index.table and each != index]
            if others and (improvements := self._improvements_without(index, others)):
                self.improvements = improvements

    def _improvements_without(
        self, index: Candidate, others: Sequence[Candidate]
    ) -> list[Improvement] | None:
        substitutes = [each for each in others if index.has_expression or not each.has_expression]
        is_covered = any(index.is_prefix_of(each) for each in substitutes)
        improvements = []
        for improvement in self.improvements:
            after = improvement.after
            if index in after.used:
                kept = [each for each in after.used if each != index and each not in substitutes]
                after = self._try(improvement.before, kept + substitutes)
                still_helps = after.cost <= improvement.before.cost / MIN_GAIN
                is_as_good = after.cost <= _tolerated_cost(improvement.before, improvement.after)
                if not is_as_good and not (is_covered and still_helps):
                    return None
            improvements.append(replace(improvement, after=after))
        return improvements

    def _simplify(self, before: PlannedStatement, trial: Trial, tolerated_cost: float) -> Trial:
        for indexes in _simpler_sets(list(trial.used)):
            simpler = self._try(before, indexes)
            if simpler.cost <= tolerated_cost:
                return self._simplify(before, simpler, tolerated_cost)
        return trial

    def _try(self, before: PlannedStatement, indexes: Sequence[Candidate]) -> Trial:
        return try_indexes(self._database.planner, before.statement, indexes)


def _tolerated_cost(before: PlannedStatement, best: Trial) -> float:
    return min(best.cost * TOLERATED_FACTOR + TOLERATED_COST, before.cost / MIN_GAIN)


def _simpler_sets(indexes: Sequence[Candidate]) -> Iterator[list[Candidate]]:
    """Yield the sets that lack one index, or one key of an index."""
    for index in indexes:
        others = [each for each in indexes if each != index]
        if others:
            yield others
        for omitted in reversed(index.keys):
            narrower = replace(index, keys=tuple(key for key in index.keys if key != omitted))
            if narrower.keys and narrower not in others and not narrower.exists:
                yield [*others, narrower]
