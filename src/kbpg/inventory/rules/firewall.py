"""Rules for the networks that the firewall admits."""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network

from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, rule


@rule("prepare.allowed_clients")
def check_allowed_clients_not_all_addresses(inventory: Inventory) -> Iterator[Violation]:
    """The allowed clients must not add up to all addresses, which restricts nothing and which nft rejects."""
    for version in fully_covered_ip_versions(inventory.prepare.allowed_clients or ()):
        yield (
            ("prepare", "allowed_clients"),
            f"these networks together cover every IPv{version} address: to allow everyone, omit the key (null)",
        )


@rule("roles")
def check_direct_from_not_all_addresses(inventory: Inventory) -> Iterator[Violation]:
    listed: list[str] = []
    for index, role in enumerate(inventory.roles):
        listed += role.direct_from
        if role.direct_from and fully_covered_ip_versions(listed):
            yield (
                ("roles", index, "direct_from"),
                "together with those of earlier roles, these networks cover every IPv4 address: list narrower ones",
            )
            return


def fully_covered_ip_versions(networks: Iterable[str]) -> list[int]:
    listed = [ip_network(text) for text in networks]
    four = collapse_addresses(each for each in listed if isinstance(each, IPv4Network))
    six = collapse_addresses(each for each in listed if isinstance(each, IPv6Network))
    return [4 for each in four if each.prefixlen == 0] + [6 for each in six if each.prefixlen == 0]


@rule("prepare.allowed_clients", "prepare.firewall")
def check_allowed_clients_has_firewall(inventory: Inventory) -> Iterator[Violation]:
    """An allow list that is not enforced would give a false sense of security."""
    if inventory.prepare.allowed_clients is not None and inventory.prepare.firewall != "managed":
        yield (
            ("prepare", "allowed_clients"),
            "is not enforced while prepare.firewall is off: set firewall: managed, or remove the list",
        )
