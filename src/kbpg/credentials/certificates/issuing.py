"""Generate keys and certificates.

`now` is UTC, and nothing is written to disk. Every PostgreSQL client with TLS 1.2 supports P-256 with SHA-256, and
it has the cheapest handshake (docs/adr/0018-certificate-authority.md).
"""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import LeafCertificate, Pki
from kbpg.credentials.certificates.parsing import (
    CLIENT_ONLY,
    CLIENT_USAGE,
    CertificateRequirements,
    PrivateKey,
    certificate_for_key,
    parse_certificates,
    parse_private_key,
)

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


def placeholder_leaf(name: str) -> LeafCertificate:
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
