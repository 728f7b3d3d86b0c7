"""Run only those parts of the steps that give containers their images, in the steps' order and with their checks."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from kbpg.cluster.session_rule import require_short_transactions
from kbpg.cluster.subtransactions import ReplicaAwaitsTransaction
from kbpg.cluster.switchover_warnings import switchover_warnings
from kbpg.common.errors import KbpgError, LongTransactions, NotConverged
from kbpg.engine.compare import ProgressListener, Report
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Absent, Placed, Resource, Runtime, Stage, Status, Step, Want
from kbpg.engine.run import Run
from kbpg.services.docker import ContainersFact
from kbpg.steps import all_steps
from kbpg.steps.resources.container import Container, MemoryLimit
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.probe import Probe
from kbpg.steps.resources.versions import RecordedVersions


@dataclass(frozen=True)
class ContainerRollout:
    runtime: Runtime
    listener: ProgressListener | None

    def differences(self, context: Context) -> dict[str, Sequence[str]]:
        """Return how the containers differ from `context`, by the title that a plan gives them.

        Being stopped or missing is no difference: a broken image or an interrupted rollout causes that.
        """
        report = self._plan(context, _ContainerOptions, Container, MemoryLimit)
        return {each.title: each.lines for each in report.outcomes if each.status is not Status.OK}

    def has_other_containers(self, context: Context) -> bool:
        """Unlike `differences`, this leaves out the containers that could not be read."""
        return bool(self._plan(context, _ContainerOptions, Container).outcomes_with_status(Status.DIFFERS))

    def hosts_with_other_images(self, context: Context) -> list[str]:
        """Return the hosts on which a container has another image. Raises `KbpgError` if one cannot be read."""
        report = self._plan(context.limited_to(()), _ContainerImage, Container)
        if unread := report.outcomes_with_status(Status.UNKNOWN, Status.FAILED):
            raise KbpgError(
                "could not read the images of all containers",
                detail=[f"{each.title}: {'; '.join(each.lines)}" for each in unread],
                hint="run kbpg diagnose",
            )
        return sorted({each.place for each in report.outcomes_with_status(Status.DIFFERS)})

    def _plan(self, context: Context, comparison: type[Container], *kinds: type[Resource]) -> Report:
        steps = _steps_with_only(context, *kinds, adapt=partial(_compared_as, comparison))
        return Run(context, self.runtime.hosts, self.runtime.controller).plan(steps)

    def apply(self, context: Context) -> None:
        """Replace the containers that differ, and verify the cluster. Raises `KbpgError`."""
        steps = _steps_with_only(context, Images, Container, Probe, RecordedVersions, requirements=True)
        run = Run(
            context,
            self.runtime.hosts,
            self.runtime.controller,
            self.listener,
            before_switchover=_warn_before_switchover,
            before_interruption=require_short_transactions,
        )
        _raise_first_failure(run.apply(steps))

    def return_to(self, context: Context) -> None:
        """Like `apply`, but no probe or write outage that a broken image causes can keep that image in place."""
        run = Run(context, self.runtime.hosts, self.runtime.controller, self.listener, watched=False)
        _raise_first_failure(run.apply(_steps_with_only(context, Images, Container)))
        self.apply(context)


class _ContainerOptions(Container):
    """Compares only the image and the options of a container that exists."""

    def have(self, facts: Facts) -> Want:
        found = super().have(facts)
        return self.want(facts) if isinstance(found, Absent) else {**found, "status": "running"}


class _ContainerImage(Container):
    """Compares only the image of a container that exists."""

    def have(self, facts: Facts) -> Want:
        found = super().have(facts)
        if isinstance(found, Absent):
            return self.want(facts)
        return {**self.spec.expected_state(), "image": found["image"]}


def _compared_as(comparison: type[Container], item: Placed) -> Placed:
    if not isinstance(item.resource, Container):
        return item
    spec = item.resource.spec
    return Placed(item.place, comparison(spec, ContainersFact((spec.name,)), item.resource.config))


def _steps_with_only(
    context: Context,
    *kinds: type[Resource],
    requirements: bool = False,
    adapt: Callable[[Placed], Placed] = lambda item: item,
) -> list[Step]:
    def reduce_stage(stage: Stage) -> Stage:
        if stage.requirement and requirements:
            return stage
        return replace(
            stage, items=tuple(adapt(item) for item in stage.items if isinstance(item.resource, kinds))
        )

    def reduce_step(step: Step) -> Step:
        stages = [stage for stage in map(reduce_stage, step.stages(context)) if stage.items]
        return replace(step, stages=lambda _: stages)

    return [step for step in map(reduce_step, all_steps(context.capabilities)) if step.stages(context)]


def _warn_before_switchover(runtime: Runtime) -> None:
    for line in switchover_warnings(runtime):
        runtime.report(line)


def _raise_first_failure(report: Report) -> None:
    for failed in report.outcomes_with_status(Status.FAILED):
        if isinstance(failed.error, ReplicaAwaitsTransaction | LongTransactions):
            raise failed.error
        if failed.error is None:
            raise NotConverged(f"{failed.title} failed", detail=failed.lines)
        raise NotConverged(f"{failed.title}: {failed.error.message}", detail=failed.error.detail)
