"""Rules for the connections to an external etcd cluster and to a syslog server."""

from collections.abc import Iterator

from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, rule


def lacks_external_etcd(inventory: Inventory) -> bool:
    return inventory.consensus == EXTERNAL_ETCD and inventory.external_etcd is None


@rule("consensus", "external_etcd")
def check_external_etcd(inventory: Inventory) -> Iterator[Violation]:
    settings = inventory.external_etcd
    if settings is None:
        if lacks_external_etcd(inventory):
            yield ("consensus",), f"{EXTERNAL_ETCD} requires the section external_etcd, with its endpoints"
    elif not settings.uses_tls:
        for key in ("ca", "certificate", "key"):
            if getattr(settings, key):
                yield (
                    ("external_etcd", key),
                    "is not used with http: change the endpoints to https, or remove it",
                )
    elif not settings.ca:
        yield ("external_etcd", "endpoints"), "https requires external_etcd.ca"
    elif bool(settings.certificate) != bool(settings.key):
        given, missing = ("key", "certificate") if settings.key else ("certificate", "key")
        yield ("external_etcd", given), f"requires external_etcd.{missing}"


@rule("log_shipping")
def check_log_shipping_certificate(inventory: Inventory) -> Iterator[Violation]:
    section = inventory.log_shipping
    if section and section.certificate and not section.key:
        yield ("log_shipping", "certificate"), "requires log_shipping.key"
    if section and section.key and not section.certificate:
        yield ("log_shipping", "key"), "requires log_shipping.certificate"
