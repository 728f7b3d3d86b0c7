"""Run all health checks on a snapshot and reduce their findings to root causes, most severe first."""

import dataclasses
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.problem import Advice, ProblemKind
from kbpg.common.errors import Exit, HostError
from kbpg.common.parallel import Task
from kbpg.engine.capability import Capabilities
from kbpg.engine.context import Context
from kbpg.engine.facts import UNEXPECTED_RESPONSE
from kbpg.engine.journal import Redactor
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.health.batch import QUERY_TIMEOUT
from kbpg.health.check import CONTAINER_FAULT, PRIMARY_BLOCKED, Check, Observation, observe_problems
from kbpg.health.checks import (
    certificates,
    checksums,
    clients,
    containers,
    contents,
    data_directory,
    docker,
    etcd,
    hosts,
    image_builds,
    indexes,
    known_bugs,
    layout,
    memory,
    network,
    no_primary,
    notify_queue,
    patroni,
    postgres,
    promises,
    proxies,
    raft,
    replication,
    secret_files,
    sessions,
    stalls,
    synchronous,
    system,
    temp_files,
    wraparound,
)
from kbpg.health.collect import SnapshotObserver, take_snapshot
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Action, Finding, Severity
from kbpg.health.promise_queries import StartedProbes
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.services.layout import PATRONI

EARLY_CHECK_IDS = frozenset(
    {"host-unreachable", "ssh-refused", "docker-down", "disk-full", "data-shared", "container-stopped"}
)
"""These depend only on one host's login and shell queries. Later evidence can explain, but not refute them."""

# --- All checks, causes before their effects; docs/findings.md is generated from this list ---


def _check_from_advice(kind: ProblemKind, advice: Advice) -> Check:
    examine = observe_problems(kind)
    return Check(kind.findings[0], advice.title, Severity.WARNING, advice.why, advice.remedy, examine)


_CHECKS_BY_STORE = {"raft": raft.CHECKS, "etcd": etcd.CHECKS, EXTERNAL_ETCD: etcd.EXTERNAL_CHECKS}
_STORE_CHECKS = [check for checks in _CHECKS_BY_STORE.values() for check in checks]


def all_checks(capabilities: Capabilities) -> tuple[Check, ...]:
    added = capabilities.hooks(DiagnosisHooks)
    return (
        network.MTU_CHECK,
        no_primary.CHECK,  # the way out of an outage comes before the repair of single hosts
        synchronous.CHECK,
        *hosts.HOST_CHECKS,
        *docker.DOCKER_CHECKS,
        *system.SYSTEM_CHECKS,
        *memory.MEMORY_CHECKS,
        *data_directory.IDENTITY_CHECKS,
        *certificates.CERTIFICATE_CHECKS,
        *certificates.CA_CHECKS,
        *containers.UNFINISHED_CHECKS,
        *(check for hooks in added for check in hooks.operation_checks),
        *etcd.MIGRATION_CHECKS,
        *containers.IMAGE_CHECKS,
        *containers.CONTAINER_CHECKS,
        *checksums.CHECKS,
        *temp_files.CHECKS,
        *notify_queue.CHECKS,
        *data_directory.STORAGE_CHECKS,
        *stalls.CHECKS,
        *sessions.CHECKS,
        *_STORE_CHECKS,
        etcd.LOG_CHECK,
        *network.CHECKS,
        *patroni.PATRONI_CHECKS,
        *patroni.SETTINGS_CHECKS,
        *replication.STREAMING_CHECKS,
        *replication.REPLICATION_CHECKS,
        *(_check_from_advice(kind, kind.advice) for kind in rules.all_kinds() if kind.advice),
        *(check for hooks in added for check in hooks.checks),
        *postgres.POSTGRES_CHECKS,
        *postgres.PGVECTOR_CHECKS,
        known_bugs.CHECK,
        *postgres.UPGRADE_CHECKS,
        *contents.CONTENT_CHECKS,
        *indexes.CHECKS,
        *wraparound.CHECKS,
        *proxies.HAPROXY_CHECKS,
        *proxies.PGBOUNCER_CHECKS,
        *proxies.READ_CHECKS,
        *layout.CHECKS,
        *clients.CLIENT_CHECKS,
        *proxies.PAUSE_CHECKS,
        *secret_files.SECURITY_CHECKS,
        *image_builds.CHECKS,
        *containers.DRIFT_CHECKS,
        *promises.CHECKS,
    )


def checks_for(context: Context, checks: Sequence[Check] | None = None) -> list[Check]:
    """Return the checks (default: all) except those of the other consensus stores."""
    if checks is None:
        checks = all_checks(context.capabilities)
    own = _CHECKS_BY_STORE[context.inventory.consensus]
    return [check for check in checks if check in own or check not in _STORE_CHECKS]


# --- Diagnosis ---


FindingKey = tuple[str, str, str]


@dataclass(frozen=True)
class Diagnosis:
    """The root-cause findings, most severe first, with the number of checks that passed and the duration.

    `unknown` counts the checks that found nothing but lacked some input. They are not included in `passed`.
    """

    findings: tuple[Finding, ...]
    passed: int
    unknown: int = 0
    seconds: float = 0.0
    snapshot: Snapshot | None = dataclasses.field(default=None, repr=False, compare=False)

    @property
    def worst_severity(self) -> Severity:
        return max((finding.severity for finding in self.findings), default=Severity.OK)

    @property
    def healthy(self) -> bool:
        return self.worst_severity <= Severity.NOTICE

    @property
    def exit_code(self) -> Exit:
        """Return 0 if healthy, 1 if there is a critical finding, and 3 if there are only warnings."""
        return {Severity.CRITICAL: Exit.FAILED, Severity.WARNING: Exit.DIFFERS}.get(
            self.worst_severity, Exit.OK
        )

    def findings_with_ids(self, *ids: str) -> list[Finding]:
        return [finding for finding in self.findings if finding.id in ids]

    def filter_by_hosts(self, hosts: Iterable[str]) -> Diagnosis:
        """Return a copy with only the findings for these hosts and the cluster-wide ones."""
        names = {*hosts, CLUSTER}
        return dataclasses.replace(self, findings=tuple(f for f in self.findings if f.host in names))

    def to_json(self) -> dict[str, Any]:
        return {
            "healthy": self.healthy,
            "worst": str(self.worst_severity),
            "ok": self.passed,
            "unknown": self.unknown,
            "seconds": round(self.seconds, 3),
            "findings": [finding.to_json() for finding in self.findings],
        }


def diagnose_cluster(
    context: Context,
    hosts: Mapping[str, Reader],
    unreachable: Mapping[str, HostError] | None = None,
    logs: float = QUERY_TIMEOUT,
    observer: SnapshotObserver | None = None,
    probes: Task[StartedProbes | None] | None = None,
) -> Diagnosis:
    """Query all hosts and run the checks. Changes nothing; problems become findings, not exceptions.

    `hosts` are the connected hosts, and `unreachable` maps the others to their errors. If a check needs container
    logs, they are read and the checks run again. Reading them may take `logs` seconds plus the unused query time,
    up to `QUERY_TIMEOUT`.
    """
    started = time.monotonic()
    snapshot = take_snapshot(context, hosts, unreachable, observer, probes=probes)
    left = max(0.0, started + QUERY_TIMEOUT - time.monotonic())
    log_timeout = QUERY_TIMEOUT if snapshot.slow_hosts else min(QUERY_TIMEOUT, logs + left)
    found = run_checks_with_logs(snapshot, hosts, log_timeout)
    return dataclasses.replace(found, seconds=time.monotonic() - started)


def run_checks_with_logs(
    snapshot: Snapshot, hosts: Mapping[str, Reader], deadline: float = QUERY_TIMEOUT
) -> Diagnosis:
    """Run the checks, and run them again if they requested container logs. The result's snapshot includes the logs.

    Logs only explain problems, so none are read on a healthy cluster. Reading takes at most `deadline` seconds.
    """
    found = run_checks(snapshot)
    fuller = snapshot.with_logs(hosts, deadline)
    return found if fuller is snapshot else run_checks(fuller)


def run_checks(snapshot: Snapshot, checks: Sequence[Check] | None = None) -> Diagnosis:
    """Run the checks (default: all). The only side effect is that the snapshot records which logs they need."""
    chosen = checks_for(snapshot.context, checks)
    found: list[Finding] = []
    conclusive: dict[str, bool] = {}
    for check in chosen:
        missed = snapshot.facts.missed
        if findings := check.collect_findings(snapshot):
            found += findings
        else:
            conclusive[check.id] = snapshot.facts.missed == missed
    with suppress(*UNEXPECTED_RESPONSE):  # already reported as `check-failed`
        for finding in _unreported_problems(snapshot, found, chosen):
            found.append(finding)
            conclusive.pop(finding.id, None)
    mask = Redactor.from_context(snapshot.context).mask
    passed = sum(conclusive.values())
    roots = _reduce_to_root_causes([_mask_secrets(finding, mask) for finding in found], chosen)
    roots.sort(key=lambda finding: -finding.severity)  # those of equal severity stay in catalog order
    return Diagnosis(tuple(roots), passed, len(conclusive) - passed, snapshot=snapshot)


def _unreported_problems(
    snapshot: Snapshot, found: Sequence[Finding], checks: Sequence[Check]
) -> Iterable[Finding]:
    """Yield a finding for each of the assessment's problems that no check has reported, nor its cause."""
    by_id = {check.id: check for check in checks}
    for problem in snapshot.health.listed_problems:
        check = next((by_id[each] for each in problem.kind.findings if each in by_id), None)
        if check is None:
            continue
        finding = check.build_finding(snapshot, Observation(problem.host, str(problem)))
        faults = [f for f in found if f.severity > Severity.NOTICE]
        places = [f.host for f in faults if f.id in problem.kind.findings]
        reported = places and (CLUSTER in places or problem.involves(CLUSTER, *places))
        if not reported and not _find_direct_causes(finding, faults, check.explained_by):
            yield finding


def _reduce_to_root_causes(found: Sequence[Finding], checks: Sequence[Check]) -> list[Finding]:
    """Return the findings that no other finding explains, each with its direct and indirect effects."""
    ids = {check.id: check.explained_by for check in checks}
    direct = {
        f.key: _find_direct_causes(f, found, (*ids.get(f.id, ()), *_unmanaged_cause_ids(f))) for f in found
    }
    consequences: dict[FindingKey, list[str]] = {}
    roots = []
    for finding in found:
        causes = _find_root_causes(finding, direct, frozenset()) or [finding]
        if causes == [finding]:
            roots.append(finding)
            continue
        for cause in causes:
            consequences.setdefault(cause.key, []).append(f"{finding.host}: {finding.title}")
    return [dataclasses.replace(f, explains=tuple(dict.fromkeys(consequences.get(f.key, ())))) for f in roots]


def _unmanaged_cause_ids(finding: Finding) -> Sequence[str]:
    """Return `cluster-unmanaged` if a step would fix the finding: an unmanaged cluster differs in every step."""
    steps = finding.repair is not None and finding.repair.action is Action.APPLY_STEP
    return ("cluster-unmanaged",) if steps and finding.id != "cluster-unmanaged" else ()


def _find_root_causes(
    finding: Finding, direct: Mapping[FindingKey, Sequence[Finding]], passed: frozenset[FindingKey]
) -> list[Finding]:
    """Follow the chains of causes to their roots; return an empty list if they only form a cycle."""
    if not direct[finding.key]:
        return [finding]
    passed |= {finding.key}
    ways = [
        _find_root_causes(cause, direct, passed) for cause in direct[finding.key] if cause.key not in passed
    ]
    return list({root.key: root for found in ways for root in found}.values())


def _find_direct_causes(finding: Finding, found: Sequence[Finding], ids: Sequence[str]) -> list[Finding]:
    """Return the finding's direct causes: one cluster-wide cause, or one for each host in `finding.about`."""
    causes = [f for f in found if f.id in ids and f.id != finding.id and _can_explain(f, finding)]
    general = [
        f for f in causes if f.host == CLUSTER or (f.id in PRIMARY_BLOCKED and finding.part != PATRONI)
    ]
    if general:
        return general[:1]
    by_host = [next((f for f in causes if f.host == host), None) for host in finding.about]
    return [f for f in by_host if f] if all(by_host) else []


def _can_explain(cause: Finding, finding: Finding) -> bool:
    """Return whether `cause`, whose id is listed as an explanation, applies to this particular finding.

    A fault in a different container does not, nor does a full disk that holds no data, nor a certificate that is
    still valid. A notice explains no fault, or the diagnosis would be healthy.
    """
    if cause.severity <= Severity.NOTICE < finding.severity:
        return False
    if cause.id in ("certificate-expires", *PRIMARY_BLOCKED):
        return cause.severity is Severity.CRITICAL
    if (cause.id, finding.id) == ("data-permissions", "container-stopped"):
        return finding.part == PATRONI
    if cause.id == "disk-full":
        return not cause.subject
    return cause.id not in CONTAINER_FAULT or not cause.part or finding.part in ("", cause.part)


def _mask_secrets(finding: Finding, mask: Any) -> Finding:
    """Mask the passwords and verifiers that quoted log lines may contain."""
    return dataclasses.replace(
        finding, seen=mask(finding.seen), evidence=tuple(mask(line) for line in finding.evidence)
    )


class EarlyFindings:
    """Passes each critical finding to `report`, once, while a diagnosis is still waiting for hosts."""

    def __init__(self, report: Callable[[Finding], None]) -> None:
        self._report = report
        self._reported: set[FindingKey] = set()

    def examine(self, snapshot: Snapshot, settled_hosts: Collection[str]) -> None:
        checks = [check for check in checks_for(snapshot.context) if check.id in EARLY_CHECK_IDS]
        findings = [finding for check in checks for finding in check.collect_findings(snapshot)]
        for finding in findings:
            is_due = finding.severity is Severity.CRITICAL and finding.host in settled_hosts
            if is_due and finding.key not in self._reported:
                self._reported.add(finding.key)
                self._report(finding)
