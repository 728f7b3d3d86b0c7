"""Run the acceptance checks: take one snapshot of all hosts, then run every check in order."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

import psycopg

from kbpg.common.errors import Exit, HostError
from kbpg.credentials.file import ParsedCredentialsFile
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.journal import Redactor
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader
from kbpg.health.acceptance import access, cluster, live
from kbpg.health.acceptance.attempts import AttemptFailed, attempt_each
from kbpg.health.acceptance.check import (
    AcceptanceCheck,
    CheckOutcome,
    CheckResult,
    CheckVerdict,
    failed_verdict,
    skipped_verdict,
)
from kbpg.health.acceptance.subject import AcceptanceSubject, collect_check_inputs

ALL_CHECKS: tuple[AcceptanceCheck, ...] = (
    *cluster.NODE_CHECKS,
    *cluster.PROXY_CHECKS,
    *access.ACCESS_CHECKS,
    *access.ENCRYPTION_CHECKS,
    *live.LIVE_CHECKS,
    *live.READ_ONLY_CHECKS,
    *access.CANCELLATION_CHECKS,
    live.CLEANUP_CHECK,
)
"""The checks that use the test table come last, and the one that drops it at the very end."""

ProgressCallback = Callable[[str], None]


@dataclass(frozen=True)
class ValidationResult:
    """The results of all checks. `looking` is the time taken by the snapshot, `seconds` the total."""

    subject: AcceptanceSubject = field(repr=False)
    results: tuple[CheckResult, ...]
    started: datetime
    looking: float
    seconds: float

    def count_checks(self, outcome: CheckOutcome) -> int:
        return sum(result.outcome is outcome for result in self.results)

    @property
    def all_passed(self) -> bool:
        return all(each.outcome is CheckOutcome.PASSED for each in self.results if each.applicable)

    @property
    def exit_code(self) -> Exit:
        return Exit.OK if self.all_passed else Exit.FAILED


def validate(
    context: Context,
    found: ParsedCredentialsFile | None,
    hosts: Mapping[str, Reader],
    unreachable: Mapping[str, HostError],
    report: ProgressCallback = lambda text: None,
) -> ValidationResult:
    """Run all checks on the connected `hosts` and return the results; `report` receives progress messages.

    `found` is the credentials file. The only thing written is a test table, which is dropped at the end, even after
    an interruption.
    """
    started = datetime.now(UTC)
    began = time.monotonic()
    report("querying the hosts")
    subject = collect_check_inputs(context, found, hosts, unreachable)
    looking = time.monotonic() - began
    try:
        results = run_checks(subject, _checks_for(context), report)
    finally:
        # A no-op if the last check has already dropped the table
        attempt_each([subject.trial.name], lambda _: subject.trial.drop())
    return ValidationResult(subject, tuple(results), started, looking, time.monotonic() - began)


def _checks_for(context: Context) -> list[AcceptanceCheck]:
    checks = list(ALL_CHECKS)
    if context.inventory.cluster.virtual_ip:
        checks.insert(checks.index(cluster.PROXY_CHECKS[-1]) + 1, cluster.VIRTUAL_IP_CHECK)
    return checks


def run_checks(
    subject: AcceptanceSubject,
    checks: Sequence[AcceptanceCheck],
    report: ProgressCallback = lambda text: None,
) -> list[CheckResult]:
    """Run the checks in order and return their results, with secrets masked."""
    mask = Redactor.from_context(subject.context).mask
    results: dict[str, CheckResult] = {}
    titles = {check.id: check.title.format(**subject.title_variables) for check in checks}
    for check in checks:
        report(titles[check.id])
        began = time.monotonic()
        unmet = [name for name in check.needs if results[name].outcome is not CheckOutcome.PASSED]
        verdict = skipped_verdict(f"requires: {titles[unmet[0]]}") if unmet else _run_check(check, subject)
        results[check.id] = CheckResult(
            verdict.outcome,
            mask(verdict.summary),
            tuple(map(mask, verdict.evidence)),
            verdict.figures,
            verdict.applicable,
            id=check.id,
            title=titles[check.id],
            group=check.group,
            seconds=time.monotonic() - began,
        )
    return list(results.values())


def _run_check(check: AcceptanceCheck, subject: AcceptanceSubject) -> CheckVerdict:
    """Run one check; an error that prevents it from completing is a failure."""
    try:
        return check.examine(subject)
    except (AttemptFailed, NotKnown) as reason:
        return failed_verdict(str(reason))
    except HostError as error:
        return failed_verdict(f"{error.host}: {error.reason}", *error.detail)
    except (OSError, psycopg.Error) as error:
        return failed_verdict(sql.short_error_message(error))
    except (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError) as error:
        return failed_verdict(f"unexpected response: {type(error).__name__}: {error}")
