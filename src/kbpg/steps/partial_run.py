"""The requirement of a command that applies only some steps, and with them some of the inventory's pending edits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, Placed, Stage, Step
from kbpg.resources.admissions import NoAdmissionByPartialRun, RulePart
from kbpg.steps import PREPARE

PART_BY_STEP: Mapping[int, RulePart] = {1: "firewall", 2: "server", 4: "pooler", 5: "roles"}


def access_check_steps(steps: Sequence[Step]) -> list[Step]:
    """Return a step with that requirement; none if `steps` change all parts of the access rules, or no part."""
    parts = [PART_BY_STEP[step.number] for step in steps if step.number in PART_BY_STEP]
    if len(parts) in (0, len(PART_BY_STEP)):
        return []

    def stages(context: Context) -> Sequence[Stage]:
        check = NoAdmissionByPartialRun(context, parts)
        return [Stage("access", (Placed(CLUSTER, check),), requirement=True)]

    return [replace(PREPARE, stages=stages)]
