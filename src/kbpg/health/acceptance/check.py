"""Types for acceptance checks and their results. The checks themselves are listed in `run.ALL_CHECKS`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from kbpg.health.acceptance.subject import AcceptanceSubject


class CheckOutcome(StrEnum):
    """The outcome of a check. Skipped does not count as passed, because the result is unknown."""

    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True)
class CheckVerdict:
    """What a check returns: its outcome, a one-sentence summary, and lines of evidence.

    `figures` are its measurements by name, in milliseconds. A check that is not `applicable` to this cluster is
    skipped without failing the validation.
    """

    outcome: CheckOutcome
    summary: str
    evidence: tuple[str, ...] = ()
    figures: Mapping[str, float] = frozendict()
    applicable: bool = True


def verdict_from_problems(
    problems: list[str], summary: str, evidence: list[str], **figures: float
) -> CheckVerdict:
    if problems:
        if len(problems) == 1:
            return CheckVerdict(CheckOutcome.FAILED, problems[0], tuple(evidence), figures)
        summary = f"{problems[0]}, and {len(problems) - 1} more"
        return CheckVerdict(CheckOutcome.FAILED, summary, (*problems, *evidence), figures)
    return CheckVerdict(CheckOutcome.PASSED, summary, tuple(evidence), figures)


def failed_verdict(summary: str, *evidence: str) -> CheckVerdict:
    return CheckVerdict(CheckOutcome.FAILED, summary, evidence)


def skipped_verdict(reason: str) -> CheckVerdict:
    return CheckVerdict(CheckOutcome.SKIPPED, reason)


NO_REPLICA = CheckVerdict(
    CheckOutcome.SKIPPED,
    "the inventory has one db host, so there is no replica and no failover",
    applicable=False,
)


@dataclass(frozen=True)
class AcceptanceCheck:
    """A line of `validate`'s checklist. Unlike a health check, it may write, and gives evidence when it passes.

    `title` is a format string over `AcceptanceSubject.title_variables`. `needs` are the ids of prerequisite checks:
    unless all of them passed, this one is skipped.
    """

    id: str
    title: str
    group: str
    examine: Callable[[AcceptanceSubject], CheckVerdict] = field(repr=False)
    needs: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class CheckResult(CheckVerdict):
    """A verdict, and the check that it is from; `seconds` is how long that took."""

    id: str
    title: str
    group: str
    seconds: float

    def to_json(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "title": self.title,
            "group": self.group,
            "outcome": self.outcome.value,
            "summary": self.summary,
            "evidence": list(self.evidence),
            "seconds": round(self.seconds, 4),
            "milliseconds": {name: round(value, 2) for name, value in self.figures.items()},
        }
