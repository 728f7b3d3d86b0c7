"""A switchover waits until the new primary has the logical slots."""

from __future__ import annotations

from kbpg.capabilities.cdc.slot_operations import require_slots_on_replicas
from kbpg.cluster.hooks import SwitchoverHooks

HOOKS = SwitchoverHooks(before_switchover=require_slots_on_replicas)
