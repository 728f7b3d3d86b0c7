"""The nodes record uploads by a repository's position in the inventory, so one that is behind must not move."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from kbpg.capabilities.backup.services.archiver import MAX_FAILING
from kbpg.capabilities.backup.services.pgbackrest import CONFIG_FILE
from kbpg.common.local import load_host_script
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, ShellFact
from kbpg.engine.model import Requirement
from kbpg.engine.transport.host import Output
from kbpg.services.layout import Layout


@dataclass(frozen=True)
class Uploads:
    """A node's repository types in order, and the positions that have each of its long-waiting WAL files."""

    types: tuple[str, ...] = ()
    holders: tuple[frozenset[int], ...] = ()

    def would_skip_wal(self, repository_type: str, new_position: int) -> bool:
        """Return whether a repository would be credited with WAL that it lacks. A new one needs no earlier WAL."""
        if repository_type not in self.types:
            return False
        position = self.types.index(repository_type) + 1
        return any(new_position in each and position not in each for each in self.holders)


@dataclass(frozen=True)
class UploadsFact(ShellFact[Uploads]):
    base: str

    @property
    def script(self) -> str:
        paths = Layout(self.base)
        config = f"{paths.backup_config_dir}/{CONFIG_FILE}"
        script = load_host_script("waiting-uploads.sh")
        return shlex.join(["sh", "-c", script, "kbpg", config, paths.data_mount, str(MAX_FAILING)])

    def parse(self, output: Output) -> Uploads:
        types, _, rest = output.stdout.partition("\n")
        holders = (frozenset(map(int, line.split())) for line in rest.splitlines())
        return Uploads(tuple(types.split()), tuple(holders))


class LaggingRepositoriesStay(Requirement):
    """No repository takes the position of one that is ahead of it."""

    id = "repository order"

    def __init__(self, context: Context, desired_types: Sequence[str]) -> None:
        self._desired_types = desired_types
        self._nodes = context.db_names
        self._uploads = UploadsFact(context.inventory.cluster.base_dir)
        self.facts = (self._uploads,)

    def problem(self, facts: Facts) -> list[str]:
        """Unreachable hosts are ignored: their configuration does not change either."""
        for name in self._nodes:
            uploads = facts.get_or_none(self._uploads, name) or Uploads()
            for position, repository_type in enumerate(self._desired_types, 1):
                if uploads.would_skip_wal(repository_type, position):
                    return [
                        f"{name} has WAL that is waiting for the {repository_type} repository, and would not upload "
                        f"it if that repository moved to position {position}",
                        f"hint: keep the order of backup.repositories ({', '.join(uploads.types)}) until the "
                        f"{repository_type} repository has caught up",
                    ]
        return []
