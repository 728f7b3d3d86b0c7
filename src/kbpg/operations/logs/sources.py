"""Which containers have a log, and on which hosts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kbpg.common.errors import UsageError
from kbpg.engine.context import Context
from kbpg.on_host.log_parsing.entries import POSTGRESQL
from kbpg.operations.hooks import Component, OperationHooks
from kbpg.services.consensus import STORES
from kbpg.services.layout import HAPROXY, KEEPALIVED, PATRONI, PGBOUNCER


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
    containers = [PATRONI if service == POSTGRESQL else service for service in services]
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
    yield Component(PATRONI, [host.name for host in inventory.db])
    yield Component(HAPROXY, context.proxy_names)
    yield Component(PGBOUNCER, context.proxy_names)
    for key, store in STORES.items():
        voters = inventory.topology.voters if key == inventory.consensus else []
        for name in store.own_containers:
            yield Component(name, voters, f"the inventory has no `consensus: {key}`")
    holders = context.proxy_names if inventory.cluster.virtual_ip else []
    yield Component(KEEPALIVED, holders, "the inventory has no `cluster.virtual_ip`")
    for hooks in context.capabilities.hooks(OperationHooks):
        yield from hooks.components(context)
