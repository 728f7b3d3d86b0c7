"""Run the workloads concurrently, and watch the nodes' roles meanwhile."""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from concurrent import futures
from dataclasses import dataclass, field

from kbpg.common.errors import KbpgError, Refused
from kbpg.common.parallel import run_in_background
from kbpg.common.wait import Poll
from kbpg.drills.observer import DrillCluster
from kbpg.drills.run import read_stored_rows
from kbpg.drills.workload import AccessPath, compare_attempts_with_rows, monotonic_since
from kbpg.drills.workloads import cluster
from kbpg.drills.workloads.catalogue import Job
from kbpg.drills.workloads.outcomes import Outcome, Tally, classify
from kbpg.drills.workloads.role_changes import RoleWatch
from kbpg.drills.workloads.routes import Route, Routes
from kbpg.drills.workloads.writers import Writers
from kbpg.engine.transport.sql import short_error_message

FINISH_TIMEOUT = 300.0
"""Seconds for the last runs to finish after the drill's time is up."""
ROLE_POLL_INTERVAL = 5.0
RESPONSE_TIMEOUT = 60.0
"""Seconds for every node to report its role, before and after the workloads."""

# psycopg would print a warning of its own for a COPY that loses its connection
logging.getLogger("psycopg").addHandler(logging.NullHandler())


@dataclass
class Result:
    """What the workloads saw. `other_problems` are those of no single workload."""

    tallies: list[Tally]
    role_changes: list[str]
    other_problems: list[str] = field(default_factory=list)
    acknowledged: int | None = None
    lost: int | None = None
    wal_bytes: int | None = None

    @property
    def problems(self) -> list[str]:
        of_workloads = [problem for tally in self.tallies for problem in tally.problems]
        return [*self.role_changes, *of_workloads, *self.other_problems]


class Repeater:
    """Runs one job at least once, and starts no further run after `seconds` on `clock`."""

    def __init__(
        self, job: Job, route: Route, clock: Callable[[], float], report: Callable[[str], None]
    ) -> None:
        self._job = job
        self._route = route
        self._clock = clock
        self._report = report
        self._stopped = threading.Event()
        self._begun = clock()
        self.tally = Tally(job.name, job.kind)

    def repeat(self, seconds: float) -> None:
        while True:
            self._begun = self._clock()
            self._run_once()
            next_start = max(self._begun + self._job.interval, self._clock())
            if next_start >= seconds or self._stopped.wait(next_start - self._clock()):
                return

    def record_timeout(self) -> None:
        self._record(Outcome.ERROR, f"still running {FINISH_TIMEOUT:g} s after the end of the drill")

    def stop(self) -> None:
        """Ignore the outcome of the current run, which dropping the drill database will end."""
        self._stopped.set()

    def _run_once(self) -> None:
        try:
            self._job.run(self._route)
        except Exception as error:  # noqa: BLE001 (every failure is counted and reported)
            self._record(classify(error), short_error_message(error))
        else:
            self._record(Outcome.COMPLETED)

    def _record(self, outcome: Outcome, text: str = "") -> None:
        if self._stopped.is_set():
            return
        now = self._clock()
        self.tally.add(outcome, self._begun, now, text)
        if outcome is not Outcome.COMPLETED:
            self._report(f"{now:6.1f} s  {self._job.name} ({self._job.kind}): {outcome}: {text}")


def run_jobs(drill_cluster: DrillCluster, jobs: Sequence[Job], routes: Routes, seconds: float) -> Result:
    """Repeat the jobs for `seconds`; with 0, run each once. Raises `Refused` if a node's role is unknown."""
    roles = RoleWatch(drill_cluster)
    if problem := _poll_all_roles(roles):
        raise Refused(problem, hint="kbpg diagnose")
    clock = monotonic_since(time.monotonic())
    repeaters = [Repeater(job, routes[job.kind], clock, drill_cluster.report) for job in jobs]
    try:
        running: dict[futures.Future[None], Repeater] = {
            run_in_background(each.repeat, seconds): each for each in repeaters
        }
        while unfinished := futures.wait(running, ROLE_POLL_INTERVAL).not_done:
            if clock() > seconds + FINISH_TIMEOUT:
                for future in unfinished:
                    running[future].record_timeout()
                break
            roles.poll()
    finally:
        for repeater in repeaters:
            repeater.stop()
    problem = _poll_all_roles(roles)
    return Result([each.tally for each in repeaters], roles.changes, [problem] if problem else [])


def run_jobs_with_writers(
    drill_cluster: DrillCluster, jobs: Sequence[Job], routes: Routes, seconds: float
) -> Result:
    """Like `run_jobs`, with small writers whose rows are verified afterwards."""
    first_position = cluster.wal_position(drill_cluster)
    writers = Writers(drill_cluster.context, routes, monotonic_since(time.monotonic()))
    writers.start()
    try:
        result = run_jobs(drill_cluster, jobs, routes, seconds)
        if problem := writers.await_commits():
            result.other_problems.append(problem)
    finally:
        writers.stop()
    result.tallies += writers.tallies()
    try:
        attempts = writers.attempts(AccessPath.POOLED, AccessPath.DIRECT)
        rows = compare_attempts_with_rows(attempts, read_stored_rows(drill_cluster))
        result.acknowledged = rows.acknowledged
        result.lost = rows.lost
        result.other_problems += rows.problems
        result.wal_bytes = cluster.wal_position(drill_cluster) - first_position
    except KbpgError as error:
        result.other_problems.append(error.message)
    return result


def _poll_all_roles(roles: RoleWatch) -> str | None:
    """Return a problem unless all nodes respond to one poll in time."""
    for _ in Poll(RESPONSE_TIMEOUT, 1.0):
        if not (unresponsive := roles.poll()):
            return None
    return f"PostgreSQL on {', '.join(unresponsive)} did not respond within {RESPONSE_TIMEOUT:g} s"
