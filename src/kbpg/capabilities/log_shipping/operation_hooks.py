"""The shipper's own log in `kbpg logs`."""

from __future__ import annotations

from collections.abc import Iterator

from kbpg.engine.context import Context
from kbpg.operations.hooks import Component, OperationHooks
from kbpg.services.layout import LOG_SHIPPER


def _components(context: Context) -> Iterator[Component]:
    hosts = context.host_names if context.inventory.log_shipping else []
    yield Component(LOG_SHIPPER, hosts, "the inventory has no `log_shipping:`")


HOOKS = OperationHooks(_components)
