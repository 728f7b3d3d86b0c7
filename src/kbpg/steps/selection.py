"""The stages that operations apply without the rest of their step."""

from collections.abc import Sequence
from enum import Enum, auto

from kbpg.engine.model import Stage


class StageId(Enum):
    """Identifies a stage within its step, so that rewording a title cannot change what an operation applies."""

    NO_REBUILD_LEFT = auto()
    NO_INTERRUPTED_RESTORE = auto()
    REPLICAS = auto()
    RAFT_PASSWORD = auto()
    IMAGE = auto()
    ETCD_USER = auto()
    FORMER_ETCD_USERS = auto()
    POOLS = auto()
    FILES = auto()
    NODES = auto()
    CLUSTER_HEALTHY = auto()
    IDENTITY = auto()
    SUPERUSER = auto()
    CONFIGURATION = auto()
    RESTARTS = auto()
    ROLE = auto()
    ROLES = auto()
    TEST_QUERY = auto()
    REPOSITORY = auto()
    BACKUP_AGENTS = auto()


def select_stages(
    every: Sequence[Stage], required: Sequence[StageId], optional: Sequence[StageId] = ()
) -> list[Stage]:
    """Return the `required` stages in that order, followed by the `optional` ones that exist.

    Raises `KeyError` if a required one is missing: it may be a safety check, which must not be silently skipped.
    """
    by_id = {stage.id: stage for stage in every}
    return [by_id[each] for each in required] + [by_id[each] for each in optional if each in by_id]
