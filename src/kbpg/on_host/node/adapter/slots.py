"""Keep Patroni from creating the logical slots that kbpg manages. See docs/adr/0030-logical-slots.md.

A slot that is recreated after it was lost starts at the current position, so its consumer would miss changes without
an error.
"""

from __future__ import annotations

from collections.abc import Callable

from patroni.postgresql.slots import SlotsHandler

from kbpg.on_host.node.adapter.node import Document
from kbpg.on_host.node.adapter.patching import HookSet

HOOKS = HookSet()
MANAGED = "kbpg_timeline"
"""The key that marks kbpg's entries among Patroni's permanent slots."""


@HOOKS.replaces(SlotsHandler, SlotsHandler._ensure_logical_slots_primary)
def create_logical_slots(
    handler: SlotsHandler, original: Callable[[Document], None], slots: Document
) -> None:
    """Patroni takes what remains in `slots` for the slots that exist."""
    for name, entry in list(slots.items()):
        exists = handler._replication_slots.get(name, {}).get("datoid")
        if MANAGED in entry and not exists:
            del slots[name]
            handler._schedule_load_slots = True
    original(slots)
