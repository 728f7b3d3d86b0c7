"""The cluster's certificates: issued by its own authority, or read from `tls.certificates`; both are checked."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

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

from kbpg.credentials.certificate_store import (
    RENEW_BEFORE,
    Leaf,
    Names,
    Pki,
    Stored,
    certificate_file,
    key_file,
    load,
    names_of,
    only_pem,
    read_file,
)
from kbpg.errors import CredentialsError
from kbpg.inventory.types import CA, CLIENT
from kbpg.secret import Secret

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes

    from kbpg.inventory.model import Inventory


# --- PEM to certificates and keys, and what can be said of them. Pure; every problem is a sentence ---


PrivateKey = EllipticCurvePrivateKey | RSAPrivateKey
"""Kinds of keys that all programs can use; channel binding of SCRAM has no hash for others (RFC 5929, 4.1)."""
SERVER, CLIENT_USAGE = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
_PURPOSES = {SERVER: "serverAuth", CLIENT_USAGE: "clientAuth"}


class UnusableError(Exception):
    """A file that holds no certificate or key as wanted; the text says what, and never a part of it."""


@dataclass(frozen=True)
class Purpose:
    """What a certificate must be good for."""

    names: Names
    usages: tuple[x509.ObjectIdentifier, ...]


def parse_certificates(pem: bytes) -> list[x509.Certificate]:
    """Return the certificates in `pem`, one at least. Raises `UnusableError`."""
    try:
        found = x509.load_pem_x509_certificates(pem)
        for certificate in found:
            _ = certificate.extensions  # parsed when it is first looked at
    except (ValueError, x509.DuplicateExtension) as error:
        if b"BEGIN CERTIFICATE REQUEST" in pem or b"BEGIN NEW CERTIFICATE REQUEST" in pem:
            raise UnusableError("holds a request, which the authority has to sign first") from error
        raise UnusableError("no certificate can be read in it: wanted PEM") from error
    return found


def private_key(text: Secret) -> PrivateKey:
    """Return the key in a PEM text. Raises `UnusableError`."""
    try:
        # The check of an RSA key takes 0.1 s and looks for wrong keys; that it fits its certificate is enough
        found = load_pem_private_key(text.reveal().encode("ascii"), None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise UnusableError(
            "the key is encrypted, and there is nobody to ask: wanted one without a passphrase"
        ) from None
    except (ValueError, UnsupportedAlgorithm):  # their texts could quote what was read
        raise UnusableError("no private key can be read in it: wanted PEM") from None
    if not isinstance(found, (EllipticCurvePrivateKey, RSAPrivateKey)):
        raise UnusableError("the key is of another kind: wanted one for elliptic curves (EC) or RSA")
    return found


def in_order(found: list[x509.Certificate], key: PrivateKey) -> list[x509.Certificate]:
    """Return the key's own certificate first, then each one's issuer, as TLS wants them; as it is where none fits."""
    own = next((each for each in found if fits(key, each)), None)
    if own is None or (own == found[0] and all(issued_by(*pair) for pair in pairwise(found))):
        return found
    chain, rest = [own], [each for each in found if each != own]
    while issuer := next((each for each in rest if issued_by(chain[-1], each)), None):
        chain.append(issuer)
        rest.remove(issuer)
    return chain


def fits(key: PrivateKey, certificate: x509.Certificate) -> bool:
    """Return whether the key is the certificate's."""
    form = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return key.public_key().public_bytes(*form) == certificate.public_key().public_bytes(*form)


def issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether `issuer`, by name and signature, has issued the certificate."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def is_authority(certificate: x509.Certificate) -> bool:
    """Return whether the certificate may issue others."""
    try:
        basic = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
    except x509.ExtensionNotFound:
        return False
    try:
        usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
    except x509.ExtensionNotFound:
        return basic.ca
    return basic.ca and usage.key_cert_sign


def out_of_date(certificate: x509.Certificate, now: datetime) -> str | None:
    """Return why the certificate is not valid at `now`, None where it is."""
    if certificate.not_valid_after_utc <= now:
        return f"expired on {certificate.not_valid_after_utc:%Y-%m-%d}"
    if certificate.not_valid_before_utc > now:
        return f"is valid from {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC on: is the clock right?"
    return None


def names_in(certificate: x509.Certificate) -> Names:
    """Return the names that the certificate is good for; the common name is none (RFC 9525)."""
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return Names((), ())
    addresses = [str(address) for address in found.get_values_for_type(x509.IPAddress)]
    return Names.of([*found.get_values_for_type(x509.DNSName), *addresses])


def common_name(certificate: x509.Certificate) -> str:
    """Return the subject's common name; empty where there is none."""
    found = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(found[0].value) if found else ""


def uncovered(certificate: x509.Certificate, wanted: Names) -> list[str]:
    """Return which wanted names the certificate is not good for; `*.` stands for one label (RFC 9525, 6.3)."""
    has = names_in(certificate)
    dns = [name for name in wanted.dns if name not in has.dns and _wildcard(name) not in has.dns]
    return [*dns, *(str(address) for address in wanted.addresses if address not in has.addresses)]


def _wildcard(name: str) -> str:
    return f"*.{name.partition('.')[2]}"


def usages(certificate: x509.Certificate) -> frozenset[x509.ObjectIdentifier] | None:
    """Return what the certificate may be used for, None where it says nothing and so anything goes."""
    try:
        found = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return None
    return frozenset(found)


def unusable_for(certificate: x509.Certificate, wanted: tuple[x509.ObjectIdentifier, ...]) -> list[str]:
    """Return which of the wanted usages the certificate forbids, by name."""
    has = usages(certificate)
    if has is None or ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in has:
        return []
    return [_PURPOSES[usage] for usage in wanted if usage not in has]


# --- New keys and certificates. `now` is UTC; nothing is written ---
# P-256 with SHA-256 is what every client of PostgreSQL that speaks TLS 1.2 knows, and what costs a handshake least
# (docs/adr/0018-certificate-authority.md).


CA_LIFE = timedelta(days=3652)
"""Ten years: replacing an authority means a new ca.crt for every client, which nobody wants to do often."""
LEAF_LIFE = timedelta(days=825)
"""Backdating included. Apple's TLS library refuses a longer lifetime, even from a private CA."""
BACKDATED = timedelta(hours=1)
"""How much earlier than now a certificate begins. It is used seconds after it was made, on hosts and by clients whose
clocks may be behind the controller's; preflight bounds the hosts' clocks to a second, nobody bounds the clients'. An
hour also covers a clock that a time zone or summer time was set wrong on by one."""


def new_key() -> ec.EllipticCurvePrivateKey:
    """Return a new key."""
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: PrivateKey) -> Secret:
    """Return the key as PEM, PKCS #8, not encrypted."""
    return Secret(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode("ascii"))


def certificate_pem(certificate: x509.Certificate) -> bytes:
    """Return the certificate as PEM."""
    return certificate.public_bytes(Encoding.PEM)


def make_authority(key: PrivateKey, cluster: str, now: datetime) -> x509.Certificate:
    """Return the certificate of the cluster's authority, which issues leaves and no other authority."""
    name = _name(f"kbpg {cluster}")
    return (
        _begun(name, name, key.public_key(), now, now - BACKDATED + CA_LIFE)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .sign(key, SHA256())
    )


def leaf(
    key: PrivateKey,
    common_name: str,
    purpose: Purpose,
    issuer: x509.Certificate,
    issuer_key: PrivateKey,
    now: datetime,
    life: timedelta = LEAF_LIFE,
) -> x509.Certificate:
    """Return a certificate for `key`; it ends with its issuer's at the latest."""
    end = min(now - BACKDATED + life, issuer.not_valid_after_utc)
    builder = (
        _begun(_name(common_name), issuer.subject, key.public_key(), now, end)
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


def temporary_client(pki: Pki, name: str) -> Leaf | None:
    """Issue a client certificate that is valid for a week; None without the CA's key."""
    if pki.ca_key is None:
        return None
    key, purpose = new_key(), Purpose(names=Names((), ()), usages=(CLIENT_USAGE,))
    issuer, issuer_key = parse_certificates(pki.ca)[0], private_key(pki.ca_key)
    certificate = leaf(key, name, purpose, issuer, issuer_key, datetime.now(UTC), timedelta(days=7))
    return Leaf(certificate_pem(certificate), key_pem(key))


def _begun(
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


def _name(common_name: str) -> x509.Name:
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


# --- From what is stored to all that a cluster needs: good certificates are kept, the others issued, in memory ---


HOST_USAGES = (SERVER, CLIENT_USAGE)
"""A host's certificate serves, and is shown by its programs where they are clients of other hosts."""


@dataclass(frozen=True)
class _Authority:
    certificate: x509.Certificate
    key: PrivateKey
    pem: bytes
    key_pem: Secret


def complete(
    stored: Stored,
    names: Mapping[str, Names],
    cluster: str,
    *,
    now: datetime | None = None,
    renew: bool = False,
    early: bool = True,
) -> Pki:
    """Return the certificates of a cluster: those stored that are good, byte for byte, and new ones.

    A certificate is issued if it is missing, has the wrong names, is from another CA, or has less than
    `RENEW_BEFORE` left. It keeps its key, so that the two files on a host always match.
    `renew`: every leaf is issued anew, with a new key. `early=False`: dates are not looked at, for
    commands that would not write down what they issue, and that must not fail because time went by. Write it
    afterwards. Raises CredentialsError with every file that is broken, or where the authority's key is lost.
    """
    moment = now or datetime.now(UTC)
    work = _Work(stored, moment)
    authority = work.authority(cluster)
    purposes = {CLIENT: Purpose(Names((), ()), (CLIENT_USAGE,))}
    purposes |= {name: Purpose(wanted, HOST_USAGES) for name, wanted in names.items()}
    found = {name: work.pair(name) for name in purposes}
    if work.problems or authority is None:
        raise CredentialsError("\n".join(work.problems), hint=_HINT)
    good = {
        name
        for name, (_, certificate) in found.items()
        if certificate is not None
        and not renew
        and _good(certificate, name, purposes[name], authority)
        and (not early or _lasting(certificate, authority, moment))
    }
    late = out_of_date(authority.certificate, moment)
    if late and (early or good != set(purposes)):
        raise CredentialsError(f"{stored.path(certificate_file(CA))}: {late}", hint=_NEW_AUTHORITY)
    leaves = {}
    for name, purpose in purposes.items():
        key = None if renew else found[name][0]
        leaves[name] = work.kept(name) if name in good else work.issued(name, key, purpose, authority)
    client = leaves.pop(CLIENT)
    return Pki(authority.pem, authority.key_pem, leaves, client, frozenset(work.fresh), stored.exposed)


_HINT = "restore the files from a backup; a host's or kbpg's .crt and .key may also be removed, and are issued anew"
_NEW_AUTHORITY = "docs/tls.md says how a cluster gets a new authority"


class _Work:
    """What is made of the stored files, and the problems on the way."""

    def __init__(self, stored: Stored, now: datetime) -> None:
        self._stored, self._now = stored, now
        self.problems: list[str] = []
        self.fresh: set[str] = set()

    def authority(self, cluster: str) -> _Authority | None:
        """Return the authority, a new one where there is none; None where something is wrong with it."""
        certificate_name, key_name = certificate_file(CA), key_file(CA)
        key, certificate = self.pair(CA)
        files = self._stored.files
        if key is None and key_name not in files:
            if certificate_name in files:
                self._wrong(key_name, f"missing, though {certificate_name} is there")
                return None
            key = new_key()
            self.fresh.add(key_name)
        if key is None or (certificate is None and certificate_name in files):
            return None
        if certificate is None:  # of the same name and key it is as good as the one that was lost
            certificate = make_authority(key, cluster, self._now)
            self.fresh.add(certificate_name)
        elif not is_authority(certificate) or not issued_by(certificate, certificate):
            self._wrong(certificate_name, "is not the certificate of an authority (CA) that signed itself")
        pem = files[certificate_name].reveal().encode() if certificate_name in files else None
        return _Authority(
            certificate,
            key,
            pem or certificate_pem(certificate),
            files.get(key_name) or key_pem(key),
        )

    def pair(self, name: str) -> tuple[PrivateKey | None, x509.Certificate | None]:
        """Return the stored key and certificate, None for each that is missing or wrong."""
        key: PrivateKey | None = None
        certificate: x509.Certificate | None = None
        files = self._stored.files
        if (file := key_file(name)) in files:
            try:
                key = private_key(files[file])
            except UnusableError as error:
                self._wrong(file, str(error))
        if (file := certificate_file(name)) in files:
            try:
                certificate = parse_certificates(files[file].reveal().encode())[0]
            except UnusableError as error:
                self._wrong(file, str(error))
        if key and certificate and not fits(key, certificate):
            self._wrong(certificate_file(name), f"does not belong to the key in {key_file(name)}")
        return key, certificate if key else None

    def kept(self, name: str) -> Leaf:
        """Return what is stored."""
        files = self._stored.files
        return Leaf(files[certificate_file(name)].reveal().encode(), files[key_file(name)])

    def issued(
        self,
        name: str,
        key: PrivateKey | None,
        purpose: Purpose,
        authority: _Authority,
    ) -> Leaf:
        """Return a new certificate, for a new key where there is none."""
        self.fresh.add(certificate_file(name))
        text = self._stored.files.get(key_file(name)) if key else None
        if key is None or text is None:
            self.fresh.add(key_file(name))
            key = new_key()
            text = key_pem(key)
        made = leaf(key, name, purpose, authority.certificate, authority.key, self._now)
        return Leaf(certificate_pem(made), text)

    def _wrong(self, file: str, text: str) -> None:
        self.problems.append(f"{self._stored.path(file)}: {text}")


def _good(certificate: x509.Certificate, name: str, purpose: Purpose, authority: _Authority) -> bool:
    """Return whether a leaf says what a new one would say, whatever its dates."""
    has = names_in(certificate)
    return (
        common_name(certificate) == name
        and frozenset(has.texts()) == frozenset(purpose.names.texts())
        and usages(certificate) == frozenset(purpose.usages)
        and issued_by(certificate, authority.certificate)
    )


def _lasting(certificate: x509.Certificate, authority: _Authority, now: datetime) -> bool:
    """Return whether a leaf is valid, and long enough: `RENEW_BEFORE`, or as long as its issuer."""
    enough = min(now + RENEW_BEFORE, authority.certificate.not_valid_after_utc)
    return out_of_date(certificate, now) is None and certificate.not_valid_after_utc >= enough


# --- Certificates judged by OpenSSL itself, as the cluster's programs will: a handshake in memory ---
# Python 3.13 and newer, and urllib3 on it, which Patroni asks its members with, also want what RFC 5280 asks of a
# certificate's form (`VERIFY_X509_STRICT`). PostgreSQL, libpq, HAProxy and PgBouncer do not.


PLAIN = ssl.VERIFY_X509_TRUSTED_FIRST
"""What OpenSSL's programs check. Python 3.13 adds strictness, and trust in an authority without its root."""
_DATES = (9, 10)
"""OpenSSL's codes for not yet valid and expired: whether these matter is judged elsewhere."""
_CIPHERS = "DEFAULT:@SECLEVEL=2"
"""Debian's level, which the images have, whatever the controller's is: no RSA below 2048 bits, no SHA-1."""

_PIPE = 65_536
"""Bytes that a pipe holds while nobody reads it yet."""


@dataclass(frozen=True)
class Judgement:
    """Why OpenSSL refuses a certificate: always, or only where it is strict. None: it does not."""

    refused: str | None = None
    strictly: str | None = None


def judge_certificates(server: Leaf, client: Leaf, authority: str) -> Judgement:
    """Return what two programs make of each other that show these certificates and trust `authority`."""
    strictly = _refusal(server, client, authority, PLAIN | ssl.VERIFY_X509_STRICT)
    if strictly is None:
        return Judgement()
    refused = _refusal(server, client, authority, PLAIN)
    return Judgement(refused) if refused else Judgement(strictly=strictly)


def _refusal(server: Leaf, client: Leaf, authority: str, flags: ssl.VerifyFlags) -> str | None:
    try:
        ends = [_context(ssl.PROTOCOL_TLS_SERVER, server), _context(ssl.PROTOCOL_TLS_CLIENT, client)]
        for end in ends:
            end.verify_flags = flags
            end.check_hostname = False  # names are judged by `uncovered`, all of them
            end.verify_mode = ssl.CERT_REQUIRED
            end.load_verify_locations(cadata=authority)
        shake(*ends)
    except ssl.SSLCertVerificationError as error:
        return None if error.verify_code in _DATES else error.verify_message
    except (ssl.SSLError, OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or str(error)
        return reason.replace("_", " ").lower()
    return None


def _context(protocol: ssl._SSLMethod, leaf: Leaf) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.set_ciphers(_CIPHERS)
    show(context, leaf)
    return context


def shake(serving: ssl.SSLContext, asking: ssl.SSLContext) -> None:
    """Shake hands. Raises `ssl.SSLError` where one side refuses the other."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = asking.wrap_bio(back, there, server_side=False)
    server = serving.wrap_bio(there, back, server_side=True)
    for _ in range(8):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()


def show(context: ssl.SSLContext, leaf: Leaf) -> None:
    """Let `context` show this certificate, whose key is nowhere on the disk for it. Raises `ssl.SSLError`."""
    chain, secret = only_pem(leaf.certificate.decode()), only_pem(leaf.key.reveal())
    with _readable(chain) as certificate, _readable(secret) as key:
        context.load_cert_chain(certificate, key, password=lambda: b"")


@contextmanager
def _readable(content: str) -> Iterator[str]:
    """Yield a path at which `content` can be read once: OpenSSL takes keys from files alone."""
    if len(content) > _PIPE:
        raise ValueError("too many certificates in one file")
    reading, writing = os.pipe()
    try:
        with open(writing, "wb") as stream:  # noqa: PTH123 (a descriptor, not a path)
            stream.write(content.encode("ascii"))
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)


def informal(certificate: x509.Certificate, *, root: bool) -> list[str]:
    """Return all that strict programs miss in a certificate (RFC 5280, 4.2); OpenSSL tells the first alone."""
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


# --- The user's own certificates (`tls.certificates`): read and checked, never written or issued ---


STRICT_PYTHON = (3, 13)
"""From this version on Python's programs want the form that RFC 5280 gives a certificate."""
_KIND = "is signed with a key of a kind that a login with SCRAM has no hash for (RFC 5929, 4.1),"
LONGEST_CHAIN = 8
"""Certificates between a leaf and an authority; real ones have one or two."""


def given(
    directory: Path,
    names: Mapping[str, Names],
    *,
    now: datetime | None = None,
    dates: bool = True,
    lenient: bool = False,
    python: str = "3.12",
) -> Pki:
    """Return the certificates in `directory`. Raises CredentialsError with everything that is wrong with them.

    `ca.crt` may hold several authorities. A leaf's file may hold the intermediate certificates after the leaf.
    `dates`: whether a certificate that has expired is wrong, and one that the cluster's programs refuse for its form;
    without it a cluster that runs with such can still be operated. `python` is the version in the Patroni image: 3.13
    and newer are strict, and what only they refuse is told of in `Pki.notes` with an older one. `lenient`: a key that
    others may read is told of in `Pki.exposed`, for who only looks.
    """
    reader = _Reader(directory, (now or datetime.now(UTC)) if dates else None, lenient=lenient)
    trusted = reader.authorities()
    client = reader.leaf(CLIENT, Purpose(Names((), ()), (CLIENT_USAGE,)), trusted)
    hosts = {name: reader.leaf(name, Purpose(wanted, HOST_USAGES), trusted) for name, wanted in names.items()}
    found = {name: leaf for name, leaf in hosts.items() if leaf is not None}
    if dates and client and not reader.problems:
        reader.judge(found, client, trusted, python)
    if reader.problems or client is None:
        raise CredentialsError(
            "\n".join(reader.problems),
            hint="correct the files; kbpg issues none where the inventory has tls.certificates (docs/tls.md)",
        )
    notes = tuple(dict.fromkeys(reader.notes))
    return Pki(reader.authority, None, found, client, exposed=reader.exposed or {}, notes=notes)


def own_leaf(directory: Path, name: str) -> Leaf:
    """Return one certificate and its key as programs need them, whatever its mode. Raises OSError."""
    try:
        certificate = read_file(directory / certificate_file(name), follow=True).reveal().encode()
        key = read_file(directory / key_file(name), follow=True, exposed={})
        chain = parse_certificates(certificate)
        return Leaf(_in_order(certificate, chain, in_order(chain, private_key(key))), key)
    except (CredentialsError, UnusableError) as error:
        raise OSError(str(error)) from error


def _in_order(text: bytes, chain: list[x509.Certificate], ordered: list[x509.Certificate]) -> bytes:
    """Return the text of a file with `chain` as it is, or anew where the order is another."""
    return text if ordered == chain else b"".join(map(certificate_pem, ordered))


class _Reader:
    """Reads one directory and notes what is wrong."""

    def __init__(self, directory: Path, now: datetime | None, *, lenient: bool) -> None:
        self._directory, self._now = directory, now
        self.problems: list[str] = []
        self.exposed: dict[Path, int] | None = {} if lenient else None
        self.authority = b""
        self.notes: list[str] = []

    def authorities(self) -> list[x509.Certificate]:
        """Return whom everybody is to trust; empty where that is not known, which was noted."""
        file = certificate_file(CA)
        found = self._certificates(file)
        for certificate in found:
            if not is_authority(certificate):
                self._wrong(file, f"{_called(certificate)} is no authority (CA)")
            elif late := self._late(certificate):
                self._wrong(file, f"{_called(certificate)} {late}")
        return found

    def leaf(self, name: str, purpose: Purpose, trusted: list[x509.Certificate]) -> Leaf | None:
        """Return one certificate and its key, None where there are none."""
        file = certificate_file(name)
        chain, key = self._certificates(file), self._key(key_file(name))
        if not chain or key is None:
            return None
        text, parsed = key
        ordered = in_order(chain, parsed)
        own = ordered[0]
        if not fits(parsed, own):
            self._wrong(file, f"does not belong to the key in {key_file(name)}")
        if late := self._late(own):
            self._wrong(file, late)
        if missing := uncovered(own, purpose.names):
            self._wrong(file, f"is not good for {', '.join(missing)} (subject alternative names)")
        if missing := unusable_for(own, purpose.usages):
            self._wrong(file, f"is not for {' and '.join(missing)} (extended key usage)")
        if own.signature_hash_algorithm is None:
            self._wrong(file, f"{_KIND} {own.signature_algorithm_oid._name}: wanted one for EC or RSA")
        if trusted and not self._reaches(own, ordered[1:], trusted):
            self._wrong(
                file, f"was not issued by {certificate_file(CA)}, nor through certificates in this file"
            )
        return Leaf(_in_order(self._text(file).reveal().encode(), chain, ordered), text)

    def judge(
        self, hosts: Mapping[str, Leaf], client: Leaf, trusted: list[x509.Certificate], python: str
    ) -> None:
        """Let OpenSSL judge each certificate beside its authority, and note what it refuses."""
        authority = self.authority.decode()
        strict = tuple(map(int, python.split("."))) >= STRICT_PYTHON
        good = None
        for name, shown in (*hosts.items(), (CLIENT, client)):
            file = certificate_file(name)
            server = good if name == CLIENT else shown
            if server is None:  # kbpg's own serves nobody, so it takes a server's that is good to judge it
                continue
            found = judge_certificates(server, shown, authority)
            if found.refused:
                self._wrong(file, f"programs refuse it: {found.refused}")
                continue
            good = server
            if found.strictly:
                informal = self._informal(file, shown, trusted) or [
                    f"{self._directory / file}: {found.strictly}"
                ]
                if strict:
                    by = f"Python {python}, which Patroni runs on (versions.python), refuses it"
                    self.problems += [
                        line for each in informal if (line := f"{each}: {by}") not in self.problems
                    ]
                else:
                    self.notes += [f"{each}: Python 3.13 and newer refuse it" for each in informal]

    def _informal(self, file: str, leaf: Leaf, trusted: list[x509.Certificate]) -> list[str]:
        """Return what strict programs miss in a certificate, and in those that lead to the authority."""
        found = []
        for place, certificates in (
            (certificate_file(CA), trusted),
            (file, parse_certificates(leaf.certificate)),
        ):
            for each in certificates:
                missing = informal(each, root=issued_by(each, each))
                found += [f"{self._directory / place}: {_called(each)}: {text}" for text in missing]
        return found

    def _reaches(
        self, leaf: x509.Certificate, between: list[x509.Certificate], trusted: list[x509.Certificate]
    ) -> bool:
        """Return whether a chain of valid issuers leads from the leaf to one that is trusted."""
        at = leaf
        for _ in range(LONGEST_CHAIN):
            if any(issued_by(at, root) for root in trusted):
                return True
            issuers = [each for each in between if issued_by(at, each) and self._may_issue(each)]
            if not issuers or issuers[0] == at:
                return False
            at = issuers[0]
        return False

    def _may_issue(self, certificate: x509.Certificate) -> bool:
        return is_authority(certificate) and self._late(certificate) is None

    def _late(self, certificate: x509.Certificate) -> str | None:
        return out_of_date(certificate, self._now) if self._now else None

    def _certificates(self, file: str) -> list[x509.Certificate]:
        try:
            text = self._text(file).reveal().encode()
            found = parse_certificates(text)
        except CredentialsError as error:
            self.problems.append(error.message)
            return []
        except UnusableError as error:
            self._wrong(file, str(error))
            return []
        if file == certificate_file(CA):
            self.authority = text
        return found

    def _key(self, file: str) -> tuple[Secret, PrivateKey] | None:
        try:
            text = self._text(file)
            return text, private_key(text)
        except CredentialsError as error:
            self.problems.append(error.message)
        except UnusableError as error:
            self._wrong(file, str(error))
        return None

    def _text(self, file: str) -> Secret:
        return read_file(self._directory / file, follow=True, exposed=self.exposed)

    def _wrong(self, file: str, text: str) -> None:
        self.problems.append(f"{self._directory / file}: {text}")


def _called(certificate: x509.Certificate) -> str:
    return certificate.subject.rfc4514_string() or "a certificate without a name"


# --- The certificates for an inventory, wherever they come from ---


def pki_of(
    inventory: Inventory,
    *,
    now: datetime | None = None,
    renew: bool = False,
    early: bool = True,
    lenient: bool = False,
) -> Pki:
    """Return the inventory's certificates: the user's own, or those stored, completed in memory.

    `renew` and `early` are those of `complete`. The user's own are never issued: of them, `early` says whether one is
    refused that has expired, or that the cluster's programs would refuse. `lenient` is that of `load`. Raises
    CredentialsError.
    """
    names = names_of(inventory)
    if inventory.own_certificates_path:
        python = inventory.versions.python
        return given(
            inventory.own_certificates_path, names, now=now, dates=early, lenient=lenient, python=python
        )
    stored = load(inventory.pki_path, lenient=lenient)
    return complete(stored, names, inventory.cluster.name, now=now, renew=renew, early=early)
