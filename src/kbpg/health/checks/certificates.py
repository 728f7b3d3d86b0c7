"""Health checks of the certificates, and of kbpg's own CA."""

from collections.abc import Iterable
from datetime import UTC, datetime

from kbpg.credentials.certificate_store import WARN_BEFORE, CaStage, certificate_file_name
from kbpg.credentials.client_certificates import ClientCertificates
from kbpg.engine.model import CLUSTER, CONTROLLER
from kbpg.engine.transport.trust import CERTIFICATE, certificate_directory
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.access_rules import certificate_roles
from kbpg.inventory.hosts import Host
from kbpg.inventory.types import CA, CLIENT
from kbpg.services.installed_certificates import installed_tls_fact, parse_or_empty
from kbpg.steps.resources.client_certificates import merged_with_proxies
lazy from kbpg.credentials.certificates.parsing import is_issued_by


def check_certificate_expiry(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the certificates that have expired or expire within `WARN_BEFORE`, by the controller's clock.

    A certificate that expires together with its CA is reported with the CA, since renewing it would not extend it.
    """
    if snapshot.taken is None:
        return
    now = datetime.fromtimestamp(snapshot.taken, UTC)
    yield from expiring_client_certificates(snapshot, now)
    ends = certificate_expiry_times(snapshot)
    last = ends.get(CA)
    bound = last is not None and last - now < WARN_BEFORE
    if last is not None and bound:
        yield _report_ca_expiry(snapshot, last, now)
    late = {name: end for name, end in ends.items() if name != CA and end - now < WARN_BEFORE}
    for name, end in late.items():
        if bound and end == last:
            continue
        if name == CLIENT:
            yield _report_client_certificate_expiry(snapshot, end, now)
        else:
            yield _report_host_certificate_expiry(snapshot, snapshot.inventory.host(name), end, now)


def certificate_expiry_times(snapshot: Snapshot) -> dict[str, datetime]:
    """Return the expiry times of the CA certificate (`CA`), kbpg's client certificate (`CLIENT`) and each host's.

    Certificates that could not be read, or were only just generated in memory, are omitted.
    """
    found = {CA: _ca_expiry(snapshot), CLIENT: _client_certificate_expiry(snapshot)}
    for host in snapshot.connected_hosts:
        file = installed_tls_fact(snapshot.context, host.name, CERTIFICATE)
        shown = snapshot.facts.get_or_none(file, host.name)
        found[host.name] = _parse_certificate_expiry(shown.text) if shown and shown.text else None
    return {name: end for name, end in found.items() if end is not None}


def _report_host_certificate_expiry(
    snapshot: Snapshot, host: Host, ends: datetime, now: datetime
) -> Observation:
    own = snapshot.inventory.tls.certificates
    file = installed_tls_fact(snapshot.context, host.name, CERTIFICATE)
    return Observation(
        host.name,
        f"{file.path} {_describe_expiry(ends, now)}",
        (f"issued by your own CA: first put a new certificate into {own}",) if own else (),
        "{kbpg} apply-all" if own else "",
        severity=_expiry_severity(snapshot, ends, now),
    )


def _report_client_certificate_expiry(snapshot: Snapshot, ends: datetime, now: datetime) -> Observation:
    """Report kbpg's client certificate. If the user supplies the certificates, only the user can renew it."""
    file = certificate_file_name(CLIENT)
    directory = certificate_directory(snapshot.inventory)
    own = snapshot.inventory.user_certificates_path is not None
    return Observation(
        CONTROLLER,
        f"{directory}/{file} {_describe_expiry(ends, now)}",
        remedy=f"put a new {file} and its key into {directory}" if own else "",
        why="once it has expired, Patroni rejects kbpg's requests: no switchover, restart, reinit or setting change",
        severity=_expiry_severity(snapshot, ends, now),
        subject=file,
    )


def _report_ca_expiry(snapshot: Snapshot, ends: datetime, now: datetime) -> Observation:
    """Report the CA certificate. Clients must receive its replacement before it expires."""
    file = certificate_file_name(CA)
    directory = certificate_directory(snapshot.inventory)
    if snapshot.inventory.user_certificates_path is not None:
        remedy = f"add the new CA to {directory}/{file}, then {{kbpg}} apply-all; see docs/tls.md for the next steps"
    else:
        remedy = "{kbpg} credentials replace-ca"
    return Observation(
        CONTROLLER,
        f"the CA certificate {directory}/{file} {_describe_expiry(ends, now)}",
        ("the certificates that it issued expire with it: credentials renew-tls does not help",),
        remedy,
        "once it has expired, clients and the cluster's services trust none of the cluster's certificates, and "
        "plan and apply-all refuse to run",
        severity=_expiry_severity(snapshot, ends, now),
        subject=file,
    )


def _expiry_severity(snapshot: Snapshot, ends: datetime, now: datetime) -> Severity:
    late = ends <= now and snapshot.inventory.tls.mode != "off"
    return Severity.CRITICAL if late else Severity.WARNING


def _describe_expiry(ends: datetime, now: datetime) -> str:
    if ends <= now:
        return f"expired on {ends:%Y-%m-%d}"
    return f"expires on {ends:%Y-%m-%d}, in {(ends - now).days} days"


def _client_certificate_expiry(snapshot: Snapshot) -> datetime | None:
    """Return when the controller's client certificate expires, or None if it was only just generated in memory."""
    pki = snapshot.context.pki
    made = certificate_file_name(CLIENT) in pki.fresh
    return None if made else _parse_certificate_expiry(pki.client.certificate.decode("ascii", "replace"))


def _ca_expiry(snapshot: Snapshot) -> datetime | None:
    """Return when the CA expires. In a bundle, take the first expiry among the issuers of certificates in use."""
    pki = snapshot.context.pki
    if certificate_file_name(CA) in pki.fresh:
        return None
    found = parse_or_empty(pki.ca)
    if len(found) > 1:
        leaves = (pki.client, *pki.hosts.values())
        used = [each for leaf in leaves for each in parse_or_empty(leaf.certificate)]
        found = [
            root for root in found if any(each != root and is_issued_by(each, root) for each in used)
        ] or found
    return min((each.not_valid_after_utc for each in found), default=None)


def _parse_certificate_expiry(text: str) -> datetime | None:
    """Return when a PEM certificate expires, or None if it cannot be parsed (`drift` reports that)."""
    return next((each.not_valid_after_utc for each in parse_or_empty(text.encode())), None)


CERTIFICATE_CHECKS = (
    Check(
        "certificate-expires",
        "a certificate has expired or expires soon",
        Severity.WARNING,
        "once it has expired, the cluster's services and clients that verify it can no longer connect",
        "{kbpg} credentials renew-tls",
        check_certificate_expiry,
    ),
)


def expiring_client_certificates(snapshot: Snapshot, now: datetime) -> Iterable[Observation]:
    """Yield the certificates that expire soon and are not revoked. Step 04's drift check reads the lists."""
    roles = certificate_roles(snapshot.inventory)
    if not roles:
        return
    for each in sorted(merged_with_proxies(ClientCertificates(), snapshot.context, snapshot.facts).trusted):
        if each.role in roles and each.expires - now < WARN_BEFORE:
            yield Observation(
                CLUSTER,
                f"client {each} {'expires' if each.expires > now else 'expired'} on {each.expires:%Y-%m-%d}",
                remedy=f"{{kbpg}} access issue {each.role} DIRECTORY; once the application uses the new one, "
                f"{{kbpg}} access revoke {each.id}",
                why="once it has expired, the application that uses it can no longer connect",
                subject=each.id,
            )


def check_ca_key(snapshot: Snapshot) -> Iterable[Observation]:
    pki = snapshot.context.pki
    if pki.ca_key_lost and not pki.replacement:
        yield Observation(CONTROLLER, f"{snapshot.inventory.pki_path}/ca.key does not exist")


def check_ca_replacement(snapshot: Snapshot) -> Iterable[Observation]:
    stage = snapshot.context.pki.replacement
    if stage is CaStage.TRUSTING:
        yield Observation(
            CONTROLLER,
            "a new CA has been created, but the certificates are still from the old one",
            remedy=f"give {snapshot.inventory.pki_path}/ca.crt to every client, then "
            "{kbpg} credentials replace-ca finish",
        )
    elif stage:
        absent = "a site" if snapshot.inventory.site else "a host"
        yield Observation(CONTROLLER, f"the switch to the new CA was interrupted, or {absent} was down")


CA_CHECKS = (
    Check(
        "ca-key-missing",
        "the CA's key is missing",
        Severity.WARNING,
        "no certificate can be renewed, and no host can be added",
        "restore ca.key from a backup, or {kbpg} credentials replace-ca",
        check_ca_key,
    ),
    Check(
        "ca-replacement-unfinished",
        "the replacement of the CA is unfinished",
        Severity.WARNING,
        "services may still trust the old CA, and a site that has missed the new one cannot replicate",
        "{kbpg} credentials replace-ca finish",
        check_ca_replacement,
    ),
)
