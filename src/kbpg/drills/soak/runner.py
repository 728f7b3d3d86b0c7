"""Run a soak test: set up, run the events, verify restores, clean up."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from math import inf
from pathlib import Path
from random import Random
from typing import Literal

from kbpg.common.errors import KbpgError, Refused
from kbpg.common.wait import Poll
from kbpg.drills import undo
from kbpg.drills.hooks import DrillHooks
from kbpg.drills.run import recreate_drill_database, recreate_drill_table
from kbpg.drills.soak import checks, cluster
from kbpg.drills.soak.schedule import Step, schedule
from kbpg.drills.soak.state import Event, LaggingPromotions, Soak
from kbpg.drills.workloads.impact import Impact
from kbpg.drills.workloads.mixed import create_dumped_table
from kbpg.engine.lock import to_user_error

WINDOW_DELAY = 10.0
"""Seconds after a backup by which the recovery window must have begun; pgBackRest records whole seconds."""
NOTABLE_WAIT = 1.0
"""Seconds; a shorter wait of pooled clients is not printed."""


@dataclass(frozen=True)
class Plan:
    """No event starts after `minutes` or beyond `max_events`; None is no limit."""

    seed: int
    events: Sequence[Event]
    minutes: float | None
    max_events: int | None
    restores: int


@dataclass
class Record:
    """An event or a verification restore; docs/json.md describes the fields."""

    number: int
    name: str
    at: float
    outcome: Literal["ok", "refused", "failed"] = "failed"
    detail: str = ""
    degraded: str = ""
    waited: float = 0.0
    seconds: float = 0.0
    longest_wait: float | None = None
    sessions_cut: dict[str, int] | None = None


@dataclass
class Result:
    """What a soak test did. It passed if there are no `problems`."""

    events: list[Record] = field(default_factory=list)
    restores: list[Record] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    acknowledged: int = 0
    lagging_promotions: LaggingPromotions = field(default_factory=LaggingPromotions)
    seconds: float = 0.0


class Runner:
    """One soak test. `state` is the directory of drill.json; `report` receives each record when it is complete."""

    def __init__(self, soak: Soak, plan: Plan, state: Path, report: Callable[[Record], None]) -> None:
        self._soak = soak
        self._plan = plan
        self._state = state
        self._report = report
        self._result = Result(lagging_promotions=soak.lagging_promotions)
        self._has_backups = soak.drill_cluster.context.inventory.backup is not None
        self._began = time.monotonic()
        self._is_recovering = False
        """Whether client errors may still be due to an outage."""

    def run(self) -> Result:
        """Run until the first failure, which keeps the data. Raises `KbpgError` if the cluster is not suitable."""
        soak, result = self._soak, self._result
        cluster.refuse_user_data(soak.drill_cluster)
        for hooks in soak.drill_cluster.context.capabilities.hooks(DrillHooks):
            hooks.before_soak(soak.drill_cluster)
        try:
            self._set_up()
            self._run_events()
            self._run_final_checks()
            if self._has_backups:
                self._verify_restores()
            self._clean_up()
        except Exception as error:  # noqa: BLE001 (any failure is reported with the events that led to it)
            result.problems += to_user_error(error).lines()
        finally:
            self._stop_faults_and_clients()
        if not soak.faults.any_active:
            undo.delete_state_file(self._state)
        result.acknowledged = sum(commit.timeline is not None for commit in soak.clients.commits())
        result.seconds = self._elapsed()
        return result

    def _set_up(self) -> None:
        soak = self._soak
        soak.faults.write_undo_state_file()
        recreate_drill_database(soak.drill_cluster)
        recreate_drill_table(soak.drill_cluster)
        for statement in create_dumped_table(soak.drill_cluster.context.credentials.app_user):
            cluster.query(soak.drill_cluster, statement)
        cluster.await_healthy(soak.drill_cluster)
        soak.clients.start()
        for kind, reason in soak.clients.skipped.items():
            soak.drill_cluster.report(f"skipping the clients' {kind}: {reason}")
        soak.clients.observe()  # forgets the reports that began before their table was replicated
        if self._has_backups:
            self._take_first_backup()

    def _take_first_backup(self) -> None:
        soak = self._soak
        soak.kbpg("backup")
        listing = soak.kbpg("backup", "list")
        soak.old_gaps = {gap["first"] for gap in listing.get("gaps", ())}
        for _ in Poll(WINDOW_DELAY, 0):
            soak.start = soak.server_time_after_commits()
            if not (problems := checks.recovery_window_problems(listing, soak.start, soak.old_gaps)):
                soak.drill_cluster.report(f"setup and first backup took {self._elapsed():.1f} s")
                return
        raise KbpgError("the recovery window does not include the present after a backup", detail=problems)

    def _run_events(self) -> None:
        plan = self._plan
        deadline = inf if plan.minutes is None else time.monotonic() + plan.minutes * 60
        for step in islice(schedule(plan.seed, plan.events), plan.max_events):
            with self._record_step(self._result.events, step.event.name) as record:
                self._run_step(step, record)
            if time.monotonic() >= deadline:
                break

    def _run_step(self, step: Step, record: Record) -> None:
        soak = self._soak
        if step.waits:
            record.detail = "before it started"
            cluster.await_healthy(soak.drill_cluster)
            self._await_recovered_clients()
            checks.check_live_rows(soak)
        if soak.faults.any_active:
            record.degraded = "the repository is down"
        elif not step.waits:
            record.degraded = cluster.health_problem(soak.drill_cluster)
            self._is_recovering |= bool(record.degraded)
        record.detail, record.waited = "", self._elapsed(record.at)
        refused = False
        try:
            record.detail = step.event.run(soak, Random(step.seed))  # noqa: S311 (repeatable, not secret)
        except Refused as error:
            if not record.degraded:
                raise
            refused = True
            record.detail = next((line for line in error.detail if line.startswith("error: ")), error.message)
        soak.clients.await_commits()
        self._is_recovering |= step.event.impact is Impact.OUTAGE
        if not self._is_recovering:
            self._check_clients(step.event, record)
        soak.rebooted.clear()
        record.outcome = "refused" if refused else "ok"

    def _await_recovered_clients(self) -> None:
        """Forget the errors of an outage. Call this only while the cluster is healthy."""
        if self._is_recovering:
            self._soak.clients.observe()
            self._is_recovering = False

    def _check_clients(self, event: Event, record: Record) -> None:
        seen = self._soak.clients.observe()
        record.longest_wait = round(seen.longest_wait, 1)
        record.sessions_cut = {str(kind): count for kind, count in seen.cuts.items()}
        if seen.errors or seen.longest_wait >= NOTABLE_WAIT:
            self._soak.drill_cluster.report(f"{event.name}: {seen}")
        if errors := seen.unannounced_errors(event.impact, self._soak.rebooted):
            raise KbpgError(f"clients got unannounced errors during {event.name}", detail=errors)

    def _run_final_checks(self) -> None:
        soak = self._soak
        began = self._elapsed()
        soak.faults.clear()
        cluster.await_healthy(soak.drill_cluster)
        self._await_recovered_clients()
        checks.check_live_rows(soak)
        for hooks in soak.drill_cluster.context.capabilities.hooks(DrillHooks):
            hooks.after_soak(soak)
        soak.clients.stop()
        if self._has_backups:
            checks.check_recovery_window(soak)
        checks.check_promises(soak)
        soak.drill_cluster.report(f"the final checks passed after {self._elapsed(began):.1f} s")

    def _verify_restores(self) -> None:
        for target in islice(self._recovery_targets(), self._plan.restores):
            with self._record_step(self._result.restores, "verify") as record:
                record.detail = checks.format_recovery_target(target)
                record.detail += f": {checks.check_restore(self._soak, target)} rows"
                record.outcome = "ok"

    def _recovery_targets(self) -> Iterator[float]:
        soak = self._soak
        yield inf
        if soak.outage_end:
            yield soak.outage_end  # needs all WAL of the outage, which a later backup would skip
        ledger, random = soak.ledger(), Random(self._plan.seed)  # noqa: S311 (repeatable, not secret)
        while True:
            yield ledger.random_target(random, soak.start, inf)

    def _clean_up(self) -> None:
        if self._soak.cutovers:
            self._soak.kbpg("restore", "discard")
        undo.run_undo_step(undo.UndoStep(undo.UndoKind.DATABASE), self._soak.drill_cluster)

    def _stop_faults_and_clients(self) -> None:
        try:
            self._soak.faults.clear()
        except KbpgError as error:
            self._soak.drill_cluster.report(
                f"could not undo a fault: {error.message}; kbpg apply-all tries again"
            )
        finally:
            self._soak.clients.stop()

    @contextmanager
    def _record_step(self, records: list[Record], name: str) -> Iterator[Record]:
        record = Record(len(records) + 1, name, self._elapsed())
        records.append(record)
        try:
            yield record
        finally:
            record.seconds = self._elapsed(record.at)
            self._report(record)

    def _elapsed(self, since: float = 0.0) -> float:
        return round(max(0.0, time.monotonic() - self._began - since), 1)
