"""Additions to the core's steps."""

from collections.abc import Iterator

from kbpg.capabilities.backup.resources.initial_restore import NoInterruptedRestore
from kbpg.capabilities.backup.resources.version import InstallableVersion
from kbpg.capabilities.backup.services.pgbackrest import repository_mounts
from kbpg.capabilities.backup.services.self_test import self_test_files
from kbpg.capabilities.backup.steps.backup_key import backup_key_requirement
from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, Placed, Stage
from kbpg.inventory.hosts import Host
from kbpg.services.layout import PGBACKREST, PGBACKREST_BACKUP, PGBACKREST_SERVER
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.resources.preflight.ports import RequiredPort
from kbpg.steps.selection import StageId


def _server_ports(context: Context, host: Host) -> Iterator[RequiredPort]:
    if context.inventory.is_repository_host(host.name):
        port = context.inventory.ports.backup
        # The server changes its name when its host becomes a db host too, or stops being one
        yield RequiredPort(port, "pgBackRest's server", PGBACKREST, (host.address,), PGBACKREST_SERVER)
    if context.inventory.backs_up_from_replica and context.inventory.is_db(host.name):
        port = context.inventory.ports.backup_replica
        yield RequiredPort(port, "backups from a replica", PGBACKREST, (host.address,), PGBACKREST_BACKUP)


def _node_requirements(context: Context) -> Iterator[Stage]:
    if context.inventory.backup:
        check = Placed(context.inventory.first_db.name, NoInterruptedRestore(context))
        yield Stage("no interrupted restore", (check,), requirement=True, id=StageId.NO_INTERRUPTED_RESTORE)
        yield Stage("pgBackRest version", (Placed(CLUSTER, InstallableVersion(context)),), requirement=True)


INSTALL = InstallHooks(
    credential_requirements=backup_key_requirement,
    ports=_server_ports,
    node_requirements=_node_requirements,
    self_test_files=self_test_files,
    node_mounts=repository_mounts,
)
