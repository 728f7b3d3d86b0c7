"""The monitoring containers in `kbpg logs`."""

from __future__ import annotations

from collections.abc import Iterator

from kbpg.engine.context import Context
from kbpg.operations.hooks import Component, OperationHooks
from kbpg.services import layout


def _components(context: Context) -> Iterator[Component]:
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


HOOKS = OperationHooks(_components)
