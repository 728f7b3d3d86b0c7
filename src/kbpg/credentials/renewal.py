"""Certificates that were renewed for their existing keys, and are used in place of the controller's files.

Such a certificate is public and signed by the CA, so every controller can take it from the hosts (ADR 0042).
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from cryptography import x509

from kbpg.credentials.certificate_store import RENEW_BEFORE, LeafCertificate, Pki, certificate_file_name
from kbpg.credentials.certificates.cluster_ca import lost_ca_key_error
from kbpg.credentials.certificates.issuing import certificate_pem, issue_leaf_certificate
from kbpg.credentials.certificates.parsing import (
    CLIENT_ONLY,
    HOST_USAGES,
    CertificateRequirements,
    UnusablePemError,
    certificate_for_key,
    is_issued_by,
    parse_certificates,
    parse_private_key,
    subject_alt_names,
)
from kbpg.credentials.certificates.user_supplied import load_user_leaf
from kbpg.inventory.types import CLIENT


def all_leaves(pki: Pki) -> dict[str, LeafCertificate]:
    return {CLIENT: pki.client, **pki.hosts}


def _is_due(pki: Pki, certificate: x509.Certificate, now: datetime) -> bool:
    """A renewal cannot extend a certificate beyond its CA."""
    ca_expiry = max(each.not_valid_after_utc for each in parse_certificates(pki.ca))
    return certificate.not_valid_after_utc < min(now + RENEW_BEFORE, ca_expiry)


def due_certificates(pki: Pki, now: datetime) -> dict[str, x509.Certificate]:
    """Return the certificates in use that kbpg should renew, by name."""
    if pki.is_user_supplied:
        return {}
    in_use = {name: parse_certificates(leaf.certificate)[0] for name, leaf in all_leaves(pki).items()}
    return {name: each for name, each in in_use.items() if _is_due(pki, each, now)}


def due_files(pki: Pki, directory: Path, now: datetime) -> dict[str, x509.Certificate]:
    """Like `due_certificates`, for the controller's files. `pki` may have reissued these in memory."""
    if pki.is_user_supplied:
        return {}
    stored = {}
    for name in all_leaves(pki):
        with suppress(OSError, UnusablePemError):
            stored[name] = parse_certificates((directory / certificate_file_name(name)).read_bytes())[0]
    return {name: each for name, each in stored.items() if _is_due(pki, each, now)}


def renew_due_certificates(pki: Pki, directory: Path, now: datetime) -> Pki:
    """Nothing is written. Raises `CredentialsError` if the CA's key is missing from `directory`."""
    if pki.ca_key is None:
        raise lost_ca_key_error(directory, "renew the certificates")
    issuer_key = parse_private_key(pki.ca_key)
    issuer = certificate_for_key(parse_certificates(pki.ca), issuer_key)
    renewed = {}
    for name, old in due_certificates(pki, now).items():
        key = parse_private_key(all_leaves(pki)[name].key)
        purpose = (
            CLIENT_ONLY if name == CLIENT else CertificateRequirements(subject_alt_names(old), HOST_USAGES)
        )
        renewed[name] = issue_leaf_certificate(key, name, purpose, issuer, issuer_key, now)
    return _with_certificates(pki, renewed)


def adopt_renewals(
    pki: Pki, stored: Mapping[str, x509.Certificate], candidates: Sequence[x509.Certificate], now: datetime
) -> Pki:
    """Use the latest renewal of each `stored` certificate, unless that is due too and `pki` has reissued it."""
    adopted = {}
    for name, old in stored.items():
        desired = parse_certificates(all_leaves(pki)[name].certificate)[0]
        renewals = [each for each in candidates if _is_equivalent(pki, each, desired)]
        latest = max([old, *renewals], key=lambda each: each.not_valid_after_utc)
        was_reissued = certificate_file_name(name) in pki.fresh
        if latest != old and not (was_reissued and _is_due(pki, latest, now)):
            adopted[name] = latest
    return _with_certificates(pki, adopted)


def renewed_client(
    pki: Pki, directory: Path, candidates: Sequence[x509.Certificate], now: datetime
) -> LeafCertificate | None:
    """Return the latest valid renewal of the client certificate's file.

    A command that reissues the certificate needs it too, until it has saved the new one.
    """
    try:
        leaf = load_user_leaf(directory, CLIENT)
    except OSError:
        return None
    stored = parse_certificates(leaf.certificate)[0]
    renewals = [each for each in candidates if _is_equivalent(pki, each, stored)]
    latest = max([stored, *renewals], key=lambda each: each.not_valid_after_utc)
    if latest == stored or latest.not_valid_after_utc <= now:
        return None
    return replace(leaf, certificate=certificate_pem(latest))


def _is_equivalent(pki: Pki, candidate: x509.Certificate, desired: x509.Certificate) -> bool:
    """The signature is checked first, because the candidate comes from a host."""
    issuers = [each for each in parse_certificates(pki.ca) if is_issued_by(desired, each)]
    return (
        any(is_issued_by(candidate, issuer) for issuer in issuers)
        and candidate.subject == desired.subject
        and candidate.public_key() == desired.public_key()
        and set(subject_alt_names(candidate).as_strings()) == set(subject_alt_names(desired).as_strings())
    )


def _with_certificates(pki: Pki, certificates: Mapping[str, x509.Certificate]) -> Pki:
    leaves = all_leaves(pki)
    for name, certificate in certificates.items():
        leaves[name] = replace(leaves[name], certificate=certificate_pem(certificate))
    client = leaves.pop(CLIENT)
    files = frozenset(map(certificate_file_name, certificates))
    return replace(pki, hosts=leaves, client=client, fresh=pki.fresh - files, renewed=pki.renewed | files)
