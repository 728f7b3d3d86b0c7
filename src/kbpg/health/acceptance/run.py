"""Run the acceptance checks: take one snapshot of all hosts, then run every check in order."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

import psycopg

from kbpg.credentials.file import Found
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.journal import Redactor
from kbpg.errors import Exit, HostError
from kbpg.health.acceptance import access, cluster, live
from kbpg.health.acceptance.attempts import NoResult, run_concurrently
from kbpg.health.acceptance.check import Acceptance, CheckOutcome, CheckVerdict, Result, failed, skipped
from kbpg.health.acceptance.subject import AcceptanceSubject, gather
from kbpg.hosts import sql
from kbpg.hosts.host import Reader

ALL: tuple[Acceptance, ...] = (
    *cluster.NODE_CHECKS,
    *cluster.PROXY_CHECKS,
    *access.ACCESS_CHECKS,
    *access.ENCRYPTION_CHECKS,
    *live.LIVE_CHECKS,
    *live.READING_CHECKS,
    *access.CANCELLING_CHECKS,
    live.LAST,
)
"""The checks that use the test table come last, and the one that drops it at the very end."""

Progress = Callable[[str], None]


def _silent(_: str) -> None:
    """Discard a progress message."""


@dataclass(frozen=True)
class Validation:
    """The results of all checks. `looking` is the time taken by the snapshot, `seconds` the total."""

    subject: AcceptanceSubject = field(repr=False)
    results: tuple[Result, ...]
    started: datetime
    looking: float
    seconds: float

    def count(self, outcome: CheckOutcome) -> int:
        """Return the number of checks with this outcome."""
        return sum(result.outcome is outcome for result in self.results)

    @property
    def passed(self) -> bool:
        """Return whether every check passed; a skipped check does not count as passed."""
        return self.count(CheckOutcome.PASSED) == len(self.results)

    @property
    def exit_code(self) -> Exit:
        return Exit.OK if self.passed else Exit.FAILED

    @property
    def mask(self) -> Callable[[str], str]:
        """Return a function that masks every secret in a text."""
        return Redactor.of(self.subject.context).mask


def validate(
    context: Context,
    found: Found | None,
    hosts: Mapping[str, Reader],
    unreachable: Mapping[str, HostError],
    say: Progress = _silent,
) -> Validation:
    """Run all checks on the connected `hosts` and return the results; `say` receives progress messages.

    `found` is the credentials file. The only thing written is a test table, which is dropped at the end, even after
    an interruption.
    """
    started, began = datetime.now(UTC), time.monotonic()
    say("querying the hosts")
    subject = gather(context, found, hosts, unreachable)
    looking = time.monotonic() - began
    try:
        results = examine(subject, ALL, say)
    finally:
        # A no-op if the last check has already dropped the table
        run_concurrently([subject.trial.name], lambda _: subject.trial.remove())
    return Validation(subject, tuple(results), started, looking, time.monotonic() - began)


def examine(
    subject: AcceptanceSubject, checks: Sequence[Acceptance], say: Progress = _silent
) -> list[Result]:
    """Run the checks in order and return their results, with secrets masked."""
    mask = Redactor.of(subject.context).mask
    results: dict[str, Result] = {}
    titles = {check.id: check.title.format(**subject.words) for check in checks}
    for check in checks:
        say(titles[check.id])
        began = time.monotonic()
        away = [name for name in check.needs if results[name].outcome is not CheckOutcome.PASSED]
        verdict = skipped(f"requires: {titles[away[0]]}") if away else _verdict(check, subject)
        results[check.id] = Result(
            check.id,
            titles[check.id],
            check.group,
            verdict.outcome,
            mask(verdict.summary),
            tuple(map(mask, verdict.evidence)),
            time.monotonic() - began,
            verdict.figures,
        )
    return list(results.values())


def _verdict(check: Acceptance, subject: AcceptanceSubject) -> CheckVerdict:
    """Run one check; an error that prevents it from completing is a failure."""
    try:
        return check.examine(subject)
    except (NoResult, NotKnown) as reason:
        return failed(str(reason))
    except HostError as error:
        return failed(f"{error.host}: {error.reason}", *error.detail)
    except (OSError, psycopg.Error) as error:
        return failed(sql.short(error))
    except (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError) as error:
        return failed(f"unexpected response: {type(error).__name__}: {error}")
