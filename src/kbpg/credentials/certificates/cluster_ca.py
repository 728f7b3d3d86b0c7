"""Complete the stored certificates from the cluster's own CA, in memory."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from kbpg.common.errors import CredentialsError
from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import (
    RENEW_BEFORE,
    REPLACE_CA_COMMAND,
    LeafCertificate,
    Pki,
    StoredCertificates,
    SubjectAltNames,
    certificate_file_name,
    key_file_name,
)
from kbpg.credentials.certificates.issuing import (
    certificate_pem,
    create_ca_certificate,
    issue_leaf_certificate,
    key_pem,
    new_key,
    placeholder_leaf,
)
from kbpg.credentials.certificates.parsing import (
    CLIENT_ONLY,
    HOST_USAGES,
    CertificateRequirements,
    PrivateKey,
    UnusablePemError,
    certificate_for_key,
    common_name,
    extended_key_usages,
    is_ca_certificate,
    is_issued_by,
    key_matches_certificate,
    missing_alt_names,
    parse_certificates,
    parse_private_key,
    subject_alt_names,
    validity_period_error,
)
from kbpg.inventory.types import CA, CLIENT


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
    current_time = now or datetime.now(UTC)
    work = _PkiBuilder(stored, current_time)
    purposes = {CLIENT: CLIENT_ONLY}
    purposes |= {name: CertificateRequirements(alt_names, HOST_USAGES) for name, alt_names in names.items()}
    if certificate_file_name(CA) in stored.files and key_file_name(CA) not in stored.files:
        if renew:
            raise lost_ca_key_error(stored.directory, "renew the certificates")
        return _pki_without_ca_key(stored, purposes, current_time, dates=early)
    ca = work.load_or_create_ca(cluster)
    found = {name: work.load_key_and_certificate(name) for name in purposes}
    if work.problems or ca is None:
        raise CredentialsError("\n".join(work.problems), hint=_HINT)
    good = {
        name
        for name, (_, certificate) in found.items()
        if certificate is not None
        and not renew
        and _meets_requirements(certificate, name, purposes[name], ca)
        and (not early or _is_valid_long_enough(certificate, ca, current_time))
    }
    late = validity_period_error(ca.certificate, current_time)
    if late and early:
        hint = REPLACE_CA_COMMAND if ca.certificate.not_valid_after_utc <= current_time else None
        raise CredentialsError(f"{stored.path(certificate_file_name(CA))}: {late}", hint=hint)
    if late:
        return replace(_usable_leaves(work, purposes, good), ca_key=ca.key_pem)
    leaves = {}
    for name, purpose in purposes.items():
        key, certificate = found[name]
        if renew or (certificate and not is_issued_by(certificate, ca.certificate)):
            key = None
        leaves[name] = work.stored_leaf(name) if name in good else work.issue_leaf(name, key, purpose, ca)
    client = leaves.pop(CLIENT)
    return Pki(ca.pem, ca.key_pem, leaves, client, frozenset(work.fresh), stored.exposed)


def _pki_without_ca_key(
    stored: StoredCertificates, purposes: Mapping[str, CertificateRequirements], now: datetime, *, dates: bool
) -> Pki:
    work = _PkiBuilder(stored, now)
    good = set[str]()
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
    leaves = {name: work.stored_leaf(name) if name in good else placeholder_leaf(name) for name in names}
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
        self.stored = stored
        self._now = now
        self.problems: list[str] = []
        self.fresh: set[str] = set()

    def load_or_create_ca(self, cluster: str) -> _CertificateAuthority | None:
        """Return the CA, creating one if there is none; None if its files are unusable."""
        certificate_name = certificate_file_name(CA)
        key_name = key_file_name(CA)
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
        ca: _CertificateAuthority,
    ) -> LeafCertificate:
        self.fresh.add(certificate_file_name(name))
        text = self.stored.files.get(key_file_name(name)) if key else None
        if key is None or text is None:
            self.fresh.add(key_file_name(name))
            key = new_key()
            text = key_pem(key)
        made = issue_leaf_certificate(key, name, purpose, ca.certificate, ca.key, self._now)
        return LeafCertificate(certificate_pem(made), text)

    def _add_problem(self, file: str, text: str) -> None:
        self.problems.append(f"{self.stored.path(file)}: {text}")


def _meets_requirements(
    certificate: x509.Certificate,
    name: str,
    purpose: CertificateRequirements,
    ca: _CertificateAuthority,
) -> bool:
    """Return whether a leaf certificate has the names, usages and issuer that a new one would have."""
    has = subject_alt_names(certificate)
    return (
        common_name(certificate) == name
        and frozenset(has.as_strings()) == frozenset(purpose.names.as_strings())
        and extended_key_usages(certificate) == frozenset(purpose.usages)
        and is_issued_by(certificate, ca.certificate)
    )


def _is_valid_long_enough(certificate: x509.Certificate, ca: _CertificateAuthority, now: datetime) -> bool:
    """Return whether a leaf certificate is valid now and for `RENEW_BEFORE` more, or for as long as its issuer."""
    enough = min(now + RENEW_BEFORE, ca.certificate.not_valid_after_utc)
    return validity_period_error(certificate, now) is None and certificate.not_valid_after_utc >= enough
