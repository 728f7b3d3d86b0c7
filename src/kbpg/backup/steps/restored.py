"""The stages that bring restored data up to the current inventory: roles, databases and privileges."""

from __future__ import annotations

from collections.abc import Sequence

from kbpg.backup.steps import wal_stream
from kbpg.engine.context import Context
from kbpg.engine.model import Stage, Step
from kbpg.resources.databases import PrimaryResource
from kbpg.steps import s04_pgbouncer, s05_pgvector
from kbpg.steps.hooks import install_hooks


def _sql_stages(context: Context) -> Sequence[Stage]:
    every = (
        stage for module in (s04_pgbouncer, wal_stream, s05_pgvector) for stage in module.stages(context)
    )
    chosen = (
        stage for stage in every if all(isinstance(item.resource, PrimaryResource) for item in stage.items)
    )
    return [*(stage for hooks in install_hooks() for stage in hooks.cleanup_stages(context)), *chosen]


ROLES_STEP = Step(5, "pgvector", "roles, databases and privileges", _sql_stages)
LOGINS_STEP = Step(
    4, "pgbouncer", "PgBouncer's password verifiers", lambda context: [s04_pgbouncer.userlist_stage(context)]
)
