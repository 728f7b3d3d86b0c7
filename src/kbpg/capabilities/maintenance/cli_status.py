"""`kbpg maintenance status`: the next window, the last result, and what is due."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from itertools import groupby
from typing import Any

from kbpg.capabilities.maintenance import readiness
from kbpg.capabilities.maintenance.due import DueWork, find_due_work
from kbpg.capabilities.maintenance.state import MaintenanceState, Result, RunRecord
from kbpg.capabilities.maintenance.window_run import CHECK_NEEDS, read_state
from kbpg.cli.console import Line, Style
from kbpg.cli.session import Session
from kbpg.cli.session_setup import open_command
from kbpg.cluster.switchover_warnings import switchover_warnings
from kbpg.common.errors import Refused
from kbpg.engine.options import Options
from kbpg.inventory.maintenance import Maintenance, Window

_RESULT_STYLES = {
    Result.RUNNING: Style.PLAIN,
    Result.DONE: Style.GOOD,
    Result.SKIPPED: Style.WARNING,
    Result.FAILED: Style.BAD,
}


@dataclass(frozen=True)
class MaintenanceStatus:
    """`obstacle` is why a run would be skipped at the time `at`."""

    at: datetime
    state: MaintenanceState
    due: Sequence[DueWork]
    obstacle: Refused | None

    @property
    def window(self) -> Window:
        return self.state.schedule.open_window(self.at) or self.state.schedule.next_window(self.at)

    @property
    def is_open(self) -> bool:
        return self.window.start <= self.at

    @property
    def was_missed(self) -> bool:
        return self.at > self.state.deadline

    def to_json(self) -> dict[str, Any]:
        last_run = self.state.last_run
        return {
            "window": {name: time.isoformat() for name, time in asdict(self.window).items()},
            "open": self.is_open,
            "missed": self.was_missed,
            "last_run": last_run.model_dump(mode="json") if last_run else None,
            "due": [asdict(work) for work in self.due],
            "obstacle": self.obstacle.lines() if self.obstacle else None,
        }

    def to_lines(self) -> list[Line]:
        schedule = self.state.schedule
        start = schedule.format_time(self.window.start)
        cutoff = schedule.format_time(self.window.cutoff)
        lines = [
            Line(f"schedule: {schedule.describe()} ({', '.join(schedule.ordered_tasks)})"),
            Line(f"{'current' if self.is_open else 'next'} window: {start}; nothing starts after {cutoff}"),
        ]
        lines += format_run(schedule, self.state.last_run) if self.state.last_run else [Line("no run yet")]
        if self.was_missed:
            lines.append(
                Line(f"missed: no run had ended by {schedule.format_time(self.state.deadline)}", Style.BAD)
            )
        lines += [Line(), *_format_due_work(self.due)]
        if self.obstacle:
            lines += [Line(), Line("a run would be skipped now", Style.WARNING)]
            lines += [Line(f"  {text}") for text in self.obstacle.lines()]
        return lines


def show_status(options: Options) -> None:
    with open_command(options, "maintenance status", CHECK_NEEDS) as (console, session, runtime):
        state = read_state(session)
        due = [work for task in state.schedule.ordered_tasks for work in find_due_work(runtime, task)]
        status = MaintenanceStatus(datetime.now(UTC), state, due, _find_obstacle(session, options))
        if status.obstacle is None:
            console.log([Line(text, Style.WARNING) for text in switchover_warnings(runtime)])
    console.report(status.to_json(), status.to_lines())


def _find_obstacle(session: Session, options: Options) -> Refused | None:
    try:
        readiness.require_applied_inventory(session)
        readiness.require_no_other_operation(session, options)
        readiness.require_healthy(session, 0)
        readiness.require_empty_plan(session)
    except Refused as error:
        return error
    return None


def format_run(schedule: Maintenance, run: RunRecord) -> list[Line]:
    title = f"run of {schedule.format_time(run.started)}: {run.result}"
    if run.result is Result.DONE and not run.changes:
        title += ", nothing was due"
    details = [Line(f"  {text}") for text in (*run.changes, *run.reason)]
    return [Line(title, _RESULT_STYLES[run.result]), *details]


def _format_due_work(due: Sequence[DueWork]) -> list[Line]:
    lines = [Line("due" if due else "nothing is due", Style.TITLE)]
    for (task, impact), group in groupby(due, lambda work: (work.task, work.impact)):
        lines.append(Line(f"  {task}"))
        lines += [Line(f"    {work.place}: {work.detail}") for work in group]
        lines.append(Line(f"    impact on clients: {impact}", Style.QUIET))
    return lines
