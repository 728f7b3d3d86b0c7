"""What replica-only hosts and a standby site cannot do during an upgrade, and for how long."""

import math

from kbpg.capabilities.migration.services.state import STANDBY, Upgrade
from kbpg.capabilities.sites.state import peer_of, site_name
from kbpg.inventory.hosts import DbHost
from kbpg.inventory.model import Inventory

CLONE_RATE = 50 << 20
"""Assumed bytes per second."""
CLONE_OVERHEAD = 30
"""Assumed seconds to replace a host's containers."""


def replica_only_hosts(inventory: Inventory) -> list[DbHost]:
    """Return them in the order in which they are cloned: first those that clients are waiting for."""
    hosts = inventory.topology.replica_only_hosts
    return sorted(hosts, key=lambda host: bool(host.delay))


def describe_assumption(state: Upgrade) -> str:
    return f"if {state.size >> 20:,} MB are cloned at {CLONE_RATE >> 20} MB/s"


def _minutes(seconds: float) -> str:
    return f"{math.ceil(seconds / 60):,} min"


def _estimate(state: Upgrade, clones: int) -> str:
    return f"about {_minutes(clones * (state.size / CLONE_RATE + CLONE_OVERHEAD))}"


def _replica_gaps(inventory: Inventory, state: Upgrade) -> list[str]:
    voters = len(inventory.topology.voters)
    voters_cloned_first = max(voters - 2, 0) if state.in_place else voters // 2
    gaps = []
    for clones, host in enumerate(replica_only_hosts(inventory), start=voters_cloned_first + 1):
        if host.name not in state.old.hosts:
            continue
        period = f"from the cutover until it has been cloned, {_estimate(state, clones)} later"
        if host.delay:
            rebuilt = f"it has its full delay after another {_minutes(host.delay)}"
            gaps.append(f"{host.name} cannot restore anything {period}; {rebuilt}")
        else:
            gaps.append(f"{host.name} serves no reads {period}")
    return gaps


def _standby_gap(inventory: Inventory, state: Upgrade) -> str:
    standby = inventory if state.role == STANDBY else peer_of(inventory)
    reads = "are forwarded" if standby.haproxy.read_fallback == "primary" else "fail"
    gap = (
        f"site {site_name(standby)} cannot be promoted safely from the cutover until kbpg upgrade finish "
        f"has cloned it, which takes {_estimate(state, 2)}; its reads {reads} meanwhile"
    )
    delayed = ", ".join(standby.topology.delayed)
    return f"{gap}, and the delay of {delayed} builds up from then" if delayed else gap


def describe_gaps(inventory: Inventory, state: Upgrade) -> list[str]:
    """Return a line for each replica-only host, and for a standby site, that does not have the new version yet."""
    gaps = _replica_gaps(inventory, state)
    return [*gaps, _standby_gap(inventory, state)] if state.role and inventory.site else gaps


def current_gaps(inventory: Inventory, state: Upgrade | None) -> list[str]:
    return describe_gaps(inventory, state) if state and state.may_have_cut_over else []
