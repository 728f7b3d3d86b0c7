"""The requirement of a command that applies only some steps, and with them some of the inventory's pending edits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, Placed, Stage, Step
from kbpg.resources.admissions import NoAdmissionByPartialRun, RulePart
from kbpg.steps import PREPARE

PART_BY_STEP: Mapping[str, RulePart] = {"patroni": "server", "pgbouncer": "pooler", "pgvector": "roles"}


def access_check_steps(steps: Sequence[Step]) -> list[Step]:
    """Return a step with that requirement, if one is needed. A run from step 01 on is checked by that step."""
    parts = [PART_BY_STEP[step.name] for step in steps if step.name in PART_BY_STEP]
    if not parts or any(step.name == PREPARE.name for step in steps):
        return []

    def stages(context: Context) -> Sequence[Stage]:
        check = NoAdmissionByPartialRun(context, parts)
        return [Stage("access", (Placed(CLUSTER, check),), requirement=True)]

    return [replace(PREPARE, stages=stages)]
