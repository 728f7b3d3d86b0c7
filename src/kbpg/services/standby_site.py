"""What a second site adds to Patroni's dynamic configuration."""

from typing import Any

from kbpg.inventory.model import Inventory
from kbpg.inventory.site import SITE_KEY, SITE_SLOT


def standby_cluster_config(inventory: Inventory) -> dict[str, Any]:
    """The nodes replace `host` with the source's current primary (on_host/node/site.py)."""
    source = inventory.sites[-1]
    hosts = ",".join(host.address for host in source.db)
    return {"host": hosts, "port": source.ports.postgresql, "primary_slot_name": SITE_SLOT}


def first_site_config(inventory: Inventory) -> dict[str, Any]:
    """Empty hosts with a second site never run initdb, which could create a second, writable cluster."""
    return (
        {"standby_cluster": standby_cluster_config(inventory), SITE_KEY: {"epoch": -1}}
        if inventory.site
        else {}
    )


def site_slots(inventory: Inventory) -> dict[str, Any]:
    return {SITE_SLOT: {"type": "physical", "cluster_type": "primary"}} if inventory.site else {}
