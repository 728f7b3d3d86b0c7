"""One finding for each promise. It reports a failed probe whose cause no other finding has named."""

from collections.abc import Iterable
from functools import partial

from kbpg.cluster.assessment.host_promises import PARAMETERS_PROBE
from kbpg.cluster.assessment.promises import Outcome, Promise
from kbpg.cluster.assessment.verifications import BROKEN, describe_failure
from kbpg.health.check import (
    CONTAINER_FAULT,
    NO_SINGLE_PRIMARY,
    POOLED_LOGIN_FAULT,
    PRIMARY_BLOCKED,
    UNFINISHED_OPERATION,
    Check,
    Observation,
)
from kbpg.health.checks.damaged_files import with_running_file_repair
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.damaged_files import find_repairable_file
from kbpg.services.host_probes import DATA_PROBE


def check_promise(promise: Promise, snapshot: Snapshot) -> Iterable[Observation]:
    results = [each for each in snapshot.health.verifications if each.promise is promise]
    for each in results:
        if each.outcome is Outcome.UNKNOWN:
            snapshot.facts.missed += 1  # so the check does not count as passed
        if each.outcome is Outcome.FAILED:
            seen = Observation(
                each.host, str(describe_failure(each)), remedy=each.remedy, subject=each.subject
            )
            file = find_repairable_file(each.detail) if each.probe in (DATA_PROBE, PARAMETERS_PROBE) else None
            yield with_running_file_repair(seen, file)


def _check(promise: Promise, title: str, severity: Severity, why: str, remedy: str, *causes: str) -> Check:
    explained_by = (*CONTAINER_FAULT, *UNFINISHED_OPERATION, *causes)
    examine = partial(check_promise, promise)
    return Check(BROKEN[promise].findings[0], title, severity, why, remedy, examine, explained_by)


CHECKS = (
    _check(
        Promise.WRITES,
        "an application cannot write",
        Severity.CRITICAL,
        "a new session of its role is refused, or is read-only",
        "undo the change that the message names, then run: {kbpg} reconnect",
        *NO_SINGLE_PRIMARY,
        *POOLED_LOGIN_FAULT,
        *PRIMARY_BLOCKED,
        "haproxy-unusable",
        "pgbouncer-unusable",
        "pgbouncer-waiting",
    ),
    _check(
        Promise.FAILOVER,
        "a node could not follow a new primary",
        Severity.WARNING,
        "replication continues over the existing connections, but would not resume after a failover or a restart",
        "undo the change that the message names. For passwords, privileges and pg_hba.conf, run: {kbpg} step 02",
        *PRIMARY_BLOCKED,
        "role-password",
        "role-missing",
        "port-blocked",
        "path-mtu",
        "drift",
    ),
    _check(
        Promise.RESTART,
        "a service would not start again",
        Severity.WARNING,
        "it runs on what it has loaded; after a crash or a reboot, it would stay down",
        "{kbpg} apply-all --host {host}",
        "data-hidden",
        "drift",
        "data-permissions",
        "data-unreadable",
        "file-owner",
        "setting-overridden",
        "secrets-readable",
    ),
    _check(
        Promise.RESTORE,
        "a listed backup cannot be restored",
        Severity.WARNING,
        "files that it needs are missing from the repository, or damaged",
        "{kbpg} backup --full",
        "backup-repository",
        "backup-damaged",
    ),
    _check(
        Promise.RECORDING,
        "what is recorded does not arrive",
        Severity.WARNING,
        "the WAL archive, the query history or the logs will be incomplete when they are needed",
        "{kbpg} apply-all",
        "archive-failing",
        "archive-discarded",
        "backup-gap",
        "backup-repository",
        "history-container",
        "history-not-recorded",
        "log-shipper-container",
        "logs-not-arriving",
        "setting-overridden",
    ),
)
