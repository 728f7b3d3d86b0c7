"""Which containers have a log, and on which hosts."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kbpg.common.errors import UsageError
from kbpg.engine.context import Context
from kbpg.on_host.log_parsing.entries import POSTGRESQL
from kbpg.services import layout
from kbpg.services.consensus import STORES


@dataclass(frozen=True)
class Component:
    """A container whose log `kbpg logs` shows. `why_absent` is the explanation if it has no `hosts`."""

    name: str
    hosts: list[str]
    why_absent: str = ""


@dataclass(frozen=True)
class Source:
    host: str
    container: str


def select_sources(context: Context, hosts: Sequence[str], services: Sequence[str]) -> list[Source]:
    """Return the logs of these services on these hosts; an empty list stands for all. Raises `UsageError`."""
    components = {each.name: each for each in _components(context)}
    selected_hosts = [context.inventory.host(name).name for name in dict.fromkeys(hosts)]
    sources = [
        Source(host, component.name)
        for host in selected_hosts or context.host_names
        for component in components.values()
        if host in component.hosts
    ]
    available = list(dict.fromkeys(source.container for source in sources))
    containers = [layout.PATRONI if service == POSTGRESQL else service for service in services]
    for container in containers:
        if container not in components:
            raise UsageError(f"unknown service {container}", hint=f"expected one of {', '.join(available)}")
        if container not in available:
            raise _absent_error(components[container], selected_hosts, available)
    return [source for source in sources if source.container in (containers or available)]


def _absent_error(component: Component, hosts: Sequence[str], available: Sequence[str]) -> UsageError:
    subject = ", ".join(hosts) or "the cluster"
    verb = "have" if len(hosts) > 1 else "has"
    if component.hosts:
        reason = f"runs on {', '.join(component.hosts)}"
    else:
        reason = f"is not installed: {component.why_absent}"
    return UsageError(
        f"{subject} {verb} no {component.name}",
        hint=f"{component.name} {reason}; {subject} {verb} {', '.join(available)}",
    )


def _components(context: Context) -> Iterator[Component]:
    inventory = context.inventory
    yield Component(layout.PATRONI, [host.name for host in inventory.db])
    yield Component(layout.HAPROXY, context.proxy_names)
    yield Component(layout.PGBOUNCER, context.proxy_names)
    for key, store in STORES.items():
        voters = inventory.topology.voters if key == inventory.consensus else []
        for name in store.own_containers:
            yield Component(name, voters, f"the inventory has no `consensus: {key}`")
    holders = context.proxy_names if inventory.cluster.virtual_ip else []
    yield Component(layout.KEEPALIVED, holders, "the inventory has no `cluster.virtual_ip`")
    yield from _backup_components(context)
    yield from _monitoring_components(context)
    collecting = context.db_names if inventory.query_history else []
    yield Component(layout.QUERY_HISTORY, collecting, "the inventory has no `query_history:`")
    shipping = context.host_names if inventory.log_shipping else []
    yield Component(layout.LOG_SHIPPER, shipping, "the inventory has no `log_shipping:`")


def _backup_components(context: Context) -> Iterator[Component]:
    inventory = context.inventory
    backup = context.inventory.backup

    def lacks(key: str) -> str:
        return f"the inventory has no `{key if backup else 'backup:'}`"

    nodes = context.db_names if backup else []
    holder = [inventory.repository_host.name] if inventory.repository_host else []
    shared = [name for name in holder if inventory.is_db(name)]
    yield Component(layout.PGBACKREST, nodes if shared else nodes + holder, lacks("backup:"))
    yield Component(layout.PGBACKREST_SERVER, shared, "no db host holds a repository")
    copying = nodes if inventory.postgresql.mounts else []
    yield Component(layout.PGBACKREST_BACKUP, copying, lacks("postgresql.mounts"))
    receiving = holder if backup and backup.stream_wal else []
    yield Component(layout.WAL_STREAM, receiving, lacks("backup.stream_wal"))


def _monitoring_components(context: Context) -> Iterator[Component]:
    monitoring = context.inventory.monitoring
    exporters = {
        layout.HOST_METRICS: context.host_names,
        layout.POSTGRESQL_METRICS: context.db_names,
        **dict.fromkeys(
            layout.PGBOUNCER_EXPORTERS[: context.inventory.pgbouncer.processes], context.proxy_names
        ),
    }
    for name, hosts in exporters.items():
        yield Component(name, hosts if monitoring else [], "the inventory has no `monitoring:`")
    servers = [monitoring.server] if monitoring and monitoring.server else []
    for name in (layout.PROMETHEUS, layout.ALERTMANAGER):
        yield Component(name, servers, "the inventory has no `monitoring.server`")
