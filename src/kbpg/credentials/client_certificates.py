"""The certificates with which applications log in to PgBouncer.

PgBouncer reads no revocation list. So there is no CA: each certificate is self-signed, PgBouncer trusts exactly the
current ones, and no other service trusts any. The controller and every proxy keep the issued and the revoked
certificates. Both sets only grow, so that an outdated copy can neither drop a certificate nor restore one.
"""

import re
import secrets
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import NameOID

from kbpg.common.errors import CredentialsError
from kbpg.common.secret import Secret
from kbpg.credentials import storage
from kbpg.credentials.certificate_store import read_file
from kbpg.credentials.certificates.issuing import (
    certificate_pem,
    create_self_signed_client_certificate,
    key_pem,
    new_key,
)
from kbpg.credentials.certificates.parsing import UnusablePemError, common_name, parse_certificates

_ORGANIZATION = "kbpg client"
_BLOCK = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)
_TRUSTED, _REVOKED = "client_", "revoked_"
"""Prefixes of the files on the controller. A host's name has no underscore."""


@dataclass(frozen=True, order=True)
class ClientCertificate:
    """`id` is the start of the SHA-256 fingerprint."""

    role: str
    expires: datetime
    id: str
    pem: bytes = field(repr=False)

    def __str__(self) -> str:
        return f"certificate {self.id} of {self.role}"


@dataclass(frozen=True)
class ClientCertificates:
    issued: frozenset[ClientCertificate] = frozenset()
    revoked: frozenset[ClientCertificate] = frozenset()

    def __or__(self, other: ClientCertificates) -> ClientCertificates:
        return ClientCertificates(self.issued | other.issued, self.revoked | other.revoked)

    @property
    def trusted(self) -> frozenset[ClientCertificate]:
        return self.issued - self.revoked


def issue(role: str, now: datetime, life: timedelta) -> tuple[ClientCertificate, Secret]:
    """Return a new certificate and its key. The subject is unique, because OpenSSL looks a certificate up by it."""
    key = new_key()
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, _ORGANIZATION),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, secrets.token_hex(8)),
            x509.NameAttribute(NameOID.COMMON_NAME, role),
        ]
    )
    made = create_self_signed_client_certificate(key, name, now, life)
    return _describe(made), key_pem(key)


def _describe(found: x509.Certificate) -> ClientCertificate:
    role = common_name(found)
    pem = certificate_pem(found)
    return ClientCertificate(role, found.not_valid_after_utc, found.fingerprint(SHA256()).hex()[:12], pem)


def parse_bundle(text: str) -> frozenset[ClientCertificate]:
    """Return the certificates in `text` that `issue` could have made, and so never a CA's."""
    found = set()
    for block in _BLOCK.findall(text):
        with suppress(UnusablePemError):
            each = parse_certificates(block.encode())[0]
            names = [name.value for name in each.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)]
            is_leaf = any(
                isinstance(e.value, x509.BasicConstraints) and not e.value.ca for e in each.extensions
            )
            if names == [_ORGANIZATION] and is_leaf:
                found.add(_describe(each))
    return frozenset(found)


def format_bundle(listed: Iterable[ClientCertificate]) -> bytes:
    return b"".join(each.pem for each in sorted(listed))


def load(directory: Path) -> ClientCertificates:
    """Raises `CredentialsError`."""

    def read(path: Path) -> frozenset[ClientCertificate]:
        if found := parse_bundle(read_file(path, follow=False).reveal()):
            return found
        raise CredentialsError(
            f"{path}: not a certificate from kbpg access issue",
            hint="remove it: the proxies have their own copies",
        )

    issued, revoked = (
        frozenset(each for path in directory.glob(f"{prefix}*.crt") for each in read(path))
        for prefix in (_TRUSTED, _REVOKED)
    )
    return ClientCertificates(issued, revoked)


def save(directory: Path, known: ClientCertificates) -> None:
    """Write one file per certificate, which git merges without conflicts. Raises `CredentialsError`."""
    with storage.writing(directory, directory):
        for prefix, listed in ((_REVOKED, known.revoked), (_TRUSTED, known.trusted)):
            for each in listed:
                if not (path := directory / f"{prefix}{each.id}.crt").exists():
                    storage.write(path, each.pem, ())
        for each in known.revoked:
            (directory / f"{_TRUSTED}{each.id}.crt").unlink(missing_ok=True)
