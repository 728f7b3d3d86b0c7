"""What a capability adds to the core's use of the services. `status` loads these, so they must import little."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Runtime


@dataclass(frozen=True)
class ServiceHooks(Hooks):
    kind = HookKind.SERVICE

    serving_context: Callable[[Context, Facts], Context] = lambda context, facts: context
    """If it has divided the db hosts into two clusters, the context of the one that serves clients."""
    slot_names: Callable[[Mapping[str, Any]], Sequence[str]] = lambda config: ()
    """Its slots in Patroni's dynamic configuration, which the replication limits must allow for."""
    before_switchover: Callable[[Runtime, str], None] = lambda runtime, candidate: None
    """Raises `Refused` unless the candidate, or any replica if it is "", can safely become the primary."""
