"""`kbpg maintenance run`: decide whether there is work in this window, do it, and record the result."""

import signal
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from kbpg.capabilities.maintenance.cli_status import format_run
from kbpg.capabilities.maintenance.state import Result, RunRecord
from kbpg.capabilities.maintenance.tasks import TASK_FUNCTIONS, roll_back_interrupted_update
from kbpg.capabilities.maintenance.window_run import (
    COMMAND,
    ContainedFailure,
    Postponed,
    WindowRun,
    read_state,
)
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.session_setup import open_session_with_spinner
from kbpg.common.errors import Exit, LongTransactions
from kbpg.common.parallel import signal_handler
from kbpg.engine.lock import LockTaken, to_user_error
from kbpg.engine.needs import READ_FOR_DIAGNOSIS
from kbpg.engine.options import Options
from kbpg.inventory.maintenance import Maintenance, Task, Window

EXIT_CODES = {Result.DONE: Exit.OK, Result.FAILED: Exit.FAILED, Result.SKIPPED: Exit.DIFFERS}


def run_in_window(options: Options, console: Console, schedule: Maintenance) -> Exit:
    now = datetime.now(UTC)
    if window := schedule.open_window(now):
        return run_maintenance(options, console, window)
    start = schedule.format_time(schedule.next_window(now).start)
    console.report({"ran": False, "run": None}, [Line(f"nothing to do: the next window starts {start}")])
    return Exit.OK


def run_maintenance(options: Options, console: Console, window: Window | None) -> Exit:
    """Continue the window's earlier run, unless that is done or has failed. Without a window, run every task."""
    with open_session_with_spinner(options, console, COMMAND, READ_FOR_DIAGNOSIS) as session:
        state = read_state(session)
    record = RunRecord(started=datetime.now(UTC))
    earlier = state.last_run
    if window and earlier and earlier.started >= window.start:
        if earlier.result in (Result.DONE, Result.FAILED):
            lines = [Line("nothing to do: this window has had its run"), *format_run(state.schedule, earlier)]
            console.report({"ran": False, "run": earlier.model_dump(mode="json")}, lines)
            return EXIT_CODES[earlier.result]
        record.finished_tasks = earlier.finished_tasks
        record.changes = earlier.changes
    options = replace(options, cut_transactions=options.cut_transactions or state.schedule.cut_transactions)
    options = options.continued_by("maintenance", "run", "--now")
    run = WindowRun(options, console, state.schedule, window, record)
    with _stopping_on_sigterm(run):
        _run_tasks(run)
        try:
            with open_session_with_spinner(options, console, COMMAND, READ_FOR_DIAGNOSIS) as session:
                run.schedule = read_state(session).schedule  # someone may have applied another meanwhile
                run.save(session)
        finally:
            console.report(
                {"ran": True, "run": record.model_dump(mode="json")}, format_run(run.schedule, record)
            )
    return EXIT_CODES[record.result]


def _run_tasks(run: WindowRun) -> None:
    """Put the result into the run's record. After an error that is not contained, only certificates are renewed."""
    record = run.record
    errors: list[Exception] = []
    remaining = [task for task in run.schedule.ordered_tasks if task not in record.finished_tasks]
    work = [(task, partial(_run_task, run, task)) for task in remaining]
    if "images" in remaining:
        work.insert(0, ("images", partial(roll_back_interrupted_update, run)))
    for task, action in work:
        if task != "certificates" and not all(isinstance(each, ContainedFailure) for each in errors):
            break
        try:
            action()
        except Exception as error:  # noqa: BLE001 (an unrecorded failure would be repeated, and raise no alert)
            errors.append(error)
            text = "\n".join(to_user_error(error).lines())
            record.reason += run.options.mask_secrets(f"{task}: {text}").splitlines()
    if errors:
        is_skipped = all(isinstance(each, Postponed | LockTaken | LongTransactions) for each in errors)
        record.result = Result.SKIPPED if is_skipped else Result.FAILED
    else:
        record.result = Result.DONE


def _run_task(run: WindowRun, task: Task) -> None:
    run.console.log_line(f"maintenance: {task}", Style.TITLE)
    while task not in run.record.finished_tasks:
        try:
            TASK_FUNCTIONS[task](run)
            run.record.finished_tasks.append(task)
        except LongTransactions as error:
            if not run.await_short_transactions(error):
                error.hint = f"{error.hint}; maintenance.cut_transactions does that in every window"
                raise


def _stopping_on_sigterm(run: WindowRun) -> AbstractContextManager[None]:
    """Let `systemctl stop` end the run: at once if it only waits, or else after the current change."""

    def request_stop(signum: int, frame: object) -> None:
        run.stop_requested = True

    return signal_handler(signal.SIGTERM, request_stop)
