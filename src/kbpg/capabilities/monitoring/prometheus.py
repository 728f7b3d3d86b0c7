"""Prometheus's configuration: scrape targets, alert rules and the Alertmanager address."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from kbpg.capabilities.monitoring import heartbeat
from kbpg.capabilities.monitoring.alerts import alert_rules
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.inventory.pooler_processes import (
    pooler_processes,
)
from kbpg.services.templates import yaml_block

CONFIGURATION = "prometheus.yml"
RULES = "rules.yml"
INTERVAL = "15s"

_KEEP_LABEL = "__tmp_keep"
DROPPED_METRICS: Mapping[str, tuple[str, str]] = {
    "postgresql": ("pg_settings_max_connections", "pg_settings_|pg_stat_wal_receiver_|pg_roles_"),
}
"""By job: one metric to keep, and the name prefixes of metrics to drop. The exporters' own runtime metrics are
dropped for every job."""
RUNTIME_METRIC_PREFIXES = "go_|promhttp_"


def render_prometheus_files(context: Context, *, alertmanager: str | None = None) -> dict[str, bytes]:
    """Return Prometheus's files by name: the configuration, the rules and the CA certificate.

    They refer to each other by relative paths, so they can be installed anywhere. `alertmanager` is the ADDRESS:PORT
    to send alerts to; it is omitted for the user's own Prometheus, which has its own Alertmanager.
    """
    cluster = context.inventory.cluster.name
    monitoring = context.inventory.monitoring
    config = _prometheus_config(context, alertmanager)
    rules = [each.to_prometheus_rule(cluster) for each in alert_rules(context.inventory)]
    if alertmanager and monitoring and monitoring.heartbeat:
        job = {"job_name": heartbeat.JOB, "static_configs": [{"targets": [alertmanager]}]}
        config["scrape_configs"].append(job)
        rules.append(heartbeat.RULE)
    return {
        CONFIGURATION: _to_yaml(config),
        RULES: _to_yaml({"groups": [{"name": cluster, "rules": rules}]}),
        CA_FILE: context.pki.ca,
    }


def _to_yaml(document: Mapping[str, Any]) -> bytes:
    return f"{yaml_block(document)}\n".encode()


def _prometheus_config(context: Context, alertmanager: str | None) -> dict[str, Any]:
    by_job = groupby(list_scrape_targets(context.inventory, context.db_hosts), key=lambda target: target.job)
    found: dict[str, Any] = {
        "global": {"scrape_interval": INTERVAL, "evaluation_interval": INTERVAL},
        "rule_files": [RULES],
    }
    if alertmanager:
        found["alerting"] = {"alertmanagers": [{"static_configs": [{"targets": [alertmanager]}]}]}
    return {**found, "scrape_configs": [_scrape_config(context, job, those) for job, those in by_job]}


def _scrape_config(context: Context, job: str, those: Iterable[Target]) -> dict[str, Any]:
    cluster = context.inventory.cluster.name
    secure = {"scheme": "https", "tls_config": {"ca_file": CA_FILE}}
    return {
        "job_name": job,
        **(secure if context.inventory.tls.mode == "require" else {}),
        "static_configs": [
            {
                "targets": [f"{target.host.address}:{target.port}"],
                "labels": {"host": target.host.name, "cluster": cluster},
            }
            for target in those
        ],
        "metric_relabel_configs": list(_metric_drop_rules(job)),
    }


def _metric_drop_rules(job: str) -> Iterable[dict[str, Any]]:
    """Yield the relabelling rules that drop unused metrics, which are half of all series."""
    kept, dropped = DROPPED_METRICS.get(job, ("", ""))
    begins = "|".join(filter(None, (dropped, RUNTIME_METRIC_PREFIXES)))
    if not kept:
        yield {"source_labels": ["__name__"], "regex": f"({begins}).*", "action": "drop"}
        return
    yield {"source_labels": ["__name__"], "regex": kept, "target_label": _KEEP_LABEL, "replacement": "1"}
    yield {"source_labels": [_KEEP_LABEL, "__name__"], "regex": f";({begins}).*", "action": "drop"}
    yield {"regex": _KEEP_LABEL, "action": "labeldrop"}


@dataclass(frozen=True)
class Target:
    """The `/metrics` endpoint of one service on one host. `job` is the kind of service."""

    job: str
    host: Host
    port: int


def list_scrape_targets(inventory: Inventory, nodes: Sequence[Host] = ()) -> Iterator[Target]:
    """Yield all targets, grouped by job. During an upgrade, `nodes` are the db hosts that serve clients."""
    ports = inventory.ports
    nodes = nodes or inventory.db
    processes = pooler_processes(inventory.pgbouncer.processes)
    for job, port, hosts in (
        ("patroni", ports.patroni, nodes),
        ("haproxy", ports.stats, inventory.proxies),
        ("postgresql", ports.postgresql_metrics, nodes),
        *(("pgbouncer", each.metrics_port(ports.pgbouncer_metrics), inventory.proxies) for each in processes),
        ("host", ports.host_metrics, inventory.hosts),
    ):
        for host in hosts:
            yield Target(job, host, port)
