"""The free space of a repository's file system."""

import shlex
from dataclasses import dataclass

from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.host import Output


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
