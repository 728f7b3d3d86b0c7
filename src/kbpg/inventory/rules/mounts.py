"""Rules for the host directories that are mounted in Patroni's container."""

from collections.abc import Iterator

from kbpg.inventory.document import Loc, paths_overlap
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, rule

CONTAINER_DIRECTORIES = ("/var/lib/postgresql", "/var/lib/raft", "/var/run")
"""Directories that the Patroni container uses, which a mount must not hide (steps/node.py)."""


@rule("cluster.base_dir", "postgresql.mounts")
def check_mounts(inventory: Inventory) -> Iterator[Violation]:
    seen = set[str]()
    for number, path in enumerate(inventory.postgresql.mounts):
        where: Loc = ("postgresql", "mounts", number)
        if path in seen:
            yield where, f"{path} is listed twice"
        elif why := mount_path_error(inventory, path):
            yield where, why
        seen.add(path)


def mount_path_error(inventory: Inventory, path: str) -> str | None:
    """Return why `path` cannot be mounted into PostgreSQL's container at the same path, or None if it can."""
    if why := base_dir_overlap_error(inventory, path):
        return why
    hidden = next((each for each in CONTAINER_DIRECTORIES if paths_overlap(path, each)), None)
    return f"{path} would hide {hidden} in the container: use a path such as /srv/backup" if hidden else None


def base_dir_overlap_error(inventory: Inventory, path: str) -> str | None:
    own = inventory.cluster.base_dir
    if paths_overlap(path, own):
        return f"expected a directory that does not overlap cluster.base_dir ({own}), got {path}"
    return None
