"""What a standby site needs before the source is changed.

PostgreSQL stops replaying when the primary's `HOT_STANDBY_LIMITS` exceed its own. A standby should also have a newer
image first, and must admit the source's new hosts. Only roles and databases need the source first.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from kbpg.cluster.records.applied import APPLIED_STATE
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import CLUSTER, Placed, Runtime, Stage, Status, Step, on_each
from kbpg.engine.run import Run
from kbpg.services.consensus_record import is_migration_due, record_facts, with_installed_store
from kbpg.steps import s02_patroni
from kbpg.steps.resources.databases import PrimaryResource
from kbpg.steps.resources.patroni import (
    PARAMETER_PREFIX,
    DynamicConfig,
    NotPaused,
    PendingRestart,
    PrimarySettings,
    compare_standby_limits,
)
from kbpg.steps.resources.rolling import RestartOrder
from kbpg.steps.selection import StageId, select_stages

LAST_STEP_WITHOUT_SOURCE = 3
"""Later steps need the source's roles and databases."""


def steps_before_source(steps: Sequence[Step]) -> list[Step]:
    """Return the first steps, without the objects inside PostgreSQL, which a standby can only replay."""

    def needs_source(stage: Stage) -> bool:
        return not stage.requirement and any(
            isinstance(each.resource, PrimaryResource) for each in stage.items
        )

    def own_stages(step: Step, context: Context) -> Sequence[Stage]:
        return [stage for stage in step.stages(context) if not needs_source(stage)]

    first = (step for step in steps if step.number <= LAST_STEP_WITHOUT_SOURCE)
    return [replace(step, stages=partial(own_stages, step)) for step in first]


def growing_limits(source: Runtime) -> dict[str, int]:
    """Return the limits that the source's inventory raises, with their new values; none without a primary."""
    config = DynamicConfig(source.context)
    settings = PrimarySettings(source.context)
    facts = source.refresh_facts(dict.fromkeys(source.context.db_names, (*config.facts, *settings.facts)))
    try:
        desired = config.want(facts)
    except NotKnown:
        return {}
    assert isinstance(desired, Mapping)  # noqa: S101 (the configuration is never absent)
    parameters = {name.removeprefix(PARAMETER_PREFIX): value for name, value in desired.items()}
    growing = compare_standby_limits(settings.current_values(facts), parameters).grows
    return {name: int(str(parameters[name])) for name in sorted(growing) if name in parameters}


class RaisedLimits(DynamicConfig):
    """The configuration has at least these limits. With two sites, no later run lowers them."""

    def __init__(self, context: Context, limits: Mapping[str, int]) -> None:
        super().__init__(context)
        self._limits = limits

    def _desired_config(self, facts: Facts) -> dict[str, Any]:
        config = self._current_config(facts)
        parameters = config["postgresql"]["parameters"]
        raised = {name: limit for name, limit in self._limits.items() if limit > int(parameters.get(name, 0))}
        return {**config, "postgresql": {**config["postgresql"], "parameters": parameters | raised}}


def raise_limits_step(limits: Mapping[str, int]) -> Step:
    """The standby's own inventory may not raise them: they depend on its hardware, and on its present values."""

    def stages(context: Context) -> Sequence[Stage]:
        config = RaisedLimits(context, limits)
        names = context.db_names
        return (
            Stage("not paused", on_each(names, NotPaused(context)), requirement=True),
            Stage("configuration", (Placed(CLUSTER, config),), id=StageId.CONFIGURATION),
            Stage(
                "restarts",
                on_each(names, PendingRestart(context)),
                RestartOrder(context, config=config),
                id=StageId.RESTARTS,
            ),
        )

    return Step(2, "limits", "the source's new limits, with a rolling restart", stages)


def installed_hosts(runtime: Runtime) -> frozenset[str]:
    fact = APPLIED_STATE.fact(runtime.context)
    names = runtime.context.host_names
    facts = runtime.refresh_facts(dict.fromkeys(names, (fact,)))
    return frozenset(name for name in names if facts.get_or_none(fact, name))


def can_precede_source(standby: Runtime) -> bool:
    """Return whether the first steps can be applied here now: the source must admit new hosts, and set passwords."""
    context = standby.context
    facts = standby.refresh_facts(dict.fromkeys(context.db_names, record_facts(context)))
    if is_migration_due(with_installed_store(context, facts), facts):  # it needs all steps
        return False
    if installed_hosts(standby) != set(context.host_names):
        return False
    roles = Step(
        2, "patroni", "", lambda context: select_stages(s02_patroni.stages(context), [StageId.ROLES])
    )
    report = Run(context, standby.hosts, standby.controller).plan([roles])
    return all(outcome.status is Status.OK for outcome in report.outcomes)
