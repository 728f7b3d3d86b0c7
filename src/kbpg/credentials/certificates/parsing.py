"""Parse and inspect certificates and keys."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from kbpg.common.errors import CredentialsError
from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import SubjectAltNames, read_file

PrivateKey = EllipticCurvePrivateKey | RSAPrivateKey
"""The key types that all services can use; SCRAM channel binding defines no hash for others (RFC 5929, 4.1)."""
SERVER, CLIENT_USAGE = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
HOST_USAGES = (SERVER, CLIENT_USAGE)
"""A host's certificate is also the client certificate of its services when they connect to other hosts."""
_PURPOSES = {SERVER: "serverAuth", CLIENT_USAGE: "clientAuth"}


class UnusablePemError(Exception):
    """A file does not contain a usable certificate or key. The message never quotes its content."""


@dataclass(frozen=True)
class CertificateRequirements:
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


@contextmanager
def naming_file(path: Path, hint: str | None = None) -> Iterator[None]:
    try:
        yield
    except UnusablePemError as error:
        raise CredentialsError(f"{path}: {error}", hint=hint) from None


def read_certificates(path: Path, *, follow: bool, hint: str | None = None) -> list[x509.Certificate]:
    """Raises `CredentialsError`, with `hint` if the file has no usable certificate."""
    with naming_file(path, hint):
        return parse_certificates(read_file(path, follow=follow, kind=".crt").reveal().encode())


def parse_private_key(text: Secret) -> PrivateKey:
    """Parse a private key in PEM. Raises `UnusablePemError`."""
    try:
        # Validating an RSA key takes 0.1 s; checking that it matches its certificate is enough
        found = load_pem_private_key(text.reveal().encode("ascii"), None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise UnusablePemError(
            "the key is encrypted, and the services cannot prompt for a passphrase: use an unencrypted key"
        ) from None
    except ValueError, UnsupportedAlgorithm:  # their messages could quote the key
        raise UnusablePemError("could not read a private key: expected PEM format") from None
    if not isinstance(found, (EllipticCurvePrivateKey, RSAPrivateKey)):
        raise UnusablePemError("unsupported key type: use an elliptic curve (EC) or RSA key")
    return found


def sort_chain(found: list[x509.Certificate], key: PrivateKey) -> list[x509.Certificate]:
    """Order a chain for TLS: the key's certificate, then each issuer. Unchanged if none matches the key."""
    own = next((each for each in found if key_matches_certificate(key, each)), None)
    if own is None or (own == found[0] and all(is_issued_by(*pair) for pair in pairwise(found))):
        return found
    chain = [own]
    rest = [each for each in found if each != own]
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
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _extension[Extension: x509.ExtensionType](
    certificate: x509.Certificate, kind: type[Extension]
) -> Extension | None:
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


def missing_alt_names(certificate: x509.Certificate, required: SubjectAltNames) -> list[str]:
    """Return the names in `required` that the certificate lacks; `*.` matches one label (RFC 9525, 6.3)."""
    has = subject_alt_names(certificate)
    dns = [name for name in required.dns if name not in has.dns and _wildcard_for(name) not in has.dns]
    return [*dns, *(str(address) for address in required.addresses if address not in has.addresses)]


def _wildcard_for(name: str) -> str:
    return f"*.{name.partition('.')[2]}"


def extended_key_usages(certificate: x509.Certificate) -> frozenset[x509.ObjectIdentifier] | None:
    """Return the certificate's extended key usages; None if it has no such extension and allows any use."""
    found = _extension(certificate, x509.ExtendedKeyUsage)
    return None if found is None else frozenset(found)


def missing_key_usages(
    certificate: x509.Certificate, required: tuple[x509.ObjectIdentifier, ...]
) -> list[str]:
    has = extended_key_usages(certificate)
    if has is None or ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in has:
        return []
    return [_PURPOSES[usage] for usage in required if usage not in has]
