"""The stages that bring restored data up to the current inventory: roles, databases and privileges."""

from collections.abc import Iterator
from dataclasses import replace

from kbpg.capabilities.backup.steps import wal_stream
from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, Placed, Stage, Step
from kbpg.steps import access, s04_pgbouncer, s05_pgvector
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.resources.databases import PrimaryResource


def _sql_stages(context: Context, copy_host: str) -> Iterator[Stage]:
    cleanup = (
        stage for hooks in context.capabilities.hooks(InstallHooks) for stage in hooks.cleanup_stages(context)
    )
    usual = (
        stage for module in (s04_pgbouncer, wal_stream, s05_pgvector) for stage in module.stages(context)
    )
    for stage in (*cleanup, *usual, access.locked_roles_stage(context)):
        resources = [item.resource for item in stage.items if isinstance(item.resource, PrimaryResource)]
        if len(resources) == len(stage.items):
            yield replace(
                stage, items=tuple(Placed(CLUSTER, each.on_future_primary(copy_host)) for each in resources)
            )


def roles_step(copy_host: str) -> Step:
    return Step(
        5, "pgvector", "roles, databases and privileges", lambda context: [*_sql_stages(context, copy_host)]
    )


LOGINS_STEP = Step(
    4, "pgbouncer", "PgBouncer's password verifiers", lambda context: [s04_pgbouncer.userlist_stage(context)]
)
