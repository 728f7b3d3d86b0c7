"""The part of backups in `kbpg reinit` and the recovery of credentials."""

from kbpg.capabilities.backup.operations.reinit import reinitialize_from_backup
from kbpg.capabilities.backup.services.pgbackrest import SecretsFact
from kbpg.operations.hooks import OperationHooks

HOOKS = OperationHooks(
    secret_facts=lambda inventory: [SecretsFact(inventory.cluster.base_dir)],
    reinitialize_from_backup=reinitialize_from_backup,
)
