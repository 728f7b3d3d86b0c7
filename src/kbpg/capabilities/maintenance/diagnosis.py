"""Health checks for maintenance windows that failed, were skipped or were missed."""

from collections.abc import Iterable
from functools import partial

from kbpg.capabilities.maintenance.state import MaintenanceState, Result, newest_state
from kbpg.engine.model import CLUSTER
from kbpg.health.check import Check, Observation
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot

WHY = "security updates and certificate renewals wait until a run succeeds"
RUN_NOW = "{kbpg} maintenance run --now"


def _state(snapshot: Snapshot) -> MaintenanceState | None:
    if snapshot.inventory.maintenance is None:
        return None
    return newest_state(snapshot.context, snapshot.facts, [host.name for host in snapshot.connected_hosts])


def check_last_result(result: Result, snapshot: Snapshot) -> Iterable[Observation]:
    state = _state(snapshot)
    if state and state.last_run and state.last_run.result is result:
        started = state.schedule.format_time(state.last_run.started)
        yield Observation(CLUSTER, f"the run of {started} reported:", tuple(state.last_run.reason))


def check_deadline(snapshot: Snapshot) -> Iterable[Observation]:
    state = _state(snapshot)
    if state is None or snapshot.taken is None or snapshot.taken <= state.deadline.timestamp():
        return
    format_time = state.schedule.format_time
    if state.last_run and state.last_run.result is Result.RUNNING:
        yield Observation(
            CLUSTER, f"the run of {format_time(state.last_run.started)} was killed, or is still running"
        )
    else:
        yield Observation(CLUSTER, f"nothing ran in the window that ended {format_time(state.deadline)}")


MAINTENANCE_CHECKS = (
    Check(
        "maintenance-failed",
        "the last maintenance run failed",
        Severity.WARNING,
        WHY,
        f"fix the cause, then wait for the next window or run {RUN_NOW}",
        partial(check_last_result, Result.FAILED),
    ),
    Check(
        "maintenance-skipped",
        "the last maintenance run skipped some or all of its work",
        Severity.WARNING,
        WHY,
        f"fix the cause, then wait for the next window or run {RUN_NOW}",
        partial(check_last_result, Result.SKIPPED),
    ),
    Check(
        "maintenance-missed",
        "a maintenance window ended without a result",
        Severity.WARNING,
        WHY,
        f"check the controller's timer and its log (docs/maintenance.md); to catch up, run {RUN_NOW}",
        check_deadline,
    ),
)
DIAGNOSIS = DiagnosisHooks(MAINTENANCE_CHECKS)
