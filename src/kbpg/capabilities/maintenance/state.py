"""The last maintenance run and the deadline for the next. Every host stores and exports them."""

from collections.abc import Iterable
from datetime import datetime, timedelta
from enum import StrEnum

from pydantic import AwareDatetime, BaseModel

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.transport.host import Writer
from kbpg.inventory.maintenance import Maintenance, Task
from kbpg.services.layout import host_paths
from kbpg.services.state_file import DamagedState, StateFile, newest_of

MAINTENANCE_STATE = StateFile("maintenance.json")
OVERRUN = timedelta(hours=1)
"""How long after the end of its window a run may still be finishing."""


class Result(StrEnum):
    RUNNING = "running"
    """Also that of a run that was killed."""
    DONE = "done"
    SKIPPED = "skipped"
    """Some work could not start. The next run in the same window tries again."""
    FAILED = "failed"


class RunRecord(BaseModel):
    """`reason` has the lines of the errors that made it skip or fail."""

    started: AwareDatetime
    result: Result = Result.RUNNING
    finished_tasks: list[Task] = []
    changes: list[str] = []
    reason: list[str] = []


class MaintenanceState(BaseModel):
    """The copy that was `updated` last counts. A window is missed if no run has ended by the `deadline`.

    `schedule` is the applied one, so that an edited or outdated inventory cannot postpone the deadline.
    """

    schedule: Maintenance
    updated: AwareDatetime
    deadline: AwareDatetime
    last_run: RunRecord | None = None

    @classmethod
    def create(cls, schedule: Maintenance, last_run: RunRecord | None, now: datetime) -> MaintenanceState:
        if last_run and last_run.result is Result.RUNNING:
            window = schedule.open_window(last_run.started)
            end = window.end if window else last_run.started + timedelta(seconds=schedule.duration)
            deadline = end + OVERRUN
        else:
            deadline = schedule.next_window(now).end
        return cls(schedule=schedule, updated=now, deadline=deadline, last_run=last_run)

    @property
    def serial(self) -> float:
        return self.updated.timestamp()

    def has_result(self, result: Result) -> bool:
        return self.last_run is not None and self.last_run.result is result


def newest_state(context: Context, facts: Facts, hosts: Iterable[str]) -> MaintenanceState | None:
    try:
        copies = MAINTENANCE_STATE.copies(context, facts, hosts, MaintenanceState.model_validate_json)
    except DamagedState as damaged:
        copies = damaged.intact
    return newest_of(copies.values())


def write_state(context: Context, host: Writer, state: MaintenanceState) -> None:
    """Raises `HostError`."""
    unknown_to_earlier_releases = (
        None if state.schedule.cut_transactions else {"schedule": {"cut_transactions"}}
    )
    MAINTENANCE_STATE.write(context, host, state.model_dump_json(exclude=unknown_to_earlier_releases) + "\n")
    if context.inventory.monitoring:
        host.write(metrics_path(context), render_metrics(state).encode(), owner="0:0", mode=0o644)


def metrics_path(context: Context) -> str:
    return f"{host_paths(context).textfile_metrics_dir}/maintenance.prom"


def render_metrics(state: MaintenanceState) -> str:
    lines = [
        "# HELP kbpg_maintenance_updated_seconds When this host's copy of these metrics was computed.",
        "# TYPE kbpg_maintenance_updated_seconds gauge",
        f"kbpg_maintenance_updated_seconds {state.updated.timestamp():.3f}",
        "# HELP kbpg_maintenance_deadline_seconds When the next maintenance run must have ended.",
        "# TYPE kbpg_maintenance_deadline_seconds gauge",
        f"kbpg_maintenance_deadline_seconds {state.deadline.timestamp():.0f}",
        "# HELP kbpg_maintenance_result 1 for the result of the last maintenance run.",
        "# TYPE kbpg_maintenance_result gauge",
        *(f'kbpg_maintenance_result{{result="{result}"}} {state.has_result(result):d}' for result in Result),
    ]
    return "\n".join(lines) + "\n"
