"""Health checks for the collectors of the query history."""

from collections.abc import Iterable

from kbpg.capabilities.history.collector import CollectorStatusFact
from kbpg.health.check import Check, Observation
from kbpg.health.checks.containers import observe_container_drift
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.layout import PATRONI, QUERY_HISTORY

RECONNECT_GRACE = 45
"""Seconds for which a problem is not reported, because every switchover and restart causes one."""


def check_collector_containers(snapshot: Snapshot) -> Iterable[Observation]:
    return observe_container_drift(snapshot, "09", QUERY_HISTORY)


def check_recording(snapshot: Snapshot) -> Iterable[Observation]:
    if snapshot.inventory.query_history is None:
        return
    for host in snapshot.connected_db_hosts:
        statuses = snapshot.facts.get_or_none(CollectorStatusFact(), host)
        if statuses == {}:
            restart = snapshot.format_ssh_command(host, "docker restart", QUERY_HISTORY)
            yield Observation(host, "the collector is unresponsive", remedy=restart)
        for node, status in (statuses or {}).items():
            if (
                status.problem
                and status.problem_seconds > RECONNECT_GRACE
                and _accepts_collectors(snapshot, node)
            ):
                yield Observation(host, f"could not record {node}: {status.problem}", subject=node)


def _accepts_collectors(snapshot: Snapshot, node: str) -> bool:
    """A node that is down has findings of its own, and a delayed replica may not have the current password yet."""
    if node not in snapshot.context.topology.current or snapshot.is_recently_started(node, PATRONI):
        return False
    status = snapshot.patroni_status(node)
    return status is not None and status.is_running


HISTORY_CHECKS = (
    Check(
        "history-container",
        "a collector of the query history is not running as configured",
        Severity.WARNING,
        "this host's copy of the query history cannot be read, and will have a gap",
        "{kbpg} step 09 --host {host}",
        check_collector_containers,
    ),
    Check(
        "history-not-recorded",
        "the query history is not being recorded",
        Severity.WARNING,
        "kbpg queries may be unable to show what happened during this time",
        "free disk space if it is low; otherwise run {kbpg} apply-all",
        check_recording,
    ),
)
DIAGNOSIS = DiagnosisHooks(HISTORY_CHECKS)
