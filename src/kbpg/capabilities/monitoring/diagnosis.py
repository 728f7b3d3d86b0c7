"""Health checks for the exporters, and for Prometheus and Alertmanager, which cannot alert on their own failure."""

from collections.abc import Iterable

from kbpg.health.check import Check, Observation
from kbpg.health.checks.containers import observe_container_drift
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.docker import DB_EXPORTERS, PROMETHEUS_CONTAINERS, PROXY_EXPORTERS


def check_exporter_containers(snapshot: Snapshot) -> Iterable[Observation]:
    return observe_container_drift(snapshot, "08", *DB_EXPORTERS.names, *PROXY_EXPORTERS.names)


def check_alerting_containers(snapshot: Snapshot) -> Iterable[Observation]:
    return observe_container_drift(snapshot, "08", *PROMETHEUS_CONTAINERS.names)


MONITORING_CHECKS = (
    Check(
        "exporter-container",
        "a metrics exporter is not running as configured",
        Severity.WARNING,
        "Prometheus does not receive this exporter's metrics, so alerts based on them cannot fire",
        "{kbpg} step 08 --host {host}",
        check_exporter_containers,
    ),
    Check(
        "prometheus-container",
        "Prometheus or Alertmanager is not running as configured",
        Severity.WARNING,
        "no alerts are sent while either is down, and no metrics are stored without Prometheus",
        "{kbpg} step 08 --host {host}",
        check_alerting_containers,
    ),
)
DIAGNOSIS = DiagnosisHooks(MONITORING_CHECKS)
