"""What follows from a db host's role: which nodes vote or are current, and a replica's own settings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kbpg.errors import Refused
from kbpg.services import postgres
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import host_paths
from kbpg.services.scripts import PATRONI_SCRIPTS, REPLICA_GUARD, StartupScript

if TYPE_CHECKING:
    from kbpg.engine.context import Context
    from kbpg.inventory.model import DbHost, Inventory
    from kbpg.inventory.services import Parameter

MEMORY_PARAMETERS = ("shared_buffers", "effective_cache_size", "work_mem", "maintenance_work_mem")


def voter_names(context: Context) -> list[str]:
    """Return the nodes that can become the primary or a synchronous standby."""
    return [host.name for host in context.db_hosts if host.is_voter]


def replica_only_names(context: Context) -> list[str]:
    return [host.name for host in context.db_hosts if not host.is_voter]


def delayed_names(context: Context) -> list[str]:
    return [host.name for host in context.db_hosts if host.delay]


def undelayed_names(context: Context) -> list[str]:
    """Return the nodes with current catalogs. A delayed replica may lack a database, a role or kbpg's password."""
    return [host.name for host in context.db_hosts if not host.delay]


def sizing_names(context: Context) -> list[str]:
    """Return the nodes whose memory and cores limit the cluster's settings."""
    return [host.name for host in context.db_hosts if not host.memory]


def patroni_config_fact(context: Context) -> FileFact:
    return FileFact(f"{host_paths(context).patroni_dir}/patroni.yml")


def is_configured_as_voter(config: FileState | None) -> bool:
    return bool(config and config.text and "\n  nofailover: true\n" not in config.text)


def require_only_voters(context: Context, action: str) -> None:
    """Raise `Refused` for an operation that cannot handle replica-only hosts."""
    if names := ", ".join(replica_only_names(context)):
        raise Refused(
            f"cannot {action} with replica-only hosts: {names}",
            hint="remove them from db: in the inventory, run kbpg apply-all, and add them again afterwards "
            "(docs/replicas.md#other-operations)",
        )


# --- One node's configuration ---


def _replica(inventory: Inventory, name: str) -> DbHost | None:
    return next((host for host in inventory.db if host.name == name and not host.is_voter), None)


def _with_parameters(inventory: Inventory, parameters: dict[str, Parameter]) -> Inventory:
    settings = inventory.postgresql.model_copy(update={"parameters": parameters})
    return inventory.model_copy(update={"postgresql": settings})


def node_parameters(inventory: Inventory, name: str) -> dict[str, Parameter]:
    """Return the parameters with which a node overrides the cluster's."""
    host = _replica(inventory, name)
    if host is None:
        return {}
    found: dict[str, Parameter] = {"hot_standby_feedback": "off"} if host.delay else {}
    if host.memory:
        computed = postgres.compute_parameters(host.memory, 1, _with_parameters(inventory, {}))
        found |= {key: computed[key] for key in MEMORY_PARAMETERS}
    return found | host.parameters


def node_shm_size(inventory: Inventory, name: str) -> int:
    host = _replica(inventory, name)
    own = inventory.postgresql.parameters | (host.parameters if host else {})
    return postgres.container_shm_size(_with_parameters(inventory, own))


def node_scripts(inventory: Inventory, name: str) -> tuple[StartupScript, ...]:
    """Return the scripts in a node's container. The last one starts Patroni."""
    return (*PATRONI_SCRIPTS, REPLICA_GUARD) if inventory.is_replica_only(name) else PATRONI_SCRIPTS


def node_startup_settings(inventory: Inventory, name: str) -> list[object]:
    """Return what restarts a replica when it changes, so that `plan` announces it and no restart stays pending."""
    host = _replica(inventory, name)
    return [host.memory, sorted(host.parameters.items())] if host else []
