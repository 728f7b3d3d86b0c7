"""Report critical findings while a diagnosis is still waiting for hosts."""

from __future__ import annotations

from collections.abc import Callable, Collection

from kbpg.health.diagnose import FindingKey, checks_for
from kbpg.health.finding import Finding, Severity
from kbpg.health.snapshot import Snapshot

EARLY_CHECK_IDS = frozenset(
    {"host-unreachable", "ssh-refused", "docker-down", "disk-full", "data-shared", "container-stopped"}
)
"""These depend only on one host's login and shell queries. Later evidence can explain, but not refute them."""


class EarlyFindings:
    """Passes each such finding to `report`, once."""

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
