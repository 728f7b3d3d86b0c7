"""The certificates for an external etcd or syslog receiver, which the user supplies as files on the controller."""

import ssl
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from pathlib import Path

from kbpg.common.errors import CredentialsError
from kbpg.credentials.certificate_store import LeafCertificate, read_file
from kbpg.credentials.certificates.handshake import DEFAULT_VERIFY_FLAGS, load_into_ssl_context
from kbpg.credentials.certificates.issuing import certificate_pem
from kbpg.credentials.certificates.parsing import (
    key_matches_certificate,
    naming_file,
    parse_private_key,
    read_certificates,
    sort_chain,
)
from kbpg.inventory.model import Inventory


@dataclass(frozen=True)
class ExternalCertificates:
    """The PEM of a service's CA, and the client certificate if any. `expiry` has each file's expiry time."""

    ca: bytes
    client: LeafCertificate | None
    expiry: tuple[tuple[Path, datetime], ...]
    is_strict: bool = False
    """Whether the service's certificates must conform to RFC 5280."""

    @cached_property
    def ssl_context(self) -> ssl.SSLContext:
        """Return a context that verifies the same on every Python version."""
        context = ssl.create_default_context(cadata=self.ca.decode())
        context.verify_flags = DEFAULT_VERIFY_FLAGS
        if self.is_strict:
            context.verify_flags |= ssl.VERIFY_X509_STRICT
        if self.client:
            load_into_ssl_context(context, self.client)
        return context


def load_etcd_certificates(inventory: Inventory, *, lenient: bool = False) -> ExternalCertificates | None:
    """Return None unless `external_etcd` uses TLS. `lenient` allows a key that others can read.

    Raises `CredentialsError`.
    """
    settings = inventory.external_etcd
    if settings is None or settings.ca is None:
        return None
    return load_external_certificates(
        inventory, settings.ca, settings.certificate, settings.key, lenient=lenient
    )


def load_external_certificates(
    inventory: Inventory,
    ca_file: str,
    certificate_file: str | None,
    key_file: str | None,
    *,
    lenient: bool = False,
) -> ExternalCertificates:
    """Read the files that the inventory names. Raises `CredentialsError`."""
    ca_path = inventory.resolve_path(ca_file)
    roots = read_certificates(ca_path, follow=True)
    ca = b"".join(map(certificate_pem, roots))
    expiry = [(ca_path, max(r.not_valid_after_utc for r in roots))]
    if not (certificate_file and key_file):
        return ExternalCertificates(ca, None, tuple(expiry))
    with naming_file(key_path := inventory.resolve_path(key_file)):
        key = read_file(key_path, follow=True, exposed={} if lenient else None, kind=".key")
        private = parse_private_key(key)
    path = inventory.resolve_path(certificate_file)
    chain = sort_chain(read_certificates(path, follow=True), private)
    if not key_matches_certificate(private, chain[0]):
        raise CredentialsError(f"{path}: the certificate does not match the key in {key_path}")
    client = LeafCertificate(b"".join(map(certificate_pem, chain)), key)
    return ExternalCertificates(ca, client, (*expiry, (path, chain[0].not_valid_after_utc)))
