"""Plan and apply: gather, compare, fix what differs, gather again what was touched, compare again.

A stage is done when a comparison finds nothing left. Within it every resource may be fixed once: one that
still differs after its fix is `NotConverged`. What a fix makes differ (a rewritten configuration file, its
`Loaded` marker) is found by the next comparison, so there are no handlers and no triggers.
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

# --- Fixing what differs in a stage: wave by wave, the places of a wave side by side, per place in order ---


Outcomes = dict[Placed, ResourceOutcome]
STOPPED = "stopped: writes were away"
RETURN = 30.0
"""Seconds for writes to come through again once a change was taken back: HAProxy's checks, PgBouncer's next login."""


@dataclass(frozen=True)
class WritesWatch:
    """Who notices that writes are away, and what was changed until then."""

    canary: Canary
    changes: Changes

    def may_begin(self, impacts: Mapping[str, Impact]) -> bool:
        """Return whether changes with these impacts, by place, may begin: writes go on, as far as they did before.

        Nothing is restarted before it is sure that they do with what was changed last.
        """
        if set(impacts) == {CONTROLLER}:
            return True
        self.canary.begin()
        restarts = max(impacts.values()) >= Impact.RESTART
        return self.canary.settled(self.changes.last if restarts else float("-inf"))

    def take_back(self) -> tuple[WritesAway, list[Made]]:
        """Take back the change that keeps writes away; return the error that tells of it, and what was taken back."""
        away = self.canary.error
        assert away is not None  # noqa: S101 (it is why this is called)
        back, problems = self.changes.take_back(self.canary.harmless())
        since = time.monotonic()
        silent = self.canary.again(since, RETURN)
        lines = [f"taken back: {made.name}" for made in back]
        lines += [f"not taken back: {text}" for text in problems]
        if silent:
            lines += [f"still no write comes through {way.name}: {way.seen}" for way in silent]
            hint = "kbpg diagnose"
        else:
            lines.append(f"writes come through again, {time.monotonic() - since:.1f} s after that")
            hint = (
                "what was changed before stays; mend the inventory, and see with kbpg plan what is left to do"
            )
        return WritesAway(away.message, detail=[*away.detail, *lines], hint=hint), back


def apply_fixes(
    reading: FactGatherer, step: Step, stage: Stage, todo: Sequence[Comparison], watch: WritesWatch
) -> Outcomes:
    """Fix `todo` and return an outcome for each. A wave with a failure is the last."""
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
    why = STOPPED if watch.canary.error else "another host failed before"
    for missed in todo:
        outcomes.setdefault(missed.placed, not_attempted(step, missed, why))
    return outcomes


def not_attempted(step: Step, found: Comparison, why: str) -> ResourceOutcome:
    """Return the outcome of a difference that nothing was done about."""
    return ResourceOutcome.of(step, found, Status.NOT_ATTEMPTED, lines=(why,))


def evidence(found: Comparison, site: Site) -> list[str]:
    """Return what explains a failure of this resource; never raises."""
    try:
        return found.placed.resource.evidence(site)
    except Exception as error:  # noqa: BLE001 (what would explain a failure must not take its place)
        return [f"nothing more can be told: {explained(error).message}"]


def advice(found: Comparison, facts: Facts) -> str | None:
    """Return the hint for a difference that stayed; never raises."""
    try:
        return found.placed.resource.advice(facts)
    except Exception:  # noqa: BLE001 (as above: the failure itself is what must be shown)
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
            watch.canary.check()  # the former leader stays as it is: writes do not reach the new one
        made = watch.changes.begin(site, mine) if watch.canary.ways else {}
        for current in mine:
            with watch.changes.making(made.get(current.placed)):
                outcomes[current.placed] = _fix(step, current, site, recorded)
        current = mine[-1]
        rollout.after(site, impact)
    except WritesAway:
        for rest in mine:
            outcomes.setdefault(rest.placed, not_attempted(step, rest, STOPPED))
    except Exception as error:  # noqa: BLE001 (whatever it is, it must not cost the other hosts' outcomes)
        why_failed = lost(error, reading.hosts) or explained(error)
        outcomes[current.placed] = ResourceOutcome.of(step, current, Status.FAILED, error=why_failed)
        for rest in mine:
            why = f"{current.placed.resource.id} failed before it"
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


# --- A run: its steps in order, stage by stage, up to the report ---


Staged = tuple[Step, Stage]


class Run:
    """One run of kbpg against connected hosts. Stages that are `known` already are not computed again.

    Whether writes go on while it changes something is `watched`, unless clients are made to wait anyway.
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
        """Return the stages of these steps, each step's computed once. Raises what a step raises."""
        for step in steps:
            if step not in self._known:
                self._known[step] = step.stages(self.context)
        return [(step, stage) for step in steps for stage in self._known[step]]

    def plan(self, steps: Sequence[Step]) -> Report:
        """Compare everything and change nothing. A requirement that is not met has failed."""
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
        """Make it so. The first stage that fails ends the run, and so does a change that keeps writes away.

        Before anything is changed, the requirements of all `steps` must be met, and those of the steps that
        come before them (`after`): one step alone is no way around the preflight.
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
        """Compare the requirements alone, on those hosts that are connected, and return those that are not met.

        What cannot be known, because another host is needed for it, is none of them. Nothing is changed.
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

    # --- one step, one stage -------------------------------------------------------------------------

    def _ahead(self, stages: Sequence[Stage]) -> list[list[Placed]]:
        """Return, for each stage, what to ask when it begins: its items, and those of stages after it.

        A change makes much of what is known stale. What then is only looked at again, as nothing differs there
        now, is asked in one pass; before a stage that changes something that would be for nothing.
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
        """Take the last change back where writes are away, and let the run fail with what became of it."""
        if not self._watch.canary.error:
            return
        self.listener.note(CLUSTER, f"{self._watch.canary.error.message}: the last change is taken back")
        error, back = self._watch.take_back()
        names = {(made.placed.place, made.placed.resource.id) for made in back}
        for at, outcome in enumerate(self.report.outcomes):
            if outcome.status is Status.CHANGED and (outcome.place, outcome.resource) in names:
                self.report.outcomes[at] = replace(
                    outcome, status=Status.NOT_ATTEMPTED, lines=("taken back",)
                )
        self._finish(ResourceOutcome(step, CLUSTER, "writes", Status.FAILED, error=error))

    def _require(self, staged: Sequence[Staged]) -> None:
        for step, stage in staged:
            for found in self._compare(stage):
                self._record(step, found, Status.FAILED if found.change else Status.OK)

    def _skip(self, step: Step, stage: Stage) -> None:
        failed = self.report.of(Status.FAILED)[0]
        why = (f"{failed.step.label} failed at {failed.place}",)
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
                if Status.CHANGED in ended:  # what those fixes left to be done is told as it is now
                    self.reading.gather(items)
                    found = self._compare(stage)
                break
        self._conclude(step, found, mended)

    def _conclude(
        self, step: Step, found: Sequence[Comparison], mended: Mapping[Placed, ResourceOutcome]
    ) -> None:
        """Turn the last comparison and what was done into one outcome a resource."""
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
        wanted = "could not be read" if last.unknown else "did not converge"
        ran = [f"ran {command}" for command in (done.commands if done else ())]
        site = self.reading.site(last.placed.place)
        error = NotConverged(
            f"{wanted}: {'; '.join(last.lines)}",
            detail=[*ran, *evidence(last, site)],
            hint=advice(last, site.facts),
        )
        return ResourceOutcome.of(step, last, Status.FAILED, error=error)

    # --- outcomes ------------------------------------------------------------------------------------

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
