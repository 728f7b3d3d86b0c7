"""Step 11: give the hosts the first deadline, so that they also report a timer that never runs."""

from collections.abc import Sequence
from datetime import UTC, datetime

from kbpg.capabilities.maintenance.state import (
    MAINTENANCE_STATE,
    MaintenanceState,
    metrics_path,
    newest_state,
    write_state,
)
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, Change, Resource, Runtime, Stage, State, Want, on_each
from kbpg.inventory.maintenance import Maintenance
from kbpg.services.files import FileFact


class RecordedWindow(Resource):
    """The host has the inventory's window. Results are not compared: the next run updates an older copy."""

    id = "maintenance window"

    def __init__(self, context: Context) -> None:
        self._context = context
        self._schedule = context.inventory.maintenance
        self._state = MAINTENANCE_STATE.fact(context)
        self._metrics = FileFact(metrics_path(context))
        self.facts = (self._state, self._metrics)

    def want(self, facts: Facts) -> Want:
        if self._schedule is None:
            return ABSENT
        return _describe(self._schedule, has_metrics=self._context.inventory.monitoring is not None)

    def have(self, facts: Facts) -> Want:
        file = facts.get(self._state)
        has_metrics = facts.get(self._metrics) is not None
        if state := newest_state(self._context, facts, [facts.here]):
            return _describe(state.schedule, has_metrics=has_metrics)
        return {"window": "unreadable"} if file or has_metrics else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        """A new host copies the others' state, so that it does not hide a failed or missed window."""
        runtime.host.run(["rm", "-f", self._metrics.path])
        if self._schedule is None:
            MAINTENANCE_STATE.remove(self._context, runtime.host)
            return
        facts = runtime.refresh_facts(dict.fromkeys(runtime.hosts, (self._state,)))
        state = newest_state(self._context, facts, runtime.hosts)
        last_run = state.last_run if state else None
        if state is None or state.schedule != self._schedule:
            state = MaintenanceState.create(self._schedule, last_run, datetime.now(UTC))
        write_state(self._context, runtime.host, state)


def _describe(schedule: Maintenance, *, has_metrics: bool) -> State:
    return {
        "window": schedule.describe(),
        "margin": schedule.margin,
        "tasks": ", ".join(schedule.ordered_tasks),
        "cut transactions": schedule.cut_transactions,
        "metrics": has_metrics,
    }


def stages(context: Context) -> Sequence[Stage]:
    return (Stage("window", on_each(context.host_names, RecordedWindow(context))),)
