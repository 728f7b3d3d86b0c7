"""A healthy cluster's snapshot to validate, and reports of it; nothing here opens a connection."""

import dataclasses
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tests.fakes.health_scenario import CREDENTIALS, Scenario

from kbpg.cli.report.acceptance import build_report
from kbpg.common.secret import Secret
from kbpg.credentials.file import ParsedCredentialsFile
from kbpg.health.acceptance import access, cluster
from kbpg.health.acceptance.check import AcceptanceCheck, CheckOutcome, CheckResult, CheckVerdict
from kbpg.health.acceptance.run import ALL_CHECKS, ValidationResult, run_checks
from kbpg.health.acceptance.subject import AcceptanceSubject, HaproxyVersionFact, make_pgbouncer_config_fact
from kbpg.health.production import production_facts

READ = {
    *("nodes", "leader", "synchronous", "rest", "raft", "health", "extension"),
    *(check.id for check in cluster.PROXY_CHECKS),
    "credentials",
}
"""The IDs of the checks that need only the snapshot."""
CHECKS = [c for c in (*cluster.NODE_CHECKS, *cluster.PROXY_CHECKS, *access.ACCESS_CHECKS) if c.id in READ]
CONFIG = {
    "auth_type": "scram-sha-256",
    "pool_mode": "transaction",
    "default_pool_size": "50",
    "reserve_pool_size": "10",
    "max_client_conn": "2000",
    "max_prepared_statements": "200",
}
POOL = {"database": "keybuzz", "user": "kb_app", "pool_mode": "transaction"}


def found(**values: Any) -> ParsedCredentialsFile:
    """Return a valid credentials file, modified by `values`."""
    whole = ParsedCredentialsFile(Path("/c/postgres.env"), Secret(""), CREDENTIALS.values(), {}, {}, 0o600)
    return dataclasses.replace(whole, **values)


def scenario() -> Scenario:
    """Return a healthy cluster that also has the facts that only validate queries."""
    scenario = Scenario()
    for name in scenario.context.proxy_names:
        scenario.answers[name][make_pgbouncer_config_fact(scenario.context).key] = dict(CONFIG)
        scenario.answers[name][HaproxyVersionFact().key] = "3.0.11-1"
        scenario.change(name, scenario.ask.pooler, pools=(POOL,))
        scenario.answers[name] |= {fact.key: None for fact in production_facts(scenario.context)[name]}
    return scenario


def subject(broken: Scenario | None = None, file: ParsedCredentialsFile | None = None) -> AcceptanceSubject:
    """Return a cluster to validate. No host is connected, so active checks cannot run."""
    chosen = broken or scenario()
    return AcceptanceSubject(chosen.context, file or found(), {}, chosen.snapshot())


def results(
    broken: Scenario | None = None, file: ParsedCredentialsFile | None = None
) -> dict[str, CheckResult]:
    """Return the results of the checks that need only the snapshot."""
    return {result.id: result for result in run_checks(subject(broken, file), CHECKS)}


def pretended(broken: Scenario | None = None) -> ValidationResult:
    """Return a complete validation in which all active checks pass, for testing reports."""
    chosen = subject(broken)

    def made_up(check: AcceptanceCheck) -> AcceptanceCheck:
        verdict = CheckVerdict(CheckOutcome.PASSED, "made up", ("one line",), {f"{check.id} took": 2.5})
        return dataclasses.replace(check, examine=lambda _: verdict)

    checks = [check if check.id in READ else made_up(check) for check in ALL_CHECKS]
    started = datetime(2026, 11, 23, 14, 0, tzinfo=UTC)
    return ValidationResult(chosen, tuple(run_checks(chosen, checks)), started, 1.25, 2.8)


def document(broken: Scenario | None = None) -> dict[str, Any]:
    """Return the report of such a validation."""
    return build_report(pretended(broken))
