"""What the health checks of backups read."""

from kbpg.capabilities.backup.health.status import agent_state
from kbpg.capabilities.backup.services.backup_state import BackupState
from kbpg.capabilities.backup.services.repository_space import RepositorySpaceFact
from kbpg.engine.context import Context
from kbpg.health.snapshot import Snapshot
from kbpg.services.layout import repository_path


def backup_state(snapshot: Snapshot, host: str | None) -> BackupState | None:
    return agent_state(snapshot.context, snapshot.facts, host)


def repository_space_queries(context: Context, host: str) -> dict[int, RepositorySpaceFact]:
    """Return the free-space queries for the repositories that the host mounts, by repository number."""
    backup, server = context.inventory.backup, context.inventory.repository_host
    found = {}
    for number, each in enumerate(backup.repositories if backup else (), 1):
        if each.type == "host" and server and server.name == host:
            found[number] = RepositorySpaceFact(repository_path(context))
        elif each.type == "directory" and each.path and host in context.db_names:
            found[number] = RepositorySpaceFact(each.path)
    return found
