"""The part of a node's configuration that follows from its role in the topology."""

from kbpg.inventory.hosts import DbHost
from kbpg.inventory.model import Inventory
from kbpg.inventory.services import Parameter
from kbpg.services import postgres
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import host_paths
lazy from kbpg.engine.context import Context

MEMORY_PARAMETERS = ("shared_buffers", "effective_cache_size", "work_mem", "maintenance_work_mem")


def patroni_config_fact(context: Context) -> FileFact:
    return FileFact(f"{host_paths(context).patroni_dir}/patroni.yml")


def is_configured_as_voter(config: FileState | None) -> bool:
    return bool(config and config.text and "\n  nofailover: true\n" not in config.text)


def _replica(inventory: Inventory, name: str) -> DbHost | None:
    return next((host for host in inventory.topology.replica_only_hosts if host.name == name), None)


def _with_parameters(inventory: Inventory, parameters: dict[str, Parameter]) -> Inventory:
    settings = inventory.postgresql.model_copy(update={"parameters": parameters})
    return inventory.model_copy(update={"postgresql": settings})


def node_parameters(inventory: Inventory, name: str) -> dict[str, Parameter]:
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


def node_startup_settings(inventory: Inventory, name: str) -> list[object]:
    """Return what restarts a replica when it changes, so that `plan` announces it and no restart stays pending."""
    host = _replica(inventory, name)
    return [host.memory, sorted(host.parameters.items())] if host else []
