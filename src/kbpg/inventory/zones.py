"""What the loss of one zone would cost."""

from collections.abc import Iterator

from kbpg.inventory.model import Inventory


def zone_risks(inventory: Inventory) -> list[str]:
    """Return one line for each zone that the cluster would not survive unharmed; none if no host has a zone."""
    zones = dict.fromkeys(host.zone for host in inventory.hosts if host.zone)
    losses = {zone: "; ".join(_losses(inventory, zone)) for zone in zones}
    return [f"without zone {zone}, {text}" for zone, text in losses.items() if text]


def _losses(inventory: Inventory, zone: str) -> Iterator[str]:
    lost = sum(host.zone == zone for host in inventory.topology.voter_hosts)
    voters = len(inventory.topology.voters)
    # A commit waits for so many standbys that it is on a majority of the voters
    has_majority = 2 * lost > voters
    if lost == voters:
        yield "no host could become the primary"
    elif has_majority and inventory.consensus_ports:
        yield f"{inventory.store_profile.title} would have no quorum ({lost} of its {voters} members are there)"
    if all(inventory.host(proxy.name).zone == zone for proxy in inventory.proxies):
        yield "no proxy would remain"
    if lost and not inventory.has_synchronous_standby:
        yield "acknowledged writes could be lost (replication is asynchronous)"
    elif has_majority:
        yield "acknowledged writes could be lost (a commit may be confirmed within the zone)"
