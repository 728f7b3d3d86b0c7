"""Run only those parts of the steps that give containers their images, in the steps' order and with their checks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from kbpg.cluster.switchover_warnings import switchover_warnings
from kbpg.engine.compare import ProgressListener, Report
from kbpg.engine.context import Context
from kbpg.engine.model import Resource, Runtime, Stage, Status, Step
from kbpg.engine.run import Run
from kbpg.errors import NotConverged
from kbpg.resources.container import Container, MemoryLimit
from kbpg.resources.image import Images
from kbpg.resources.probe import Probe
from kbpg.resources.versions import RecordedVersions
from kbpg.steps import all_steps


@dataclass(frozen=True)
class ContainerRollout:
    runtime: Runtime
    listener: ProgressListener | None

    def differences(self, context: Context) -> dict[str, Sequence[str]]:
        """Return how the containers differ from `context`, by the title that a plan gives them."""
        run = Run(context, self.runtime.hosts, self.runtime.controller)
        report = run.plan(_steps_with_only(context, Container, MemoryLimit))
        return {each.title: each.lines for each in report.outcomes if each.status is not Status.OK}

    def apply(self, context: Context) -> None:
        """Replace the containers that differ, and verify the cluster. Raises `KbpgError`."""
        steps = _steps_with_only(context, Images, Container, Probe, RecordedVersions, requirements=True)
        run = Run(
            context,
            self.runtime.hosts,
            self.runtime.controller,
            self.listener,
            before_switchover=_warn_before_switchover,
        )
        _raise_first_failure(run.apply(steps))

    def return_to(self, context: Context) -> None:
        """Like `apply`, but no probe or write outage that a broken image causes can keep that image in place."""
        run = Run(context, self.runtime.hosts, self.runtime.controller, self.listener, watched=False)
        _raise_first_failure(run.apply(_steps_with_only(context, Images, Container)))
        self.apply(context)


def _steps_with_only(context: Context, *kinds: type[Resource], requirements: bool = False) -> list[Step]:
    def reduce_stage(stage: Stage) -> Stage:
        if stage.requirement and requirements:
            return stage
        return replace(stage, items=tuple(item for item in stage.items if isinstance(item.resource, kinds)))

    def reduce_step(step: Step) -> Step:
        stages = [stage for stage in map(reduce_stage, step.stages(context)) if stage.items]
        return replace(step, stages=lambda _: stages)

    return [step for step in map(reduce_step, all_steps(context.capabilities)) if step.stages(context)]


def _warn_before_switchover(runtime: Runtime) -> None:
    for line in switchover_warnings(runtime):
        runtime.say(line)


def _raise_first_failure(report: Report) -> None:
    for failed in report.outcomes_with_status(Status.FAILED):
        if failed.error is None:
            raise NotConverged(f"{failed.title} failed", detail=failed.lines)
        raise NotConverged(f"{failed.title}: {failed.error.message}", detail=failed.error.detail)
