"""An acceptance check and what it found: values. The checks themselves are in `run.ALL`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import psycopg

from kbpg.errors import HostError
from kbpg.hosts import sql

if TYPE_CHECKING:
    from kbpg.health.acceptance.run import AcceptanceSubject


class CheckOutcome(StrEnum):
    """How a check ended. Skipped is not passed: what it would have shown is not known."""

    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True)
class CheckVerdict:
    """What a check says: how it ended, in one sentence, and the lines that show it.

    `figures` are what it measured, by name, in milliseconds.
    """

    outcome: CheckOutcome
    summary: str
    evidence: tuple[str, ...] = ()
    figures: Mapping[str, float] = field(default_factory=lambda: MappingProxyType({}))


def judged(problems: list[str], summary: str, evidence: list[str], **figures: float) -> CheckVerdict:
    """Return a failure that names the problems, or that it is as `summary` says, with the same evidence."""
    if problems:
        if len(problems) == 1:
            return CheckVerdict(CheckOutcome.FAILED, problems[0], tuple(evidence), figures)
        summary = f"{problems[0]}, and {len(problems) - 1} more"
        return CheckVerdict(CheckOutcome.FAILED, summary, (*problems, *evidence), figures)
    return CheckVerdict(CheckOutcome.PASSED, summary, tuple(evidence), figures)


def failed(summary: str, *evidence: str) -> CheckVerdict:
    """Return a failure."""
    return CheckVerdict(CheckOutcome.FAILED, summary, evidence)


def skipped(reason: str) -> CheckVerdict:
    """Return that the check could not be made, and why."""
    return CheckVerdict(CheckOutcome.SKIPPED, reason)


@dataclass(frozen=True)
class Acceptance:
    """A point of the acceptance list.

    `title` is a template over `AcceptanceSubject.words`. `needs` are the ids of checks without which this one says
    nothing: unless all of them passed, it is skipped.
    """

    id: str
    title: str
    group: str
    examine: Callable[[AcceptanceSubject], CheckVerdict] = field(repr=False)
    needs: tuple[str, ...] = ()


@dataclass(frozen=True)
class Result:
    """A check that was made; `seconds` is how long it took."""

    id: str
    title: str
    group: str
    outcome: CheckOutcome
    summary: str
    evidence: tuple[str, ...]
    seconds: float
    figures: Mapping[str, float] = field(default_factory=lambda: MappingProxyType({}))

    def document(self) -> dict[str, Any]:
        """Return it as JSON shows it."""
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


# --- Several attempts side by side, each left behind when it takes too long ---


DEADLINE = 15.0
"""Seconds for one attempt: what answers at all does so in milliseconds; a new login may wait for a timeout of 5 s."""

T = TypeVar("T")
K = TypeVar("K")


class NoResult(Exception):
    """An attempt that came to nothing; the message is what a user is shown."""


class _Attempt(threading.Thread, Generic[T]):
    def __init__(self, work: Callable[[], T]) -> None:
        super().__init__(daemon=True)
        self._work = work
        self.result: list[T] = []
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            self.result.append(self._work())
        except BaseException as error:  # noqa: BLE001 - it is raised again where the result is taken
            self.error = error


def run_concurrently(
    keys: Iterable[K], work: Callable[[K], T], *, deadline: float = DEADLINE
) -> tuple[dict[K, T], dict[K, str]]:
    """Do `work` for every key side by side; return the results, and the reasons where there is none.

    An attempt that takes longer than `deadline` seconds goes on in a thread that ends with its connection. Errors of
    hosts and databases are reasons; any other is raised.
    """
    attempts = {key: _Attempt(lambda key=key: work(key)) for key in keys}  # type: ignore[misc]
    for attempt in attempts.values():
        attempt.start()
    ends = time.monotonic() + deadline
    results: dict[K, T] = {}
    reasons: dict[K, str] = {}
    for key, attempt in attempts.items():
        attempt.join(max(0.0, ends - time.monotonic()))
        if attempt.result:
            results[key] = attempt.result[0]
        else:
            reasons[key] = _reason(attempt.error, deadline)
    return results, reasons


def _reason(error: BaseException | None, deadline: float) -> str:
    if error is None:
        return f"no answer within {deadline:g} s"
    if isinstance(error, HostError):
        return error.reason
    if isinstance(error, NoResult):
        return str(error)
    if isinstance(error, psycopg.Error | OSError):
        return sql.short(error)
    raise error
