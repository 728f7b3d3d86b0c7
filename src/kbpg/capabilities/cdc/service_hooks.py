"""The replication limits allow for the managed slots."""

from __future__ import annotations

from kbpg.capabilities.cdc.slots import managed_slot_names
from kbpg.services.hooks import ServiceHooks

HOOKS = ServiceHooks(slot_names=managed_slot_names)
