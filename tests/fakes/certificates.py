"""Constant placeholder certificates for tests that only pass them on."""

from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import LeafCertificate, Pki
from kbpg.inventory.model import Inventory


def placeholders(inventory: Inventory) -> Pki:
    """Return a text in place of each certificate and key."""
    return Pki(
        ca=_certificate("ca"),
        ca_key=Secret(_key("ca")),
        hosts={host.name: _leaf(host.name) for host in inventory.hosts},
        client=_leaf("kbpg"),
    )


def _leaf(name: str) -> LeafCertificate:
    return LeafCertificate(_certificate(name), Secret(_key(name)))


def _certificate(name: str) -> bytes:
    return f"the certificate of {name}\n".encode()


def _key(name: str) -> str:
    return f"the private key of {name}\n"
