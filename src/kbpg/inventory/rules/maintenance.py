"""The rules for `maintenance` that involve several keys, or both sites."""

from collections.abc import Iterator
from datetime import UTC, datetime

from kbpg.inventory.maintenance import TASKS, TIMER_MINUTES
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, rule

MIN_OPEN_MINUTES = 2 * TIMER_MINUTES


@rule("db", "proxies", "maintenance")
def check_maintenance(inventory: Inventory) -> Iterator[Violation]:
    """The timer must fire before the margin, and no default may cause an outage."""
    section = inventory.maintenance
    if section is None:
        return
    if section.duration - section.margin < MIN_OPEN_MINUTES * 60:
        yield (
            ("maintenance", "duration"),
            f"must exceed maintenance.margin ({section.margin / 60:g} minutes) by {MIN_OPEN_MINUTES} minutes or more",
        )
    is_redundant = inventory.has_failover and len(inventory.proxies) > 1
    if not is_redundant and "tasks" not in section.model_fields_set:
        yield (
            ("maintenance",),
            "without failover or a second proxy, a restart is an outage: "
            f"accept that with tasks: [{', '.join(TASKS)}], or set tasks: [certificates]",
        )


def check_windows_of_sites(own: Inventory, peer: Inventory) -> Iterator[Violation]:
    if own.maintenance is None or peer.maintenance is None:
        return
    if window := own.maintenance.first_overlap(peer.maintenance, datetime.now(UTC)):
        yield (
            ("maintenance",),
            f"the window of {own.maintenance.format_time(window.start)} overlaps one in {peer.path}: "
            "give each site a window of its own",
        )
