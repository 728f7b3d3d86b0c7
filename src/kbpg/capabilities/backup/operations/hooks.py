"""The part of backups in `kbpg logs`, `kbpg destroy` and the recovery of credentials."""

from __future__ import annotations

from collections.abc import Iterator

from kbpg.capabilities.backup.operations.reinit import reinitialize_from_backup
from kbpg.capabilities.backup.services.pgbackrest import SecretsFact
from kbpg.engine.context import Context
from kbpg.operations.hooks import Component, OperationHooks
from kbpg.services import layout


def _components(context: Context) -> Iterator[Component]:
    inventory, backup = context.inventory, context.inventory.backup

    def lacks(key: str) -> str:
        return f"the inventory has no `{key if backup else 'backup:'}`"

    nodes = context.db_names if backup else []
    holder = [inventory.repository_host.name] if inventory.repository_host else []
    shared = [name for name in holder if inventory.is_db(name)]
    yield Component(layout.PGBACKREST, nodes if shared else nodes + holder, lacks("backup:"))
    yield Component(layout.PGBACKREST_SERVER, shared, "no db host holds a repository")
    copying = nodes if inventory.postgresql.mounts else []
    yield Component(layout.PGBACKREST_BACKUP, copying, lacks("postgresql.mounts"))
    receiving = holder if backup and backup.stream_wal else []
    yield Component(layout.WAL_STREAM, receiving, lacks("backup.stream_wal"))


def _kept_by_destroy(context: Context) -> Iterator[str]:
    if host := context.inventory.repository_host:
        yield f"the backups on {host}, in {layout.repository_path(context)}"


HOOKS = OperationHooks(
    _components,
    lambda inventory: [SecretsFact(inventory.cluster.base_dir)],
    _kept_by_destroy,
    reinitialize_from_backup=reinitialize_from_backup,
)
