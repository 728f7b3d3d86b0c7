"""Plan and apply: gather facts, compare, fix the differences, gather the affected facts again, and compare again.

A stage is complete when a comparison finds no difference. Within a stage each resource is fixed at most once, and one
that still differs afterwards fails with `NotConverged`. A difference that a fix causes (a rewritten config file
no longer matches its loaded marker) is found by the next comparison, so there are no handlers or triggers.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from kbpg.engine.canary import Canary, Changes, Made
from kbpg.engine.compare import Comparison, Listener, Report, ResourceOutcome, Silent, compare
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.gather import FactGatherer
from kbpg.engine.lock import explained, lost
from kbpg.engine.model import (
    CLUSTER,
    CONTROLLER,
    AllAtOnce,
    Impact,
    Placed,
    Recorded,
    Rollout,
    Site,
    Stage,
    Status,
    Step,
)
from kbpg.errors import HostError, KbpgError, NotConverged, WritesAway
from kbpg.hosts.host import Writer
from kbpg.local import at_once

# --- Fixing a stage ---


Outcomes = dict[Placed, ResourceOutcome]
STOPPED = "stopped because writes were unavailable"
RETURN = 30.0
"""Seconds to wait for writes to resume after a rollback. This covers HAProxy's checks and PgBouncer's next login."""


@dataclass(frozen=True)
class WritesWatch:
    """The canary that detects a write outage, and the changes that can be rolled back if it does."""

    canary: Canary
    changes: Changes

    def may_begin(self, impacts: Mapping[str, Impact]) -> bool:
        """Return whether changes with these impacts, by place, may begin: writes that worked before still work.

        Before a restart, this waits until writes have been verified after the previous change.
        """
        if set(impacts) == {CONTROLLER}:
            return True
        self.canary.begin()
        restarts = max(impacts.values()) >= Impact.RESTART
        return self.canary.settled(self.changes.last if restarts else float("-inf"))

    def take_back(self) -> tuple[WritesAway, list[Made]]:
        """Roll back the changes that caused the write outage. Return the error to report, and those changes."""
        away = self.canary.error
        assert away is not None  # noqa: S101 (it is why this is called)
        back, problems = self.changes.take_back(self.canary.harmless())
        since = time.monotonic()
        silent = self.canary.again(since, RETURN)
        lines = [f"rolled back: {made.name}" for made in back]
        lines += [f"not rolled back: {text}" for text in problems]
        if silent:
            lines += [f"writes through {way.name} still fail: {way.seen}" for way in silent]
            hint = "kbpg diagnose"
        else:
            lines.append(f"writes resumed {time.monotonic() - since:.1f} s after the rollback")
            hint = "earlier changes remain in place; fix the inventory, then run kbpg plan to see what is left to do"
        return WritesAway(away.message, detail=[*away.detail, *lines], hint=hint), back


def apply_fixes(
    reading: FactGatherer, step: Step, stage: Stage, todo: Sequence[Comparison], watch: WritesWatch
) -> Outcomes:
    """Fix `todo` batch by batch, and return an outcome for each item. Stops after a batch with a failure."""
    rollout: Rollout = stage.rollout or AllAtOnce()
    impacts = {place: max(c.impact for c in todo if c.placed.place == place) for place in _places(todo)}
    reading.ask(dict.fromkeys(reading.context.db_names, rollout.facts))
    outcomes: Outcomes = {}
    for wave in rollout.waves(impacts, reading.facts(CLUSTER)):
        now = {place: impacts[place] for place in wave}
        if any(o.status is Status.FAILED for o in outcomes.values()) or not watch.may_begin(now):
            break
        with watch.canary.announced(now):
            for done in at_once(lambda place: _mend_place(reading, step, rollout, place, todo, watch), wave):
                outcomes |= done
        reading.forget(c.placed for c in todo if c.placed.place in wave)
    why = STOPPED if watch.canary.error else "another host failed first"
    for missed in todo:
        outcomes.setdefault(missed.placed, not_attempted(step, missed, why))
    return outcomes


def not_attempted(step: Step, found: Comparison, why: str) -> ResourceOutcome:
    return ResourceOutcome.of(step, found, Status.NOT_ATTEMPTED, lines=(why,))


def evidence(found: Comparison, site: Site) -> list[str]:
    """Return details that explain the failure of this resource. Never raises."""
    try:
        return found.placed.resource.evidence(site)
    except Exception as error:  # noqa: BLE001 (an error here must not hide the original failure)
        return [f"could not collect further details: {explained(error).message}"]


def advice(found: Comparison, facts: Facts) -> str | None:
    """Return the hint for a resource that still differs after its fix. Never raises."""
    try:
        return found.placed.resource.advice(facts)
    except Exception:  # noqa: BLE001 (as above)
        return None


def _mend_place(
    reading: FactGatherer,
    step: Step,
    rollout: Rollout,
    place: str,
    todo: Sequence[Comparison],
    watch: WritesWatch,
) -> Outcomes:
    outcomes: Outcomes = {}
    mine = [c for c in todo if c.placed.place == place]
    recorded = {name: Recorded(host) for name, host in reading.hosts.items()}
    recorded[CONTROLLER] = Recorded(reading.controller)
    hosts = {name: recorded[name] for name in reading.hosts}
    site = reading.site(place, hosts, recorded[CONTROLLER], watch.canary.check)
    current, impact = mine[0], max(c.impact for c in mine)
    try:
        rollout.before(site, impact)
        if impact >= Impact.SWITCHOVER and not watch.canary.settled(time.monotonic()):
            watch.canary.check()  # leave the old primary unchanged: writes do not reach the new one
        made = watch.changes.begin(site, mine) if watch.canary.ways else {}
        for current in mine:
            with watch.changes.making(made.get(current.placed)):
                outcomes[current.placed] = _fix(step, current, site, recorded)
        current = mine[-1]
        rollout.after(site, impact)
    except WritesAway:
        for rest in mine:
            outcomes.setdefault(rest.placed, not_attempted(step, rest, STOPPED))
    except Exception as error:  # noqa: BLE001 (no error may discard the outcomes of the other hosts)
        why_failed = lost(error, reading.hosts) or explained(error)
        outcomes[current.placed] = ResourceOutcome.of(step, current, Status.FAILED, error=why_failed)
        for rest in mine:
            why = f"{current.placed.resource.id} failed earlier"
            outcomes.setdefault(rest.placed, not_attempted(step, rest, why))
    return outcomes


def _fix(step: Step, found: Comparison, site: Site, recorded: Mapping[str, Recorded]) -> ResourceOutcome:
    assert found.change is not None  # noqa: S101 (only differences are fixed)
    started = time.monotonic()
    for host in recorded.values():
        host.ran.clear()
    try:
        found.placed.resource.fix(site, found.change)
    except HostError:
        raise
    except KbpgError as error:
        error.detail = (*error.detail, *evidence(found, site))
        raise
    ran = tuple(command for host in recorded.values() for command in host.ran)
    return ResourceOutcome.of(step, found, Status.CHANGED, commands=ran, seconds=time.monotonic() - started)


def _places(todo: Iterable[Comparison]) -> list[str]:
    return list(dict.fromkeys(c.placed.place for c in todo))


# --- Runs ---


Staged = tuple[Step, Stage]


class Run:
    """One run of kbpg against connected hosts. Stages in `known` are not computed again.

    `watched` enables the write canary. Callers turn it off when clients are paused anyway.
    """

    def __init__(
        self,
        context: Context,
        hosts: Mapping[str, Writer],
        controller: Writer,
        listener: Listener | None = None,
        known: Mapping[Step, Sequence[Stage]] | None = None,
        *,
        watched: bool = True,
    ) -> None:
        self.context = context
        self.listener = listener or Silent()
        self.report = Report()
        self.reading = FactGatherer(context, hosts, controller, self.listener.note)
        self._known = dict(known or {})
        self._watch = WritesWatch(Canary(context, hosts if watched else {}), Changes(self.reading.site))

    def stages(self, steps: Sequence[Step]) -> list[Staged]:
        """Return the stages of these steps, computing each step only once. Errors of a step propagate."""
        for step in steps:
            if step not in self._known:
                self._known[step] = step.stages(self.context)
        return [(step, stage) for step in steps for stage in self._known[step]]

    def plan(self, steps: Sequence[Step]) -> Report:
        """Compare all resources without changing anything. An unmet requirement counts as failed."""
        staged = self.stages(steps)
        self.reading.gather(item for _, stage in staged for item in self._items(stage))
        for step, stage in staged:
            for found in self._compare(stage):
                status = Status.FAILED if stage.requirement and found.change else found.status
                item = found.placed
                warnings = item.resource.warnings(self.reading.site(item.place)) if found.change else []
                self._finish(ResourceOutcome.of(step, found, status, lines=(*found.lines, *warnings)))
        return self.report

    def apply(self, steps: Sequence[Step], after: Sequence[Step] = ()) -> Report:
        """Apply the steps. The run stops at the first stage that fails, or at a change that causes a write outage.

        Before anything is changed, the requirements of all `steps` and of the preceding steps (`after`) must be met,
        so that running a single step does not bypass the preflight checks.
        """
        required = [(step, stage) for step, stage in self.stages([*after, *steps]) if stage.requirement]
        staged = required + [(step, s) for step, s in self.stages(steps) if not s.requirement]
        self.reading.gather_all(item for _, stage in staged for item in self._items(stage))
        self._require(required)
        rest = staged[len(required) :]
        ahead = self._ahead([stage for _, stage in rest])
        try:
            for step in steps:
                mine = [(s, items) for (owner, s), items in zip(rest, ahead, strict=True) if owner is step]
                self._apply_step(step, mine, last=step is steps[-1])
        finally:
            self._watch.canary.end()
        return self.report

    def unmet(self, steps: Sequence[Step]) -> list[ResourceOutcome]:
        """Check only the requirements, on the connected hosts, and return those that are not met.

        A requirement that cannot be checked without another host is omitted. Nothing is changed.
        """
        there = {*self.reading.hosts, CONTROLLER}
        required = [
            (
                step,
                Stage(
                    stage.title, tuple(i for i in self._items(stage) if i.place in there), requirement=True
                ),
            )
            for step, stage in self.stages(steps)
            if stage.requirement
        ]
        self.reading.gather(item for _, stage in required for item in stage.items)
        return [
            ResourceOutcome.of(step, found, Status.FAILED)
            for step, stage in required
            for found in self._compare(stage)
            if found.change and not found.unknown
        ]

    # --- Steps and stages ---

    def _ahead(self, stages: Sequence[Stage]) -> list[list[Placed]]:
        """Return, for each stage, the items whose facts to gather when it begins: its own and those of later stages.

        A change invalidates many facts. Consecutive stages without a difference only need to be checked again, so
        their facts are gathered in one pass. Prefetching past a stage that makes changes would be wasted.
        """
        ahead: list[list[Placed]] = []
        later: list[Placed] = []
        for stage in reversed(stages):
            items = list(self._items(stage))
            differs = any(found.change for found in self._compare(stage))
            ahead.insert(0, items if differs else items + later)
            later = [] if differs else ahead[0]
        return ahead

    def _apply_step(
        self, step: Step, stages: Sequence[tuple[Stage, Sequence[Placed]]], *, last: bool
    ) -> None:
        started, first = time.monotonic(), len(self.report.outcomes)
        self.listener.step_started(step)
        for stage, ahead in stages:
            if self.report.failed:
                self._skip(step, stage)
                continue
            self.listener.stage_started(step, stage)
            self.reading.gather(ahead)
            self._converge(step, stage)
            self._heed(step)
        if last and not self.report.failed and not self._watch.canary.settled(self._watch.changes.last):
            self._heed(step)
        seconds = time.monotonic() - started
        self.report.seconds[step.label] = seconds
        self.listener.step_finished(step, seconds, self.report.outcomes[first:])

    def _heed(self, step: Step) -> None:
        """If writes are unavailable, roll back the last change and fail the run with the result."""
        if not self._watch.canary.error:
            return
        self.listener.note(CLUSTER, f"{self._watch.canary.error.message}: rolling back the last change")
        error, back = self._watch.take_back()
        names = {(made.placed.place, made.placed.resource.id) for made in back}
        for at, outcome in enumerate(self.report.outcomes):
            if outcome.status is Status.CHANGED and (outcome.place, outcome.resource) in names:
                self.report.outcomes[at] = replace(
                    outcome, status=Status.NOT_ATTEMPTED, lines=("rolled back",)
                )
        self._finish(ResourceOutcome(step, CLUSTER, "writes", Status.FAILED, error=error))

    def _require(self, staged: Sequence[Staged]) -> None:
        for step, stage in staged:
            for found in self._compare(stage):
                self._record(step, found, Status.FAILED if found.change else Status.OK)

    def _skip(self, step: Step, stage: Stage) -> None:
        failed = self.report.of(Status.FAILED)[0]
        why = (f"{failed.step.label} failed on {failed.place}",)
        for item in self._items(stage):
            self._finish(ResourceOutcome(step, item.place, item.resource.id, Status.NOT_ATTEMPTED, why))

    def _converge(self, step: Step, stage: Stage) -> None:
        mended: Outcomes = {}
        items = list(self._items(stage))
        while True:
            self.reading.gather(items)
            found = self._compare(stage)
            todo = [c for c in found if c.fixable and c.placed not in mended]
            stuck = [c for c in found if c.change and (c.placed in mended or (c.unknown and not todo))]
            if stuck or not todo:
                break
            outcomes = apply_fixes(self.reading, step, stage, todo, self._watch)
            mended |= outcomes
            if self._watch.canary.error:
                break
            ended = {outcome.status for outcome in outcomes.values()}
            if Status.FAILED in ended:
                if Status.CHANGED in ended:  # report the remaining differences as they are after those fixes
                    self.reading.gather(items)
                    found = self._compare(stage)
                break
        self._conclude(step, found, mended)

    def _conclude(
        self, step: Step, found: Sequence[Comparison], mended: Mapping[Placed, ResourceOutcome]
    ) -> None:
        """Combine the last comparison and the results of the fixes into one outcome per resource."""
        broken = any(outcome.status is not Status.CHANGED for outcome in mended.values())
        stays = any(last.change and last.placed in mended for last in found)
        for last in found:
            done = mended.get(last.placed)
            if done and (last.change is None or done.status is not Status.CHANGED or broken):
                self._finish(done)
            elif last.change is None:
                self._record(step, last, Status.OK)
            elif broken or (stays and done is None):
                self._record(step, last, Status.NOT_ATTEMPTED)
            else:
                self._finish(self._not_converged(step, last, done))

    def _not_converged(self, step: Step, last: Comparison, done: ResourceOutcome | None) -> ResourceOutcome:
        problem = "could not read the current state" if last.unknown else "did not reach the desired state"
        ran = [f"ran {command}" for command in (done.commands if done else ())]
        site = self.reading.site(last.placed.place)
        error = NotConverged(
            f"{problem}: {'; '.join(last.lines)}",
            detail=[*ran, *evidence(last, site)],
            hint=advice(last, site.facts),
        )
        return ResourceOutcome.of(step, last, Status.FAILED, error=error)

    # --- Outcomes ---

    def _items(self, stage: Stage) -> list[Placed]:
        limit, everywhere = self.context.limit, (CLUSTER, CONTROLLER)
        chosen = not limit or stage.unlimited
        return [i for i in stage.items if chosen or i.place in limit or i.place in everywhere]

    def _compare(self, stage: Stage) -> list[Comparison]:
        return [compare(item, self.reading.facts(item.place)) for item in self._items(stage)]

    def _record(self, step: Step, found: Comparison, status: Status) -> None:
        self._finish(ResourceOutcome.of(step, found, status))

    def _finish(self, outcome: ResourceOutcome) -> None:
        self.report.outcomes.append(outcome)
        self.listener.resource_done(outcome)
