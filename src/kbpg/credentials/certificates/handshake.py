"""Have OpenSSL verify certificates, with an in-memory handshake.

Python 3.13 and newer, and urllib3 on it, which Patroni uses to query other members, also require certificates to
conform to RFC 5280 (`VERIFY_X509_STRICT`). PostgreSQL, libpq, HAProxy and PgBouncer do not.
"""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from cryptography import x509
from cryptography.x509.oid import ExtensionOID

from kbpg.credentials.certificate_store import LeafCertificate, extract_pem_blocks

DEFAULT_VERIFY_FLAGS = ssl.VERIFY_X509_TRUSTED_FIRST
"""OpenSSL's default checks. Python 3.13 adds strict mode, and trusts an intermediate CA without its root."""
_VALIDITY_ERROR_CODES = (9, 10)
"""OpenSSL's error codes for "not yet valid" and "expired", which are checked elsewhere."""
_CIPHERS = "DEFAULT:@SECLEVEL=2"
"""Debian's security level, as in the images, regardless of the controller's: no RSA below 2048 bits, no SHA-1."""

_PIPE_CAPACITY = 65_536
"""Bytes that can be written to a pipe before it is read."""


@dataclass(frozen=True)
class HandshakeResult:
    """Why OpenSSL rejects a certificate: always (`refused`) or only in strict mode (`strictly`); None if accepted."""

    refused: str | None = None
    strictly: str | None = None


def verifies_strictly(python: str) -> bool:
    """Return whether this Python version requires certificates to conform to RFC 5280."""
    return tuple(map(int, python.split("."))) >= (3, 13)


def verify_by_handshake(server: LeafCertificate, client: LeafCertificate, ca: str) -> HandshakeResult:
    """Run a mutual TLS handshake between peers that present these certificates and trust the CA `ca`."""
    strictly = _handshake_error(server, client, ca, DEFAULT_VERIFY_FLAGS | ssl.VERIFY_X509_STRICT)
    if strictly is None:
        return HandshakeResult()
    refused = _handshake_error(server, client, ca, DEFAULT_VERIFY_FLAGS)
    return HandshakeResult(refused) if refused else HandshakeResult(strictly=strictly)


def _handshake_error(
    server: LeafCertificate, client: LeafCertificate, ca: str, flags: ssl.VerifyFlags
) -> str | None:
    try:
        ends = (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        for end, leaf in zip(ends, (server, client), strict=True):
            end.set_ciphers(_CIPHERS)
            load_into_ssl_context(end, leaf)
            end.verify_flags = flags
            end.check_hostname = False  # `missing_alt_names` checks all names
            end.verify_mode = ssl.CERT_REQUIRED
            end.load_verify_locations(cadata=ca)
        handshake_in_memory(*ends)
    except ssl.SSLCertVerificationError as error:
        return None if error.verify_code in _VALIDITY_ERROR_CODES else error.verify_message
    except (ssl.SSLError, OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or str(error)
        return reason.replace("_", " ").lower()
    return None


def handshake_in_memory(serving: ssl.SSLContext, connecting: ssl.SSLContext) -> None:
    """Run a TLS handshake in memory. Raises `ssl.SSLError` if one side rejects the other."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = connecting.wrap_bio(back, there, server_side=False)
    server = serving.wrap_bio(there, back, server_side=True)
    for _ in range(8):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()


def load_into_ssl_context(context: ssl.SSLContext, leaf: LeafCertificate) -> None:
    """Load the certificate and key into `context` without writing the key to disk. Raises `ssl.SSLError`."""
    chain, secret = extract_pem_blocks(leaf.certificate.decode()), extract_pem_blocks(leaf.key.reveal())
    with _as_pipe_path(chain) as certificate, _as_pipe_path(secret) as key:
        context.load_cert_chain(certificate, key, password=lambda: b"")


@contextmanager
def _as_pipe_path(content: str) -> Iterator[str]:
    """Yield a path from which `content` can be read once: OpenSSL loads keys only from files."""
    if len(content) > _PIPE_CAPACITY:
        raise ValueError("too many certificates in one file")
    reading, writing = os.pipe()
    try:
        with open(writing, "wb") as stream:  # noqa: PTH123 (a descriptor, not a path)
            stream.write(content.encode("ascii"))
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)


def rfc5280_violations(certificate: x509.Certificate, *, root: bool) -> list[str]:
    """Return everything that strict verification rejects (RFC 5280, 4.2); OpenSSL reports only the first error."""
    extensions = {each.oid: each for each in certificate.extensions}
    basic = extensions.get(ExtensionOID.BASIC_CONSTRAINTS)
    issues = basic is not None and basic.value.ca
    found = []
    if basic is not None and issues and not basic.critical:
        found.append("its basic constraints are not critical (basicConstraints=critical,CA:TRUE)")
    if issues and ExtensionOID.KEY_USAGE not in extensions:
        found.append("it has no key usage (keyUsage=critical,keyCertSign,cRLSign)")
    if issues and ExtensionOID.SUBJECT_KEY_IDENTIFIER not in extensions:
        found.append("it has no subject key identifier (subjectKeyIdentifier=hash)")
    if not root and ExtensionOID.AUTHORITY_KEY_IDENTIFIER not in extensions:
        found.append("it has no authority key identifier (authorityKeyIdentifier=keyid)")
    return found
