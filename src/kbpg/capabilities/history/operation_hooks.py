"""The collector's part in `kbpg logs`."""

from __future__ import annotations

from kbpg.engine.context import Context
from kbpg.operations.hooks import Component, OperationHooks
from kbpg.services.layout import QUERY_HISTORY


def _components(context: Context) -> list[Component]:
    hosts = context.db_names if context.inventory.query_history else []
    return [Component(QUERY_HISTORY, hosts, "the inventory has no `query_history:`")]


HOOKS = OperationHooks(_components)
