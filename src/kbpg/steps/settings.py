"""The part of step 02 that applies changed settings."""

from __future__ import annotations

from collections.abc import Sequence

from kbpg.engine.context import Context
from kbpg.engine.model import Stage, Step, on_each
from kbpg.inventory.patches import timer_patches
from kbpg.steps import s02_patroni
from kbpg.steps.resources.patroni import TimersSupported

# --- Selecting stages by title ---


def select_stages(every: Sequence[Stage], titles: Sequence[str], optional: Sequence[str] = ()) -> list[Stage]:
    """Return the stages with these titles, in the order of `titles`, followed by the `optional` ones that exist.

    Raises `KeyError` if one of `titles` is missing: it may be a safety check, which must not be silently skipped.
    """
    by_title = {stage.title: stage for stage in every}
    return [by_title[title] for title in (*titles, *(title for title in optional if title in by_title))]


# --- Applying settings ---


SETTINGS_STAGE_TITLES = (
    s02_patroni.NOT_PAUSED,
    s02_patroni.POOLS,
    s02_patroni.CONFIGURATION,
    s02_patroni.CLUSTER_HEALTHY,
    s02_patroni.RESTARTS,
)
"""Stage titles, in order. The configuration precedes the wait for the cluster, so that a node that a bad setting
prevents from starting gets the corrected one."""


def settings_stages(context: Context) -> Sequence[Stage]:
    """Return the stages for an existing cluster. Its images are not rebuilt, so they must support the timers."""
    needed = select_stages(s02_patroni.stages(context), SETTINGS_STAGE_TITLES)
    if not timer_patches(context.inventory, context.inventory.timers):
        return needed
    taken = on_each(context.db_names, TimersSupported(context))
    return [Stage("timers", taken, requirement=True), *needed]


SETTINGS_STEP = Step(
    2, "patroni", "Patroni's dynamic configuration, and any restarts that it requires", settings_stages
)
