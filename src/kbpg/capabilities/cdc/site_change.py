"""Slots exist only at the source, and are lost when the other site takes over (docs/adr/0030-logical-slots.md).

Patroni keeps no logical slot in a standby cluster: it drops the former source's, and ignores their entries. So the
standby can have its entries marked as lost in advance, and a promotion needs no further step.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from kbpg.capabilities.cdc.slot_operations import read_slots
from kbpg.capabilities.cdc.slots import is_upgrade_slot, lost_slots_config, managed_slot_names
from kbpg.cluster.patroni_change import patch_dynamic_config
from kbpg.common.errors import NotConverged
from kbpg.common.local import format_kbpg_command
from kbpg.engine.model import Runtime
from kbpg.inventory.model import Inventory
from kbpg.services.patroni import ConfigFact


def standby_slot_changes(inventory: Inventory, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of `slots` that a standby's configuration lacks; None removes one."""
    desired = dict.fromkeys(managed_slot_names(config)) | lost_slots_config(inventory).get("slots", {})
    present = config.get("slots") or {}
    return {name: entry for name, entry in desired.items() if present.get(name) != entry}


def mark_slots_lost(standby: Runtime, node: str) -> None:
    """Without this, `apply-all` would take a slot for new after a promotion, and hide the gap."""
    inventory = standby.context.inventory
    config = standby.read(ConfigFact(inventory.ports.patroni), node)
    if config is None and inventory.slot_names:
        raise NotConverged(f"could not read Patroni's configuration on {node}", hint="kbpg diagnose")
    if changes := standby_slot_changes(inventory, config or {}):
        patch_dynamic_config(standby, node, {"slots": changes})


def intact_slot_names(source: Runtime) -> list[str]:
    """Return the slots from which a consumer can still continue, listed or not. Raises `KbpgError`."""
    found = read_slots(source)
    slots = found.on_primary.merged_with(found.permanent)
    return sorted(
        name
        for name in found.on_primary.slots
        if not found.on_primary.why_lost(slots[name]) and not is_upgrade_slot(name)
    )


def describe_slot_loss(names: Sequence[str]) -> list[str]:
    """Return the notice for a site switchover or promotion; no lines without slots."""
    if not names:
        return []
    return [
        f"these logical replication slots cannot follow to the other site, and are lost: {', '.join(names)}",
        "their consumers will fail instead of skipping changes, and must then copy the data again",
    ]


def describe_slot_resets(new_source: Inventory, names: Iterable[str]) -> list[str]:
    """Return the command that creates each of these slots at the new source, if the inventory lists it."""
    return [
        f"once its consumer is stopped, create slot {name} again: "
        + format_kbpg_command(new_source.path, "slots", "reset", name)
        for name in names
        if name in new_source.slot_names
    ]
