"""Prometheus's configuration: scrape targets, alert rules and the Alertmanager address."""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Any

from kbpg.hosts.trust import CA_FILE
from kbpg.monitoring.services.alerts import alarms
from kbpg.monitoring.services.scrape_targets import Target, targets
from kbpg.services.templates import yaml_block

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from kbpg.engine.context import Context

CONFIGURATION = "prometheus.yml"
RULES = "rules.yml"
INTERVAL = "15s"

_KEPT = "__tmp_keep"
DROPPED: Mapping[str, tuple[str, str]] = {
    "postgresql": ("pg_settings_max_connections", "pg_settings_|pg_stat_wal_receiver_|pg_roles_"),
}
"""By job: one metric to keep, and the name prefixes of metrics to drop. The exporters' own runtime metrics are
dropped for every job."""
OF_EXPORTERS = "go_|promhttp_"


def files(context: Context, *, alertmanager: str | None = None) -> dict[str, bytes]:
    """Return Prometheus's files by name: the configuration, the rules and the CA certificate.

    They refer to each other by relative paths, so they can be installed anywhere. `alertmanager` is the ADDRESS:PORT
    to send alerts to; it is omitted for the user's own Prometheus, which has its own Alertmanager.
    """
    cluster = context.inventory.cluster.name
    rules = {"groups": [{"name": cluster, "rules": [a.rule(cluster) for a in alarms(context.inventory)]}]}
    return {
        CONFIGURATION: _text(_configuration(context, alertmanager)),
        RULES: _text(rules),
        CA_FILE: context.pki.ca,
    }


def _text(document: Mapping[str, Any]) -> bytes:
    return f"{yaml_block(document)}\n".encode()


def _configuration(context: Context, alertmanager: str | None) -> dict[str, Any]:
    by_job = groupby(targets(context.inventory), key=lambda target: target.job)
    found: dict[str, Any] = {
        "global": {"scrape_interval": INTERVAL, "evaluation_interval": INTERVAL},
        "rule_files": [RULES],
    }
    if alertmanager:
        found["alerting"] = {"alertmanagers": [{"static_configs": [{"targets": [alertmanager]}]}]}
    return {**found, "scrape_configs": [_job(context, job, those) for job, those in by_job]}


def _job(context: Context, job: str, those: Iterable[Target]) -> dict[str, Any]:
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
        "metric_relabel_configs": list(_relabelling(job)),
    }


def _relabelling(job: str) -> Iterable[dict[str, Any]]:
    """Yield the relabelling rules that drop unused metrics, which are half of all series."""
    kept, dropped = DROPPED.get(job, ("", ""))
    begins = "|".join(filter(None, (dropped, OF_EXPORTERS)))
    if not kept:
        yield {"source_labels": ["__name__"], "regex": f"({begins}).*", "action": "drop"}
        return
    yield {"source_labels": ["__name__"], "regex": kept, "target_label": _KEPT, "replacement": "1"}
    yield {"source_labels": [_KEPT, "__name__"], "regex": f";({begins}).*", "action": "drop"}
    yield {"regex": _KEPT, "action": "labeldrop"}
