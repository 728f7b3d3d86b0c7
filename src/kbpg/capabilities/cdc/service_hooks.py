"""The replication limits allow for the managed slots, and a switchover waits until the new primary has them."""

from kbpg.capabilities.cdc.slots import managed_slot_names
from kbpg.engine.model import Runtime
from kbpg.services.hooks import ServiceHooks
lazy from kbpg.capabilities.cdc.slot_operations import require_slots_on_replicas


def _before_switchover(runtime: Runtime, candidate: str) -> None:
    require_slots_on_replicas(runtime, candidate)


HOOKS = ServiceHooks(slot_names=managed_slot_names, before_switchover=_before_switchover)
