"""What a capability adds to the core's view of the services."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts


@dataclass(frozen=True)
class ServiceHooks(Hooks):
    kind = HookKind.SERVICE

    serving_context: Callable[[Context, Facts], Context] = lambda context, facts: context
    """If it has divided the db hosts into two clusters, the context of the one that serves clients."""
    slot_names: Callable[[Mapping[str, Any]], Sequence[str]] = lambda config: ()
    """Its slots in Patroni's dynamic configuration, which the replication limits must allow for."""
