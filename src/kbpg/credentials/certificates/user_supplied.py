"""Read and validate the certificates in `tls.certificates`, which kbpg never writes or issues."""

import os
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from kbpg.common.errors import CredentialsError, EncryptionError
from kbpg.common.secret import Secret
from kbpg.credentials import storage
from kbpg.credentials.certificate_store import (
    LeafCertificate,
    Pki,
    SubjectAltNames,
    certificate_file_name,
    key_file_name,
    read_file,
)
from kbpg.credentials.certificates.handshake import rfc5280_violations, verifies_strictly, verify_by_handshake
from kbpg.credentials.certificates.issuing import certificate_pem, placeholder_leaf
from kbpg.credentials.certificates.parsing import (
    CLIENT_ONLY,
    HOST_USAGES,
    CertificateRequirements,
    PrivateKey,
    UnusablePemError,
    is_ca_certificate,
    is_issued_by,
    key_matches_certificate,
    missing_alt_names,
    missing_key_usages,
    parse_certificates,
    parse_private_key,
    sort_chain,
    validity_period_error,
)
from kbpg.inventory.types import CA, CLIENT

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
        return placeholder_leaf(name) if name in missing else reader.read_leaf(name, purpose, trusted)

    client = read_leaf(CLIENT, CLIENT_ONLY)
    hosts = {
        name: read_leaf(name, CertificateRequirements(alt_names, HOST_USAGES))
        for name, alt_names in names.items()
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
    def __init__(self, directory: Path, now: datetime | None, *, lenient: bool) -> None:
        self._directory = directory
        self._now = now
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
        chain = self._read_certificates(file)
        key = self._read_key(key_file_name(name))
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
        strict = verifies_strictly(python)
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
