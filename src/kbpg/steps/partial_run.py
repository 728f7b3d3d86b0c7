"""The requirement of a command that applies only part of the inventory: some steps, or some hosts."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, Placed, Stage, Step
from kbpg.steps import PREPARE
from kbpg.steps.resources.admissions import NoAdmissionByPartialRun, NoAdmissionOutsideLimit, RulePart

PART_BY_STEP: Mapping[str, RulePart] = {"patroni": "server", "pgbouncer": "pooler", "pgvector": "roles"}


def access_check_steps(steps: Sequence[Step], skipped_steps: Sequence[Step] = ()) -> list[Step]:
    """Return a step with that requirement, if one is needed. A run from step 01 on is checked by that step.

    `skipped_steps` are those whose requirements the run checks too. Step 01 among them lists the new logins.
    """
    parts = [PART_BY_STEP[step.name] for step in steps if step.name in PART_BY_STEP]
    if not parts or _includes(steps, PREPARE):
        return []

    def stages(context: Context) -> Sequence[Stage]:
        check = NoAdmissionByPartialRun(
            context, parts, lists_admissions=not _includes(skipped_steps, PREPARE)
        )
        return [Stage("access", (Placed(CLUSTER, check),), requirement=True)]

    return [replace(PREPARE, stages=stages)]


def limit_check_steps(context: Context, steps: Sequence[Step]) -> list[Step]:
    """Return the same for `apply-all --host`. For fewer steps, `access_check_steps` covers any limit."""
    changes_roles = any(PART_BY_STEP.get(step.name) == "roles" for step in steps)
    if not (context.scope.is_limited and changes_roles and _includes(steps, PREPARE)):
        return []
    stage = Stage("access", (Placed(CLUSTER, NoAdmissionOutsideLimit(context)),), requirement=True)
    return [replace(PREPARE, stages=lambda context: [stage])]


def _includes(steps: Sequence[Step], step: Step) -> bool:
    return any(each.name == step.name for each in steps)
