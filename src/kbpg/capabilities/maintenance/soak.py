"""The soak event in which a maintenance run rebuilds the images, and reboots a host that asks for it."""

from random import Random

from kbpg.common.errors import KbpgError
from kbpg.drills.hooks import DrillHooks
from kbpg.drills.soak.inventory_changes import changed_inventory
from kbpg.drills.soak.state import Event, Soak
from kbpg.drills.undo import BOOT_TIMEOUT
from kbpg.drills.workloads.impact import Impact
from kbpg.inventory.model import Inventory

SECTION = {"days": ["sun"], "start": "04:00", "tasks": ["certificates", "images", "reboots"]}


def run_maintenance(soak: Soak, random: Random) -> str:
    name = random.choice(soak.drill_cluster.context.db_names)
    with changed_inventory(soak, lambda settings: {**settings, "maintenance": SECTION}) as copy:
        soak.drill_cluster.links.call_on_host(name, lambda host: host.run(["touch", "/run/reboot-required"]))
        changes = soak.kbpg("--inventory", copy, "maintenance", "run", "--now")["run"]["changes"]
        soak.drill_cluster.reconnect(name, BOOT_TIMEOUT)
    if not any(change.startswith(f"{name}: rebooted") for change in changes):
        raise KbpgError(f"the maintenance run did not reboot {name}", detail=changes)
    return f"rebooted {name}"


def _skip_reason(inventory: Inventory, lab: bool) -> str:
    return "" if lab else "it would replace the maintenance window and its last result"


HOOKS = DrillHooks(
    soak_events=[Event.without_faults("maintenance", run_maintenance, _skip_reason, impact=Impact.RECONNECT)]
)
