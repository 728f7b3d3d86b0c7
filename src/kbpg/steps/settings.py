"""The part of step 02 that applies changed settings."""

from __future__ import annotations

from collections.abc import Sequence

from kbpg.engine.context import Context
from kbpg.engine.model import Stage, Step, on_each
from kbpg.inventory.patches import timer_patches
from kbpg.steps import s02_patroni
from kbpg.steps.resources.patroni import TimersSupported
from kbpg.steps.selection import StageId, select_stages

SETTINGS_STAGES = (
    StageId.NOT_PAUSED,
    StageId.POOLS,
    StageId.CONFIGURATION,
    StageId.CLUSTER_HEALTHY,
    StageId.RESTARTS,
)
"""In order. The configuration precedes the wait for the cluster, so that a node that a bad setting
prevents from starting gets the corrected one."""


def settings_stages(context: Context) -> Sequence[Stage]:
    """Return the stages for an existing cluster. Its images are not rebuilt, so they must support the timers."""
    needed = select_stages(s02_patroni.stages(context), SETTINGS_STAGES)
    if not timer_patches(context.inventory, context.inventory.timers):
        return needed
    taken = on_each(context.db_names, TimersSupported(context))
    return [Stage("timers", taken, requirement=True), *needed]


SETTINGS_STEP = Step(
    2, "patroni", "Patroni's dynamic configuration, and any restarts that it requires", settings_stages
)
