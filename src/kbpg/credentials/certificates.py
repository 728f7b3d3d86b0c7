"""Issue the cluster's certificates from its own CA, or read them from `tls.certificates`, and validate them."""

from __future__ import annotations

import os
import ssl
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID, NameOID

from kbpg.common.errors import CredentialsError, EncryptionError
from kbpg.common.secret import Secret
from kbpg.credentials import storage
from kbpg.credentials.certificate_store import (
    FORMER_CA_FILE,
    RENEW_BEFORE,
    REPLACE_CA_COMMAND,
    LeafCertificate,
    Pki,
    StoredCertificates,
    SubjectAltNames,
    certificate_file_name,
    extract_pem_blocks,
    key_file_name,
    load,
    read_file,
    required_alt_names,
)
from kbpg.inventory.types import CA, CLIENT

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes

    from kbpg.inventory.model import Inventory


# --- Parsing and inspecting certificates and keys ---


PrivateKey = EllipticCurvePrivateKey | RSAPrivateKey
"""The key types that all services can use; SCRAM channel binding defines no hash for others (RFC 5929, 4.1)."""
Extension = TypeVar("Extension", bound=x509.ExtensionType)
SERVER, CLIENT_USAGE = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
_PURPOSES = {SERVER: "serverAuth", CLIENT_USAGE: "clientAuth"}


class UnusablePemError(Exception):
    """A file does not contain a usable certificate or key. The message never quotes its content."""


@dataclass(frozen=True)
class CertificateRequirements:
    """The names and extended key usages that a certificate must have."""

    names: SubjectAltNames
    usages: tuple[x509.ObjectIdentifier, ...]


CLIENT_ONLY = CertificateRequirements(SubjectAltNames((), ()), (CLIENT_USAGE,))


def parse_certificates(pem: bytes) -> list[x509.Certificate]:
    """Return the certificates in `pem`, at least one. Raises `UnusablePemError`."""
    try:
        found = x509.load_pem_x509_certificates(pem)
        for certificate in found:
            _ = certificate.extensions  # parsed lazily, so force any error now
    except (ValueError, x509.DuplicateExtension) as error:
        if b"BEGIN CERTIFICATE REQUEST" in pem or b"BEGIN NEW CERTIFICATE REQUEST" in pem:
            raise UnusablePemError(
                "contains a certificate signing request, which the CA must sign first"
            ) from error
        raise UnusablePemError("could not read a certificate: expected PEM format") from error
    return found


def parse_private_key(text: Secret) -> PrivateKey:
    """Parse a private key in PEM. Raises `UnusablePemError`."""
    try:
        # Validating an RSA key takes 0.1 s; checking that it matches its certificate is enough
        found = load_pem_private_key(text.reveal().encode("ascii"), None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise UnusablePemError(
            "the key is encrypted, and the services cannot prompt for a passphrase: use an unencrypted key"
        ) from None
    except (ValueError, UnsupportedAlgorithm):  # their messages could quote the key
        raise UnusablePemError("could not read a private key: expected PEM format") from None
    if not isinstance(found, (EllipticCurvePrivateKey, RSAPrivateKey)):
        raise UnusablePemError("unsupported key type: use an elliptic curve (EC) or RSA key")
    return found


def sort_chain(found: list[x509.Certificate], key: PrivateKey) -> list[x509.Certificate]:
    """Order a chain for TLS: the key's certificate, then each issuer. Unchanged if none matches the key."""
    own = next((each for each in found if key_matches_certificate(key, each)), None)
    if own is None or (own == found[0] and all(is_issued_by(*pair) for pair in pairwise(found))):
        return found
    chain, rest = [own], [each for each in found if each != own]
    while issuer := next((each for each in rest if is_issued_by(chain[-1], each)), None):
        chain.append(issuer)
        rest.remove(issuer)
    return chain


def key_matches_certificate(key: PrivateKey, certificate: x509.Certificate) -> bool:
    form = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return key.public_key().public_bytes(*form) == certificate.public_key().public_bytes(*form)


def certificate_for_key(found: list[x509.Certificate], key: PrivateKey) -> x509.Certificate:
    """Return the certificate that matches the key, or else the first."""
    return next((each for each in found if key_matches_certificate(key, each)), found[0])


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _extension(certificate: x509.Certificate, kind: type[Extension]) -> Extension | None:
    return next((each.value for each in certificate.extensions if isinstance(each.value, kind)), None)


def is_ca_certificate(certificate: x509.Certificate) -> bool:
    basic, usage = _extension(certificate, x509.BasicConstraints), _extension(certificate, x509.KeyUsage)
    return basic is not None and basic.ca and (usage is None or usage.key_cert_sign)


def validity_period_error(certificate: x509.Certificate, now: datetime) -> str | None:
    """Return why the certificate is not valid at `now`, or None if it is valid."""
    if certificate.not_valid_after_utc <= now:
        return f"expired on {certificate.not_valid_after_utc:%Y-%m-%d}"
    if certificate.not_valid_before_utc > now:
        return f"is not valid until {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC: check the clock"
    return None


def subject_alt_names(certificate: x509.Certificate) -> SubjectAltNames:
    """Return the certificate's subject alternative names; the common name does not count (RFC 9525)."""
    found = _extension(certificate, x509.SubjectAlternativeName)
    if found is None:
        return SubjectAltNames.from_strings([])
    addresses = [str(address) for address in found.get_values_for_type(x509.IPAddress)]
    return SubjectAltNames.from_strings([*found.get_values_for_type(x509.DNSName), *addresses])


def common_name(certificate: x509.Certificate) -> str:
    """Return the subject's common name; empty if there is none."""
    found = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(found[0].value) if found else ""


def missing_alt_names(certificate: x509.Certificate, wanted: SubjectAltNames) -> list[str]:
    """Return the names in `wanted` that the certificate lacks; `*.` matches one label (RFC 9525, 6.3)."""
    has = subject_alt_names(certificate)
    dns = [name for name in wanted.dns if name not in has.dns and _wildcard_for(name) not in has.dns]
    return [*dns, *(str(address) for address in wanted.addresses if address not in has.addresses)]


def _wildcard_for(name: str) -> str:
    return f"*.{name.partition('.')[2]}"


def extended_key_usages(certificate: x509.Certificate) -> frozenset[x509.ObjectIdentifier] | None:
    """Return the certificate's extended key usages; None if it has no such extension and allows any use."""
    found = _extension(certificate, x509.ExtendedKeyUsage)
    return None if found is None else frozenset(found)


def missing_key_usages(certificate: x509.Certificate, wanted: tuple[x509.ObjectIdentifier, ...]) -> list[str]:
    has = extended_key_usages(certificate)
    if has is None or ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in has:
        return []
    return [_PURPOSES[usage] for usage in wanted if usage not in has]


# --- Generating keys and certificates ---
# `now` is UTC, and nothing is written to disk. Every PostgreSQL client with TLS 1.2 supports P-256 with SHA-256, and
# it has the cheapest handshake (docs/adr/0018-certificate-authority.md).


CA_LIFETIME = timedelta(days=3652)
"""Ten years, because replacing the CA means giving every client a new ca.crt."""
LEAF_LIFETIME = timedelta(days=825)
"""Includes the backdating. Apple's TLS library rejects a longer lifetime, even from a private CA."""
BACKDATED = timedelta(hours=1)
"""How far a certificate's validity starts in the past. It is used seconds after it is issued, by hosts and clients
whose clocks may be behind the controller's; preflight limits the hosts' skew to a second, but not the clients'. An
hour also covers a clock that is off because of a wrong time zone or daylight saving time."""


def new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: PrivateKey) -> Secret:
    """Return the key as PEM, PKCS #8, not encrypted."""
    return Secret(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode("ascii"))


def certificate_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.PEM)


def create_ca_certificate(key: PrivateKey, cluster: str, now: datetime) -> x509.Certificate:
    """Return a self-signed CA certificate that can issue leaf certificates but no intermediate CAs."""
    name = _x509_name(f"kbpg {cluster}")
    return (
        _certificate_builder(name, name, key.public_key(), now, now - BACKDATED + CA_LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .sign(key, SHA256())
    )


def issue_leaf_certificate(
    key: PrivateKey,
    common_name: str,
    purpose: CertificateRequirements,
    issuer: x509.Certificate,
    issuer_key: PrivateKey,
    now: datetime,
    life: timedelta = LEAF_LIFETIME,
) -> x509.Certificate:
    """Issue a certificate for `key`, which expires no later than its issuer."""
    end = min(now - BACKDATED + life, issuer.not_valid_after_utc)
    builder = (
        _certificate_builder(_x509_name(common_name), issuer.subject, key.public_key(), now, end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purpose.usages), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False
        )
    )
    names = purpose.names
    general: list[x509.GeneralName] = [x509.DNSName(name) for name in names.dns]
    general += [x509.IPAddress(address) for address in names.addresses]
    if general:
        builder = builder.add_extension(x509.SubjectAlternativeName(general), critical=False)
    return builder.sign(issuer_key, SHA256())


def issue_temporary_client_certificate(pki: Pki, name: str) -> LeafCertificate | None:
    """Issue a client certificate that is valid for a week; None without the CA's key."""
    if pki.ca_key is None:
        return None
    key = new_key()
    issuer_key = parse_private_key(pki.ca_key)
    issuer = certificate_for_key(parse_certificates(pki.ca), issuer_key)
    certificate = issue_leaf_certificate(
        key, name, CLIENT_ONLY, issuer, issuer_key, datetime.now(UTC), timedelta(days=7)
    )
    return LeafCertificate(certificate_pem(certificate), key_pem(key))


def _placeholder_leaf(name: str) -> LeafCertificate:
    key = new_key()
    made = create_self_signed_client_certificate(key, _x509_name(name), datetime.now(UTC), LEAF_LIFETIME)
    return LeafCertificate(certificate_pem(made), key_pem(key))


def create_self_signed_client_certificate(
    key: PrivateKey, name: x509.Name, now: datetime, life: timedelta
) -> x509.Certificate:
    """Return a certificate that cannot sign others, even where it is trusted."""
    return (
        _certificate_builder(name, name, key.public_key(), now, now + life)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([CLIENT_USAGE]), critical=False)
        .sign(key, SHA256())
    )


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: CertificatePublicKeyTypes, now: datetime, end: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _x509_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


# --- Completing the stored certificates, in memory ---


HOST_USAGES = (SERVER, CLIENT_USAGE)
"""A host's certificate is also the client certificate of its services when they connect to other hosts."""


@dataclass(frozen=True)
class _CertificateAuthority:
    certificate: x509.Certificate
    key: PrivateKey
    pem: bytes
    key_pem: Secret


def complete_pki(
    stored: StoredCertificates,
    names: Mapping[str, SubjectAltNames],
    cluster: str,
    *,
    now: datetime | None = None,
    renew: bool = False,
    early: bool = True,
) -> Pki:
    """Return a cluster's certificates: the stored ones that are still valid, byte for byte, and new ones.

    A certificate is issued if it is missing, has the wrong names, is from another CA, or has less than
    `RENEW_BEFORE` left. It keeps its key, so that the two files on a host always match, unless it is from another CA:
    that key may have leaked with the CA's. The caller must write the result.

    `renew`: reissue every leaf certificate, with a new key. `early=False`: ignore expiry dates, for commands that do
    not save what they issue and must not fail because time has passed. Raises CredentialsError listing every broken
    file. If the CA's key is lost, nothing is issued: see `Pki.unavailable`.
    """
    moment = now or datetime.now(UTC)
    work = _PkiBuilder(stored, moment)
    purposes = {CLIENT: CLIENT_ONLY}
    purposes |= {name: CertificateRequirements(wanted, HOST_USAGES) for name, wanted in names.items()}
    if certificate_file_name(CA) in stored.files and key_file_name(CA) not in stored.files:
        if renew:
            raise lost_ca_key_error(stored.directory, "renew the certificates")
        return _pki_without_ca_key(stored, purposes, moment, dates=early)
    authority = work.load_or_create_ca(cluster)
    found = {name: work.load_key_and_certificate(name) for name in purposes}
    if work.problems or authority is None:
        raise CredentialsError("\n".join(work.problems), hint=_HINT)
    good = {
        name
        for name, (_, certificate) in found.items()
        if certificate is not None
        and not renew
        and _meets_requirements(certificate, name, purposes[name], authority)
        and (not early or _is_valid_long_enough(certificate, authority, moment))
    }
    late = validity_period_error(authority.certificate, moment)
    if late and early:
        hint = REPLACE_CA_COMMAND if authority.certificate.not_valid_after_utc <= moment else None
        raise CredentialsError(f"{stored.path(certificate_file_name(CA))}: {late}", hint=hint)
    if late:
        return replace(_usable_leaves(work, purposes, good), ca_key=authority.key_pem)
    leaves = {}
    for name, purpose in purposes.items():
        key, certificate = found[name]
        if renew or (certificate and not is_issued_by(certificate, authority.certificate)):
            key = None
        leaves[name] = (
            work.stored_leaf(name) if name in good else work.issue_leaf(name, key, purpose, authority)
        )
    client = leaves.pop(CLIENT)
    return Pki(authority.pem, authority.key_pem, leaves, client, frozenset(work.fresh), stored.exposed)


def _pki_without_ca_key(
    stored: StoredCertificates, purposes: Mapping[str, CertificateRequirements], now: datetime, *, dates: bool
) -> Pki:
    work, good = _PkiBuilder(stored, now), set[str]()
    trusted = work.load_certificates(CA)
    for name, purpose in purposes.items():
        _, certificate = work.load_key_and_certificate(name)
        if certificate is None or (dates and validity_period_error(certificate, now)):
            continue
        # The names of hosts that have been removed do no harm
        is_complete = common_name(certificate) == name and not missing_alt_names(certificate, purpose.names)
        if is_complete and any(is_issued_by(certificate, issuer) for issuer in trusted):
            good.add(name)
    if work.problems:
        raise CredentialsError("\n".join(work.problems), hint=_HINT)
    return replace(_usable_leaves(work, purposes, good), ca_key_lost=True)


def _usable_leaves(work: _PkiBuilder, names: Collection[str], good: Collection[str]) -> Pki:
    """Return the stored certificates that are `good`, and placeholders for the others."""
    leaves = {name: work.stored_leaf(name) if name in good else _placeholder_leaf(name) for name in names}
    client = leaves.pop(CLIENT)
    ca = work.stored.files[certificate_file_name(CA)].reveal().encode()
    unavailable = frozenset(names).difference(good)
    return Pki(ca, None, leaves, client, exposed=work.stored.exposed, unavailable=unavailable)


def lost_ca_key_error(directory: Path, action: str) -> CredentialsError:
    return CredentialsError(
        f"cannot {action}: {directory / key_file_name(CA)} is missing",
        hint=f"restore it from a backup, or run {REPLACE_CA_COMMAND} with the hosts that were last applied",
    )


_HINT = (
    "restore the files from a backup, or remove the .crt and .key of a host or of kbpg to have them reissued"
)


class _PkiBuilder:
    """Parses the stored files, issues what is missing, and collects errors."""

    def __init__(self, stored: StoredCertificates, now: datetime) -> None:
        self.stored, self._now = stored, now
        self.problems: list[str] = []
        self.fresh: set[str] = set()

    def load_or_create_ca(self, cluster: str) -> _CertificateAuthority | None:
        """Return the CA, creating one if there is none; None if its files are unusable."""
        certificate_name, key_name = certificate_file_name(CA), key_file_name(CA)
        key, certificate = self.load_key_and_certificate(CA)
        files = self.stored.files
        if key is None and key_name not in files:
            key = new_key()
            self.fresh.add(key_name)
        if key is None or (certificate is None and certificate_name in files):
            return None
        if certificate is None:  # with the same name and key, a new one is equivalent to the lost one
            certificate = create_ca_certificate(key, cluster, self._now)
            self.fresh.add(certificate_name)
        elif not is_ca_certificate(certificate) or not is_issued_by(certificate, certificate):
            self._add_problem(certificate_name, "is not a self-signed CA certificate")
        pem = files[certificate_name].reveal().encode() if certificate_name in files else None
        return _CertificateAuthority(
            certificate,
            key,
            pem or certificate_pem(certificate),
            files.get(key_name) or key_pem(key),
        )

    def load_key_and_certificate(self, name: str) -> tuple[PrivateKey | None, x509.Certificate | None]:
        """Return the stored key and certificate, with None for one that is missing or invalid."""
        key: PrivateKey | None = None
        files = self.stored.files
        if (file := key_file_name(name)) in files:
            try:
                key = parse_private_key(files[file])
            except UnusablePemError as error:
                self._add_problem(file, str(error))
        found = self.load_certificates(name)
        if key is None or not found:
            return key, None
        certificate = certificate_for_key(found, key)
        if not key_matches_certificate(key, certificate):
            self._add_problem(certificate_file_name(name), f"does not match the key in {key_file_name(name)}")
        return key, certificate

    def load_certificates(self, name: str) -> list[x509.Certificate]:
        """Return the certificates in a file; none if it is missing or invalid."""
        file = certificate_file_name(name)
        if file not in self.stored.files:
            return []
        try:
            return parse_certificates(self.stored.files[file].reveal().encode())
        except UnusablePemError as error:
            self._add_problem(file, str(error))
            return []

    def stored_leaf(self, name: str) -> LeafCertificate:
        files = self.stored.files
        return LeafCertificate(
            files[certificate_file_name(name)].reveal().encode(), files[key_file_name(name)]
        )

    def issue_leaf(
        self,
        name: str,
        key: PrivateKey | None,
        purpose: CertificateRequirements,
        authority: _CertificateAuthority,
    ) -> LeafCertificate:
        self.fresh.add(certificate_file_name(name))
        text = self.stored.files.get(key_file_name(name)) if key else None
        if key is None or text is None:
            self.fresh.add(key_file_name(name))
            key = new_key()
            text = key_pem(key)
        made = issue_leaf_certificate(key, name, purpose, authority.certificate, authority.key, self._now)
        return LeafCertificate(certificate_pem(made), text)

    def _add_problem(self, file: str, text: str) -> None:
        self.problems.append(f"{self.stored.path(file)}: {text}")


def _meets_requirements(
    certificate: x509.Certificate,
    name: str,
    purpose: CertificateRequirements,
    authority: _CertificateAuthority,
) -> bool:
    """Return whether a leaf certificate has the names, usages and issuer that a new one would have."""
    has = subject_alt_names(certificate)
    return (
        common_name(certificate) == name
        and frozenset(has.as_strings()) == frozenset(purpose.names.as_strings())
        and extended_key_usages(certificate) == frozenset(purpose.usages)
        and is_issued_by(certificate, authority.certificate)
    )


def _is_valid_long_enough(
    certificate: x509.Certificate, authority: _CertificateAuthority, now: datetime
) -> bool:
    """Return whether a leaf certificate is valid now and for `RENEW_BEFORE` more, or for as long as its issuer."""
    enough = min(now + RENEW_BEFORE, authority.certificate.not_valid_after_utc)
    return validity_period_error(certificate, now) is None and certificate.not_valid_after_utc >= enough


# --- Verification by OpenSSL, with an in-memory handshake ---
# Python 3.13 and newer, and urllib3 on it, which Patroni uses to query other members, also require certificates to
# conform to RFC 5280 (`VERIFY_X509_STRICT`). PostgreSQL, libpq, HAProxy and PgBouncer do not.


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


def verify_by_handshake(server: LeafCertificate, client: LeafCertificate, authority: str) -> HandshakeResult:
    """Run a mutual TLS handshake between peers that present these certificates and trust the CA `authority`."""
    strictly = _handshake_error(server, client, authority, DEFAULT_VERIFY_FLAGS | ssl.VERIFY_X509_STRICT)
    if strictly is None:
        return HandshakeResult()
    refused = _handshake_error(server, client, authority, DEFAULT_VERIFY_FLAGS)
    return HandshakeResult(refused) if refused else HandshakeResult(strictly=strictly)


def _handshake_error(
    server: LeafCertificate, client: LeafCertificate, authority: str, flags: ssl.VerifyFlags
) -> str | None:
    try:
        ends = (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        for end, leaf in zip(ends, (server, client), strict=True):
            end.set_ciphers(_CIPHERS)
            load_into_ssl_context(end, leaf)
            end.verify_flags = flags
            end.check_hostname = False  # `missing_alt_names` checks all names
            end.verify_mode = ssl.CERT_REQUIRED
            end.load_verify_locations(cadata=authority)
        handshake_in_memory(*ends)
    except ssl.SSLCertVerificationError as error:
        return None if error.verify_code in _VALIDITY_ERROR_CODES else error.verify_message
    except (ssl.SSLError, OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or str(error)
        return reason.replace("_", " ").lower()
    return None


def handshake_in_memory(serving: ssl.SSLContext, asking: ssl.SSLContext) -> None:
    """Run a TLS handshake in memory. Raises `ssl.SSLError` if one side rejects the other."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = asking.wrap_bio(back, there, server_side=False)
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


# --- User-supplied certificates (`tls.certificates`), which are never written or issued ---


STRICT_PYTHON = (3, 13)
"""The first Python version that requires certificates to conform to RFC 5280."""
_UNSUPPORTED_SIGNATURE = (
    "is signed with an algorithm that SCRAM channel binding does not support (RFC 5929, 4.1),"
)
MAX_CHAIN_LENGTH = 8
"""The maximum number of certificates between a leaf and a CA; real chains have one or two."""


def load_user_certificates(
    directory: Path,
    names: Mapping[str, SubjectAltNames],
    *,
    now: datetime | None = None,
    dates: bool = True,
    lenient: bool = False,
    python: str = "3.12",
) -> Pki:
    """Load the user's certificates from `directory`. Raises CredentialsError listing every error.

    `ca.crt` may hold several CAs. A leaf's file may hold the intermediate certificates after the leaf.

    `dates`: reject certificates that have expired or that the cluster's services would reject; turn it off to operate
    a cluster that already runs with such certificates. `python` is the version in the Patroni image. 3.13 and newer
    are strict; with an older version, what only they reject is reported in `Pki.notes`. `lenient`, for read-only
    commands: report a key that others can read in `Pki.exposed` instead of failing. Without `dates`, a certificate
    whose files are both missing is listed in `Pki.unavailable`.
    """
    reader = _UserCertificateReader(directory, (now or datetime.now(UTC)) if dates else None, lenient=lenient)
    trusted = reader.read_ca_certificates()
    missing = frozenset(name for name in (CLIENT, *names) if not (dates or _has_leaf_file(directory, name)))

    def read_leaf(name: str, purpose: CertificateRequirements) -> LeafCertificate | None:
        return _placeholder_leaf(name) if name in missing else reader.read_leaf(name, purpose, trusted)

    client = read_leaf(CLIENT, CLIENT_ONLY)
    hosts = {
        name: read_leaf(name, CertificateRequirements(wanted, HOST_USAGES)) for name, wanted in names.items()
    }
    found = {name: leaf for name, leaf in hosts.items() if leaf is not None}
    if dates and client and not reader.problems:
        reader.verify_with_openssl(found, client, trusted, python)
    if reader.problems or client is None:
        raise CredentialsError(
            "\n".join(reader.problems),
            hint="correct the files; kbpg does not issue certificates when tls.certificates is set (docs/tls.md)",
        )
    notes = tuple(dict.fromkeys(reader.notes))
    return Pki(
        reader.authority, None, found, client, exposed=reader.exposed or {}, notes=notes, unavailable=missing
    )


def _has_leaf_file(directory: Path, name: str) -> bool:
    files = (directory / certificate_file_name(name), storage.locate(directory / key_file_name(name)))
    return any(map(os.path.lexists, files))


def load_user_leaf(directory: Path, name: str) -> LeafCertificate:
    """Load one certificate, with its chain in order, and its key, ignoring the key's mode. Raises OSError."""
    try:
        certificate = read_file(directory / certificate_file_name(name), follow=True).reveal().encode()
        key = read_file(directory / key_file_name(name), follow=True, exposed={})
        chain = parse_certificates(certificate)
        return LeafCertificate(
            _ordered_chain_pem(certificate, chain, sort_chain(chain, parse_private_key(key))), key
        )
    except (CredentialsError, UnusablePemError) as error:
        raise OSError(str(error)) from error


def _ordered_chain_pem(text: bytes, chain: list[x509.Certificate], ordered: list[x509.Certificate]) -> bytes:
    return text if ordered == chain else b"".join(map(certificate_pem, ordered))


class _UserCertificateReader:
    """Reads the user's certificates from one directory and collects errors."""

    def __init__(self, directory: Path, now: datetime | None, *, lenient: bool) -> None:
        self._directory, self._now = directory, now
        self.problems: list[str] = []
        self.exposed: dict[Path, int] | None = {} if lenient else None
        self.authority = b""
        self.notes: list[str] = []

    def read_ca_certificates(self) -> list[x509.Certificate]:
        """Return the trusted CA certificates; empty, with an error recorded, if they cannot be read."""
        file = certificate_file_name(CA)
        found = self._read_certificates(file)
        for certificate in found:
            if not is_ca_certificate(certificate):
                self._add_problem(file, f"{_describe_subject(certificate)} is not a CA certificate")
            elif late := self._validity_error(certificate):
                self._add_problem(file, f"{_describe_subject(certificate)} {late}")
        return found

    def read_leaf(
        self, name: str, purpose: CertificateRequirements, trusted: list[x509.Certificate]
    ) -> LeafCertificate | None:
        """Read and validate one certificate and its key; None if either cannot be read."""
        file = certificate_file_name(name)
        chain, key = self._read_certificates(file), self._read_key(key_file_name(name))
        if not chain or key is None:
            return None
        text, parsed = key
        ordered = sort_chain(chain, parsed)
        own = ordered[0]
        if not key_matches_certificate(parsed, own):
            self._add_problem(file, f"does not match the key in {key_file_name(name)}")
        if late := self._validity_error(own):
            self._add_problem(file, late)
        if missing := missing_alt_names(own, purpose.names):
            self._add_problem(file, f"is not valid for {', '.join(missing)} (subject alternative names)")
        if missing := missing_key_usages(own, purpose.usages):
            self._add_problem(file, f"does not allow {' and '.join(missing)} (extended key usage)")
        if own.signature_hash_algorithm is None:
            self._add_problem(
                file,
                f"{_UNSUPPORTED_SIGNATURE} {own.signature_algorithm_oid._name}: use a CA with an EC or RSA key",
            )
        if trusted and not self._chains_to_trusted_ca(own, ordered[1:], trusted):
            self._add_problem(
                file,
                f"was not issued by {certificate_file_name(CA)}, directly or through an intermediate CA in this file",
            )
        return LeafCertificate(
            _ordered_chain_pem(self._read_text(file).reveal().encode(), chain, ordered), text
        )

    def verify_with_openssl(
        self,
        hosts: Mapping[str, LeafCertificate],
        client: LeafCertificate,
        trusted: list[x509.Certificate],
        python: str,
    ) -> None:
        authority = self.authority.decode()
        strict = tuple(map(int, python.split("."))) >= STRICT_PYTHON
        good = None
        for name, shown in (*hosts.items(), (CLIENT, client)):
            file = certificate_file_name(name)
            server = good if name == CLIENT else shown
            if server is None:  # kbpg's certificate is client-only, so its test needs a valid server's
                continue
            found = verify_by_handshake(server, shown, authority)
            if found.refused:
                self._add_problem(file, f"rejected by OpenSSL: {found.refused}")
                continue
            good = server
            if found.strictly:
                violations = self._chain_rfc5280_violations(file, shown, trusted) or [
                    f"{self._directory / file}: {found.strictly}"
                ]
                if strict:
                    by = f"Python {python}, which Patroni runs on (versions.python), rejects it"
                    self.problems += [
                        line for each in violations if (line := f"{each}: {by}") not in self.problems
                    ]
                else:
                    self.notes += [f"{each}: Python 3.13 and newer reject it" for each in violations]

    def _chain_rfc5280_violations(
        self, file: str, leaf: LeafCertificate, trusted: list[x509.Certificate]
    ) -> list[str]:
        """Return the RFC 5280 violations in a certificate, its intermediates and the trusted CAs."""
        found = []
        for place, certificates in (
            (certificate_file_name(CA), trusted),
            (file, parse_certificates(leaf.certificate)),
        ):
            for each in certificates:
                missing = rfc5280_violations(each, root=is_issued_by(each, each))
                found += [f"{self._directory / place}: {_describe_subject(each)}: {text}" for text in missing]
        return found

    def _chains_to_trusted_ca(
        self, leaf: x509.Certificate, between: list[x509.Certificate], trusted: list[x509.Certificate]
    ) -> bool:
        at = leaf
        valid = [each for each in between if is_ca_certificate(each) and not self._validity_error(each)]
        for _ in range(MAX_CHAIN_LENGTH):
            if any(is_issued_by(at, root) for root in trusted):
                return True
            issuers = [each for each in valid if is_issued_by(at, each)]
            if not issuers or issuers[0] == at:
                return False
            at = issuers[0]
        return False

    def _validity_error(self, certificate: x509.Certificate) -> str | None:
        return validity_period_error(certificate, self._now) if self._now else None

    def _read_certificates(self, file: str) -> list[x509.Certificate]:
        try:
            text = self._read_text(file).reveal().encode()
            found = parse_certificates(text)
        except CredentialsError as error:
            self.problems.append(error.message)
            return []
        except UnusablePemError as error:
            self._add_problem(file, str(error))
            return []
        if file == certificate_file_name(CA):
            self.authority = text
        return found

    def _read_key(self, file: str) -> tuple[Secret, PrivateKey] | None:
        try:
            text = self._read_text(file)
            return text, parse_private_key(text)
        except EncryptionError:
            raise
        except CredentialsError as error:
            self.problems.append(error.message)
        except UnusablePemError as error:
            self._add_problem(file, str(error))
        return None

    def _read_text(self, file: str) -> Secret:
        return read_file(self._directory / file, follow=True, exposed=self.exposed)

    def _add_problem(self, file: str, text: str) -> None:
        self.problems.append(f"{self._directory / file}: {text}")


def _describe_subject(certificate: x509.Certificate) -> str:
    return certificate.subject.rfc4514_string() or "a certificate without a subject"


# --- The certificates of an inventory ---


def pki_for_inventory(
    inventory: Inventory,
    *,
    now: datetime | None = None,
    renew: bool = False,
    early: bool = True,
    lenient: bool = False,
    from_hosts: Mapping[str, Secret] = MappingProxyType({}),
) -> Pki:
    """Return the inventory's certificates: those the user supplies, or the stored ones, completed in memory.

    `renew` and `early` are as in `complete_pki`. For user-supplied certificates, which are never issued, `early`
    rejects those that have expired or that the cluster's services would reject. `lenient` is as in `load`. The
    files `from_hosts` take the place of stored ones. Raises CredentialsError.
    """
    names = required_alt_names(inventory)
    if inventory.user_certificates_path:
        python = inventory.versions.python
        pki = load_user_certificates(
            inventory.user_certificates_path, names, now=now, dates=early, lenient=lenient, python=python
        )
    else:
        stored = load(inventory.pki_path, lenient=lenient)
        stored = replace(stored, files={**stored.files, **from_hosts})
        pki = complete_pki(stored, names, inventory.cluster.name, now=now, renew=renew, early=early)
        former = stored.files.get(FORMER_CA_FILE, Secret("")).reveal().encode()
        pki = replace(pki, replacement=stored.replacement, former_ca=former)
    ldap = inventory.access.ldap
    return replace(pki, ldap_ca=_read_ldap_ca(inventory.resolve_path(ldap.ca_file))) if ldap else pki


def _read_ldap_ca(path: Path) -> bytes:
    try:
        found = parse_certificates(read_file(path, follow=True, kind=".crt").reveal().encode())
    except UnusablePemError as error:
        raise CredentialsError(f"{path}: {error}", hint="correct access.ldap.ca_file") from error
    return b"".join(map(certificate_pem, found))
