"""Rules for the section `monitoring`."""

from collections.abc import Iterator

from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.firewall import fully_covered_ip_versions
from kbpg.inventory.rules.registry import Violation, rule


@rule("monitoring", "prepare.firewall", "db", "proxies")
def check_monitoring(inventory: Inventory) -> Iterator[Violation]:
    """`scrape_from` requires the firewall, `server` must be a proxy, and `receivers` requires `server`."""
    section = inventory.monitoring
    if section is None:
        return
    if section.scrape_from and inventory.prepare.firewall != "managed":
        yield (
            ("monitoring", "scrape_from"),
            "is not enforced while prepare.firewall is off: set firewall: managed, or leave the list empty",
        )
    for version in fully_covered_ip_versions(section.scrape_from):
        yield (
            ("monitoring", "scrape_from"),
            f"these networks together cover every IPv{version} address: list narrower ones",
        )
    if section.server and inventory.is_db(section.server) and not inventory.is_proxy(section.server):
        yield (
            ("monitoring", "server"),
            f'"{section.server}" is a db host, whose memory PostgreSQL needs: use a proxy',
        )
    elif section.server is not None and inventory.monitoring_host is None:
        names = ", ".join(host.name for host in inventory.proxies)
        yield (
            ("monitoring", "server"),
            f'no proxy "{section.server}" in this inventory, expected one of {names}',
        )
    elif section.server is None and section.receivers is not None:
        yield (
            ("monitoring", "receivers"),
            "alerts cannot be sent without monitoring.server: set it to a proxy",
        )
    if section.heartbeat and "://" in section.heartbeat:
        yield ("monitoring", "heartbeat"), "the URL is a secret: put it in a file, and name that file here"
    elif section.heartbeat and not section.receivers:
        yield ("monitoring", "heartbeat"), "requires monitoring.receivers, without which no alert is sent"
