"""The stages that operations apply without the rest of their step."""

from collections.abc import Sequence
from enum import StrEnum

from kbpg.engine.model import Stage


class StageId(StrEnum):
    """Identifies a stage within its step, in place of a plain title. The value is only displayed."""

    NO_REBUILD_LEFT = "no unfinished Raft rebuild"
    NO_INTERRUPTED_RESTORE = "no interrupted restore"
    REPLICAS = "replicas"
    RAFT_PASSWORD = "Raft password"  # noqa: S105 (a title)
    IMAGE = "image"
    ETCD_USER = "etcd user"
    FORMER_ETCD_USERS = "former etcd users"
    POOLS = "pools"
    FILES = "files"
    NODES = "nodes"
    CLUSTER_HEALTHY = "cluster"
    IDENTITY = "identity"
    SUPERUSER = "superuser"
    CONFIGURATION = "configuration"
    RESTARTS = "restarts"
    ROLE = "role"
    ROLES = "roles"
    TEST_QUERY = "test query"
    REPOSITORY = "repository"
    BACKUP_AGENTS = "db hosts"


def select_stages(
    every: Sequence[Stage], required: Sequence[StageId], optional: Sequence[StageId] = ()
) -> list[Stage]:
    """Return the `required` stages in that order, followed by the `optional` ones that exist.

    Raises `KeyError` if a required one is missing: it may be a safety check, which must not be silently skipped.
    """
    by_id = {stage.title: stage for stage in every if isinstance(stage.title, StageId)}
    return [by_id[each] for each in required] + [by_id[each] for each in optional if each in by_id]
