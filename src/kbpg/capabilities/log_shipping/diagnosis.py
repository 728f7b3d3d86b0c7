"""Health checks for log shipping."""

from collections.abc import Iterable
from datetime import UTC, datetime

from kbpg.capabilities.log_shipping.shipper import DeliveryFact, load_certificates
from kbpg.common.errors import CredentialsError
from kbpg.credentials.certificate_store import WARN_BEFORE
from kbpg.engine.context import Context
from kbpg.engine.facts import FactsByHost
from kbpg.engine.model import CLUSTER
from kbpg.health.check import Check, Observation
from kbpg.health.checks.containers import observe_container_drift
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.layout import LOG_SHIPPER

MAX_LAG = 300
"""Seconds."""


def _queries(context: Context) -> FactsByHost:
    return dict.fromkeys(context.host_names, (DeliveryFact(),)) if context.inventory.log_shipping else {}


def check_containers(snapshot: Snapshot) -> Iterable[Observation]:
    return observe_container_drift(snapshot, "10", LOG_SHIPPER)


def check_delivery(snapshot: Snapshot) -> Iterable[Observation]:
    """One observation for all hosts, because the cause is usually the receiver."""
    section = snapshot.context.inventory.log_shipping
    if section is None:
        return
    problems = {}
    for host in snapshot.context.host_names:
        delivery = snapshot.facts.get_or_none(DeliveryFact(), host)
        if delivery and (delivery.error or delivery.lag > MAX_LAG):
            reason = delivery.error or "the shipper or the receiver is too slow"
            problems[host] = f"{host}: {reason}; last up to date {delivery.lag:.0f} s ago"
    if problems:
        seen = f"the logs of {', '.join(problems)} are not arriving at {section.receiver}:{section.port}"
        yield Observation(CLUSTER, seen, tuple(problems.values()))


def check_certificates(snapshot: Snapshot) -> Iterable[Observation]:
    inventory = snapshot.context.inventory
    if inventory.log_shipping is None or snapshot.taken is None:
        return
    try:
        certificates = load_certificates(inventory, inventory.log_shipping)
    except CredentialsError as error:
        yield Observation(CLUSTER, error.message)
        return
    for path, end in certificates.expiry:
        if end - datetime.fromtimestamp(snapshot.taken, UTC) < WARN_BEFORE:
            yield Observation(
                CLUSTER, f"{path} is valid only until {end:%Y-%m-%d %H:%M} UTC", subject=path.name
            )


LOG_SHIPPING_CHECKS = (
    Check(
        "log-shipper-container",
        "a log shipper is not running as configured",
        Severity.WARNING,
        "the logs of this host may not reach the receiver",
        "{kbpg} step 10 --host {host}",
        check_containers,
    ),
    Check(
        "logs-not-arriving",
        "logs are not arriving at the syslog receiver",
        Severity.WARNING,
        "shipping resumes by itself once the receiver works, but each container keeps only 100 MB of its log",
        f"{{kbpg}} logs {LOG_SHIPPER}",
        check_delivery,
        explained_by=(),
    ),
    Check(
        "log-shipping-certificate",
        "a certificate for log shipping is unusable or expires soon",
        Severity.WARNING,
        "kbpg cannot renew it, and no logs are shipped after it has expired",
        "replace the file, then run {kbpg} step 10",
        check_certificates,
        explained_by=(),
    ),
)
DIAGNOSIS = DiagnosisHooks(LOG_SHIPPING_CHECKS, _queries)
