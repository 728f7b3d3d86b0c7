"""The soak test's site switchover, and the other events that can run with a standby."""

from __future__ import annotations

from random import Random

from kbpg.drills.hooks import DrillHooks
from kbpg.drills.soak import checks, cluster
from kbpg.drills.soak.state import Event, Soak
from kbpg.inventory.model import Inventory
from kbpg.sites.services.state import peer_of, site_name

EVENTS_WITH_STANDBY = ("site-switchover", "wal-switch", "failover", "crash", "switchover", "backup")


def _switch_sites_and_back(soak: Soak, random: Random) -> str:
    inventory = soak.ground.context.inventory
    other = site_name(peer_of(inventory))
    for target in (other, site_name(inventory)):
        soak.kbpg("site", "switchover", "--to", target)
        soak.clients.await_commits()
    cluster.await_healthy(soak.ground)
    checks.check_live_rows(soak)
    return f"to {other}, and back"


def _skip_reason_without_standby(inventory: Inventory, lab: bool) -> str:
    return "" if inventory.site else "the inventory has no `site:`"


def _skip_reason_with_standby(inventory: Inventory, event: Event) -> str:
    return "the cluster has a second site" if inventory.site and event.name not in EVENTS_WITH_STANDBY else ""


HOOKS = DrillHooks(
    soak_events=[
        Event.without_faults("site-switchover", _switch_sites_and_back, _skip_reason_without_standby)
    ],
    soak_skip_reason=_skip_reason_with_standby,
)
