"""What the health checks of backups read."""

from __future__ import annotations

import shlex
from dataclasses import dataclass

from kbpg.capabilities.backup.health.status import agent_state
from kbpg.capabilities.backup.services.backup_state import BackupState
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.host import Output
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


@dataclass(frozen=True)
class RepositorySpaceFact(ShellFact[int]):
    """The free bytes on the file system of a backup repository."""

    path: str

    @property
    def script(self) -> str:
        """The timeout keeps an unresponsive NFS server from blocking the other queries."""
        return f"timeout -s KILL 2 stat -f -c '%a %S' -- {shlex.quote(self.path)}"

    def parse(self, output: Output) -> int:
        if not output.ok:
            raise NotKnown(f"{self.path}: {output.stderr.strip() or 'timed out'}")
        blocks, size = output.stdout.split()
        return int(blocks) * int(size)
