"""Plan and apply: gather facts, compare, fix the differences, gather the affected facts again, and compare again.

A stage is complete when a comparison finds no difference. Within a stage each resource is fixed at most
`Resource.max_fixes` times, and one that still differs afterwards fails with `NotConverged`. A difference that a fix
causes (a rewritten config file no longer matches its loaded marker) is found by the next comparison, so there are no
handlers or triggers.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace

from kbpg.common.errors import HostError, KbpgError, LongTransactions, NotConverged, WriteOutage
from kbpg.common.parallel import parallel_map
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.engine.canary import RecordedChange, RollbackLog, RollbackResult, WriteCanary
from kbpg.engine.compare import Comparison, ProgressListener, Report, ResourceOutcome, compare
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NoAnswer, merge_facts
from kbpg.engine.gather import FactGatherer
from kbpg.engine.lock import to_user_error, underlying_connection_error
from kbpg.engine.model import (
    CLUSTER,
    CONTROLLER,
    Impact,
    Interruption,
    ParallelRollout,
    Placed,
    RecordingWriter,
    RecoveringRollout,
    Rollout,
    Runtime,
    Stage,
    StartFailed,
    Status,
    Step,
)
from kbpg.engine.transport.host import Writer

# --- Fixing a stage ---


class ApplyPhase(Phase):
    """A run needs no state file: the next one finds what is left as differences."""

    FIX = Begins()


Outcomes = dict[Placed, ResourceOutcome]
STOPPED_BY_WRITE_OUTAGE = "stopped because writes were unavailable"
WRITE_RECOVERY_TIMEOUT = 30.0
"""Seconds to wait for writes to resume after a rollback. This covers HAProxy's checks and PgBouncer's next login."""


@dataclass(frozen=True)
class WriteOutageGuard:
    canary: WriteCanary
    changes: RollbackLog

    def can_start_changes(self, impacts: Mapping[str, Impact]) -> bool:
        """Return whether changes with these impacts, by place, may begin: writes that worked before still work.

        Before a restart, this waits until writes have been verified after the previous change.
        """
        if set(impacts) == {CONTROLLER}:
            return True
        self.canary.start()
        restarts = max(impacts.values()) >= Impact.RESTART
        return self.canary.verify_writes_since(self.changes.last_change_time if restarts else float("-inf"))

    def add_rollback_result(self, error: KbpgError, rollback: RollbackResult) -> None:
        """Wait for writes after a rollback, and report the result in `error`."""
        since = time.monotonic()
        failing = self.canary.wait_for_failing_routes(since, WRITE_RECOVERY_TIMEOUT)
        lines = [f"rolled back: {made.name}" for made in rollback.undone]
        lines += [f"not rolled back: {text}" for text in rollback.problems]
        if failing:
            lines += [f"writes through {way.name} still fail: {way.seen}" for way in failing]
            hint = "kbpg diagnose"
        elif isinstance(error, WriteOutage) and not rollback.undone:
            lines.append("writes resumed, although nothing was rolled back")
            hint = "the changes remain in place; run kbpg diagnose, then kbpg plan to see what is left to do"
        else:
            if self.canary.ways:
                lines.append(f"writes resumed {time.monotonic() - since:.1f} s after the rollback")
            hint = "earlier changes remain in place; fix the inventory, then run kbpg plan to see what is left to do"
        error.detail = (*error.detail, *lines)
        error.hint = hint


def apply_fixes(
    reading: FactGatherer, step: Step, stage: Stage, todo: Sequence[Comparison], watch: WriteOutageGuard
) -> Outcomes:
    """Fix `todo` batch by batch, and return an outcome for each item. Stops after a batch with a failure."""
    rollout: Rollout = stage.rollout or ParallelRollout()
    places = dict.fromkeys(c.placed.place for c in todo)
    impacts = {place: max(c.impact for c in todo if c.placed.place == place) for place in places}
    reading.gather_missing(dict.fromkeys(reading.context.db_names, rollout.facts))
    outcomes: Outcomes = {}
    for wave in rollout.plan_batches(impacts, reading.facts_for_place(CLUSTER)):
        now = {place: impacts[place] for place in wave}
        if any(o.status is Status.FAILED for o in outcomes.values()) or not watch.can_start_changes(now):
            break
        items = [c.placed for c in todo if c.placed.place in wave]
        reading.gather(items)  # earlier batches invalidated the facts that they share with this one
        with watch.canary.allow_expected_downtime(now):
            for done in parallel_map(
                lambda place: _fix_resources_at_place(reading, step, rollout, place, todo, watch), wave
            ):
                outcomes |= done
        reading.invalidate_facts(items)
    why = STOPPED_BY_WRITE_OUTAGE if watch.canary.error else "another host failed first"
    for missed in todo:
        outcomes.setdefault(missed.placed, not_attempted_outcome(step, missed, why))
    return outcomes


def not_attempted_outcome(step: Step, found: Comparison, why: str) -> ResourceOutcome:
    return ResourceOutcome.from_comparison(step, found, Status.NOT_ATTEMPTED, lines=(why,))


def collect_failure_details(found: Comparison, runtime: Runtime) -> list[str]:
    """Return details that explain the failure of this resource. Never raises."""
    try:
        return found.placed.resource.failure_details(runtime)
    except Exception as error:  # noqa: BLE001 (an error here must not hide the original failure)
        return [f"could not collect further details: {to_user_error(error).message}"]


def get_failure_hint(found: Comparison, facts: Facts) -> str | None:
    """Return the hint for a resource that still differs after its fix. Never raises."""
    try:
        return found.placed.resource.failure_hint(facts)
    except Exception:  # noqa: BLE001 (as above)
        return None


def _fix_resources_at_place(
    reading: FactGatherer,
    step: Step,
    rollout: Rollout,
    place: str,
    todo: Sequence[Comparison],
    watch: WriteOutageGuard,
) -> Outcomes:
    outcomes: Outcomes = {}
    mine = [c for c in todo if c.placed.place == place]
    recorded = {name: RecordingWriter(host) for name, host in reading.hosts.items()}
    recorded[CONTROLLER] = RecordingWriter(reading.controller)
    runtime = replace(
        reading.make_runtime(place),
        hosts={name: recorded[name] for name in reading.hosts},
        controller=recorded[CONTROLLER],
        heed=watch.canary.raise_on_write_outage,
        expect_downtime=watch.canary.expect_downtime,
    )
    current = mine[0]
    impact = max(c.impact for c in mine)
    try:
        # The old primary stays unchanged if writes do not reach the new one
        with watch.canary.await_switchover(runtime.report) if impact >= Impact.SWITCHOVER else nullcontext():
            rollout.before_change(runtime, impact)
        # The canary finds no route while a port is being changed, but the service may still fail to start
        may_not_start = impact > Impact.NONE and not isinstance(rollout, (ParallelRollout, RecoveringRollout))
        made = (
            watch.changes.save_state_before_changes(runtime, mine)
            if watch.canary.ways or may_not_start
            else {}
        )
        for current in mine:
            with watch.changes.record_change(made.get(current.placed)):
                outcomes[current.placed] = _fix_resource(step, current, runtime, recorded)
        rollout.after_change(runtime, impact)
    except WriteOutage:
        for rest in mine:
            outcomes.setdefault(rest.placed, not_attempted_outcome(step, rest, STOPPED_BY_WRITE_OUTAGE))
    except Exception as error:  # noqa: BLE001 (no error may discard the outcomes of the other hosts)
        why_failed = underlying_connection_error(error, reading.hosts) or to_user_error(error)
        outcomes[current.placed] = ResourceOutcome.from_comparison(
            step, current, Status.FAILED, error=why_failed
        )
        for rest in mine:
            why = f"{current.placed.resource.id} failed earlier"
            outcomes.setdefault(rest.placed, not_attempted_outcome(step, rest, why))
    return outcomes


def _fix_resource(
    step: Step, found: Comparison, runtime: Runtime, recorded: Mapping[str, RecordingWriter]
) -> ResourceOutcome:
    assert found.change is not None  # noqa: S101 (only differences are fixed)
    Progress(runtime.report).begin(ApplyPhase.FIX)
    for host in recorded.values():
        host.ran.clear()
    try:
        found.placed.resource.fix(runtime, found.change)
    except HostError, LongTransactions:
        raise
    except KbpgError as error:
        error.detail = (*error.detail, *collect_failure_details(found, runtime))
        raise
    ran = tuple(command for host in recorded.values() for command in host.ran)
    return ResourceOutcome.from_comparison(step, found, Status.CHANGED, commands=ran)


# --- Runs ---


StepAndStage = tuple[Step, Stage]


class Run:
    """One run of kbpg against connected hosts. Stages in `known` are not computed again.

    `watched` enables the write canary. Callers turn it off when clients are paused anyway. With `adopting`, it
    allows for a PgBouncer that kbpg cannot pause.
    `before_switchover` is called before the first change of a run that will switch over, and may raise to cancel it.
    So is `before_interruption`, with all that the run will stop. A rollback has neither.
    """

    def __init__(
        self,
        context: Context,
        hosts: Mapping[str, Writer],
        controller: Writer,
        listener: ProgressListener | None = None,
        known: Mapping[Step, Sequence[Stage]] | None = None,
        *,
        watched: bool = True,
        adopting: bool = False,
        before_switchover: Callable[[Runtime], None] = lambda runtime: None,
        before_interruption: Callable[[Runtime, Interruption], None] = lambda runtime, interruption: None,
    ) -> None:
        self._before_interruption = before_interruption
        self._before_switchover = before_switchover
        self.context = context
        self.listener = listener or ProgressListener()
        self.report = Report()
        self.reading = FactGatherer(context, hosts, controller, self.listener.report_progress)
        self._known = dict(known or {})
        self._watch = WriteOutageGuard(
            WriteCanary(context, hosts if watched else {}, adopting=adopting),
            RollbackLog(self.reading.make_runtime),
        )

    def stages(self, steps: Sequence[Step]) -> list[StepAndStage]:
        """Return the stages of these steps, computing each step only once. Errors of a step propagate."""
        for step in steps:
            if step not in self._known:
                self._known[step] = step.stages(self.context)
        return [(step, stage) for step in steps for stage in self._known[step]]

    def plan(self, steps: Sequence[Step]) -> Report:
        """Compare all resources without changing anything. An unmet requirement counts as failed."""
        staged = self.stages(steps)
        self.reading.gather(item for _, stage in staged for item in self._items_within_limit(stage))
        for (step, stage), compared in zip(staged, self._compare_and_confirm(staged), strict=True):
            for found in compared:
                status = Status.FAILED if stage.requirement and found.change else found.status
                item = found.placed
                if self._report_obstacles(step, found):
                    continue
                warnings = (
                    item.resource.plan_warnings(self.reading.make_runtime(item.place)) if found.change else []
                )
                self._record_comparison(step, found, status, lines=(*found.lines, *warnings))
        return self.report

    def apply(self, steps: Sequence[Step], after: Sequence[Step] = ()) -> Report:
        """Apply the steps. The run stops at the first stage that fails, or at a change that causes a write outage.

        Before anything is changed, the requirements of all `steps` and of the preceding steps (`after`) must be met,
        so that running a single step does not bypass the preflight checks.
        """
        required = [(step, stage) for step, stage in self.stages([*after, *steps]) if stage.requirement]
        staged = required + [(step, s) for step, s in self.stages(steps) if not s.requirement]
        self.reading.gather_all(item for _, stage in staged for item in self._items_within_limit(stage))
        self._check_requirements(required)
        rest = staged[len(required) :]
        compared = [self._compare_stage(stage) for _, stage in rest]
        for (step, _), stage in zip(rest, compared, strict=True):
            for found in stage:
                self._report_obstacles(step, found)
        if not self.report.has_failures:
            self._announce_changes([found for stage in compared for found in stage])
        ahead = _items_to_prefetch(compared)
        try:
            for step in steps:
                mine = [(s, items) for (owner, s), items in zip(rest, ahead, strict=True) if owner is step]
                self._apply_step(step, mine, last=step is steps[-1])
        finally:
            self._watch.canary.stop()
        return self.report

    def unmet_requirements(self, steps: Sequence[Step]) -> list[ResourceOutcome]:
        """Check only the requirements, on the connected hosts, and return those that are not met.

        A requirement that cannot be checked without another host is omitted. Nothing is changed.
        """
        there = {*self.reading.hosts, CONTROLLER}
        required = [
            (step, item)
            for step, stage in self.stages(steps)
            if stage.requirement
            for item in self._items_within_limit(stage)
            if item.place in there
        ]
        self.reading.gather(item for _, item in required)
        compared = (
            (step, compare(item, self.reading.facts_for_place(item.place))) for step, item in required
        )
        return [
            ResourceOutcome.from_comparison(step, found, Status.FAILED)
            for step, found in compared
            if found.change and not found.is_unknown
        ]

    def _announce_changes(self, compared: Sequence[Comparison]) -> None:
        runtime = self.reading.make_runtime(CLUSTER)
        if any(found.impact is Impact.SWITCHOVER for found in compared):
            self._before_switchover(runtime)
        self._before_interruption(runtime, Interruption.combine([found.interruption for found in compared]))

    # --- Steps and stages ---

    def _apply_step(
        self, step: Step, stages: Sequence[tuple[Stage, Sequence[Placed]]], *, last: bool
    ) -> None:
        started = time.monotonic()
        first = len(self.report.outcomes)
        self.listener.step_started(step)
        for stage, ahead in stages:
            if self.report.has_failures:
                self._skip_stage(step, stage)
                continue
            self.listener.stage_started(step, stage)
            self.reading.gather(ahead)
            self._converge_stage(step, stage)
            if not self._roll_back_on_failed_start(stage):
                self._roll_back_on_write_outage(step)
        if (
            last
            and not self.report.has_failures
            and not self._watch.canary.verify_writes_since(self._watch.changes.last_change_time)
        ):
            self._roll_back_on_write_outage(step)
        seconds = time.monotonic() - started
        self.report.seconds[step.label] = seconds
        self.listener.step_finished(step, seconds, self.report.outcomes[first:])

    def _roll_back_on_write_outage(self, step: Step) -> None:
        """If writes are unavailable, roll back the last change and fail the run with the result."""
        outage = self._watch.canary.error
        if not outage:
            return
        self.listener.report_progress(CLUSTER, f"{outage.message}: rolling back the last change")
        rollback = self._watch.changes.roll_back(self._watch.canary.writes_verified_until())
        error = WriteOutage(outage.message, detail=outage.detail)
        self._watch.add_rollback_result(error, rollback)
        self._mark_rolled_back(rollback.undone)
        self._record_outcome(ResourceOutcome(step, CLUSTER, "writes", Status.FAILED, error=error))

    def _roll_back_on_failed_start(self, stage: Stage) -> bool:
        """If a service did not start in this stage, roll the change back on all hosts and return True."""
        for failed in self.report.outcomes_with_status(Status.FAILED):
            if isinstance(failed.error, StartFailed):
                if isinstance(stage.rollout, RecoveringRollout):
                    stage.rollout.recover(self.reading.make_runtime(failed.place), failed.error)
                    return True
                rollback = self._watch.changes.roll_back_items(stage.items)
                self._watch.add_rollback_result(failed.error, rollback)
                self._mark_rolled_back(rollback.undone)
                return True
        return False

    def _mark_rolled_back(self, back: Sequence[RecordedChange]) -> None:
        names = {(made.placed.place, made.placed.resource.id) for made in back}
        for at, outcome in enumerate(self.report.outcomes):
            if outcome.status is Status.CHANGED and (outcome.place, outcome.resource) in names:
                self.report.outcomes[at] = replace(
                    outcome, status=Status.NOT_ATTEMPTED, lines=("rolled back",)
                )

    def _check_requirements(self, staged: Sequence[StepAndStage]) -> None:
        for step, stage in staged:
            for found in self._compare_stage(stage):
                self._record_comparison(step, found, Status.FAILED if found.change else Status.OK)

    def _report_obstacles(self, step: Step, found: Comparison) -> bool:
        """Return whether the resource has failed. After a failure, nothing further is checked."""
        if not found.change or self.report.has_failures:
            return False
        lines = found.placed.resource.obstacles(self.reading.make_runtime(found.placed.place))
        if lines:
            self._record_comparison(step, found, Status.FAILED, lines=tuple(lines))
        return bool(lines)

    def _skip_stage(self, step: Step, stage: Stage) -> None:
        failed = self.report.outcomes_with_status(Status.FAILED)[0]
        why = (f"{failed.step.label} failed on {failed.place}",)
        for item in self._items_within_limit(stage):
            self._record_outcome(
                ResourceOutcome(step, item.place, item.resource.id, Status.NOT_ATTEMPTED, why)
            )

    def _converge_stage(self, step: Step, stage: Stage) -> None:
        attempted: Outcomes = {}
        items = self._items_within_limit(stage)
        fixes: Counter[Placed] = Counter()
        while True:
            self.reading.gather(items)
            exhausted = {item for item in items if fixes[item] >= item.resource.max_fixes}
            found = self._compare_despite_slow_hosts(stage, exhausted)
            todo = [c for c in found if c.is_fixable and c.placed not in exhausted]
            stuck = [c for c in found if c.change and (c.placed in exhausted or (c.is_unknown and not todo))]
            if stuck or not todo:
                break
            outcomes = apply_fixes(self.reading, step, stage, todo, self._watch)
            attempted |= outcomes
            fixes.update(outcomes.keys())
            if self._watch.canary.error:
                break
            ended = {outcome.status for outcome in outcomes.values()}
            if Status.FAILED in ended:
                if Status.CHANGED in ended:  # report the remaining differences as they are after those fixes
                    self.reading.gather(items)
                    found = self._compare_stage(stage)
                break
        self._record_stage_outcomes(step, found, attempted)

    def _compare_despite_slow_hosts(self, stage: Stage, exhausted: set[Placed]) -> list[Comparison]:
        """A timeout that would fail the stage is confirmed with a longer one: a change can keep a small host busy."""
        found = self._compare_stage(stage)
        has_more_fixes = any(each.is_fixable and each.placed not in exhausted for each in found)
        timed_out = [
            each.placed
            for each in found
            if isinstance(each.not_known, NoAnswer) and (each.placed in exhausted or not has_more_fixes)
        ]
        if not timed_out or self._watch.canary.error:
            return found
        self.reading.repeat_timed_out_queries(timed_out)
        return self._compare_stage(stage)

    def _record_stage_outcomes(
        self, step: Step, found: Sequence[Comparison], attempted: Mapping[Placed, ResourceOutcome]
    ) -> None:
        """Combine the last comparison and the results of the fixes into one outcome per resource."""
        broken = any(outcome.status is not Status.CHANGED for outcome in attempted.values())
        stays = any(last.change and last.placed in attempted for last in found)
        for last in found:
            done = attempted.get(last.placed)
            if done and (last.change is None or done.status is not Status.CHANGED or broken):
                self._record_outcome(done)
            elif last.change is None:
                self._record_comparison(step, last, Status.OK)
            elif broken or (stays and done is None):
                self._record_comparison(step, last, Status.NOT_ATTEMPTED)
            else:
                self._record_outcome(self._not_converged_outcome(step, last, done))

    def _not_converged_outcome(
        self, step: Step, last: Comparison, done: ResourceOutcome | None
    ) -> ResourceOutcome:
        problem = "could not read the current state" if last.is_unknown else "did not reach the desired state"
        ran = [f"ran {command}" for command in (done.commands if done else ())]
        runtime = self.reading.make_runtime(last.placed.place)
        error = NotConverged(
            f"{problem}: {'; '.join(last.lines)}",
            detail=[*ran, *collect_failure_details(last, runtime)],
            hint=get_failure_hint(last, runtime.facts),
        )
        return ResourceOutcome.from_comparison(step, last, Status.FAILED, error=error)

    # --- Outcomes ---

    def _items_within_limit(self, stage: Stage) -> list[Placed]:
        scope = self.context.scope
        everywhere = (CLUSTER, CONTROLLER)
        return [i for i in stage.items if stage.unlimited or i.place in scope or i.place in everywhere]

    def _compare_and_confirm(self, staged: Sequence[StepAndStage]) -> list[list[Comparison]]:
        """Compare each stage. If only probes differ, query their facts once more.

        On busy hosts, querying all facts at once can itself delay a replica or start a Raft election.
        """
        compared = [self._compare_stage(stage) for _, stage in staged]
        differing = [found for stage in compared for found in stage if found.change]
        if not differing or any(found.is_unknown or not found.placed.resource.waits for found in differing):
            return compared
        sources = (pair for found in differing for pair in self.reading.required_facts(found.placed))
        self.reading.refresh(merge_facts(*({host: [fact]} for host, fact in sources)))
        return [self._compare_stage(stage) for _, stage in staged]

    def _compare_stage(self, stage: Stage) -> list[Comparison]:
        return [
            compare(item, self.reading.facts_for_place(item.place))
            for item in self._items_within_limit(stage)
        ]

    def _record_comparison(
        self, step: Step, found: Comparison, status: Status, lines: tuple[str, ...] | None = None
    ) -> None:
        self._record_outcome(ResourceOutcome.from_comparison(step, found, status, lines=lines))

    def _record_outcome(self, outcome: ResourceOutcome) -> None:
        inventory = self.context.inventory
        restarts_db = outcome.impact >= Impact.RESTART and outcome.place in (CLUSTER, inventory.first_db.name)
        if restarts_db and not inventory.has_failover:
            outcome = replace(outcome, impact=Impact.DOWNTIME)
        self.report.outcomes.append(outcome)
        self.listener.resource_done(outcome)


def _items_to_prefetch(stages: Sequence[Sequence[Comparison]]) -> list[list[Placed]]:
    """Return, for each stage, the items whose facts to gather when it begins: its own and those of later stages.

    A change invalidates many facts. Consecutive stages without a difference only need to be checked again, so
    their facts are gathered in one pass. Prefetching past a stage that makes changes would be wasted.
    """
    ahead: list[list[Placed]] = []
    later: list[Placed] = []
    for stage in reversed(stages):
        items = [found.placed for found in stage]
        differs = any(found.change for found in stage)
        ahead.insert(0, items if differs else items + later)
        later = [] if differs else ahead[0]
    return ahead
