"""prometheus.yml: every exporter is scraped, with TLS if the cluster uses it."""

import re
from typing import Any

import pytest
import yaml
from tests.fakes.small_cluster import context

from kbpg.capabilities.monitoring.alerts import alert_rules
from kbpg.capabilities.monitoring.prometheus import list_scrape_targets, render_prometheus_files


def configuration(settings: str = "", **more: str) -> dict[str, Any]:
    found = render_prometheus_files(context(f"monitoring: {{}}\n{settings}"), **more)
    return dict(yaml.safe_load(found["prometheus.yml"]))


def test_every_target_is_scraped_under_the_name_of_its_host() -> None:
    scraped = {
        (job["job_name"], each["labels"]["host"], *each["targets"])
        for job in configuration()["scrape_configs"]
        for each in job["static_configs"]
    }
    wanted = list_scrape_targets(context().inventory)
    assert scraped == {(t.job, t.host.name, f"{t.host.address}:{t.port}") for t in wanted}
    assert len(scraped) == 15


def test_certificates_are_verified_where_there_is_tls() -> None:
    for job in configuration("tls: require\n")["scrape_configs"]:
        assert (job["scheme"], job["tls_config"]) == ("https", {"ca_file": "ca.crt"})
    for job in configuration("tls: off\n")["scrape_configs"]:
        assert not {"scheme", "tls_config"} & set(job)


def test_an_external_prometheus_keeps_its_own_alertmanager() -> None:
    assert "alerting" not in configuration()
    (alertmanager,) = configuration(alertmanager="127.0.0.1:9093")["alerting"]["alertmanagers"]
    assert alertmanager["static_configs"] == [{"targets": ["127.0.0.1:9093"]}]


def kept(job: str, metric: str) -> bool:
    """Apply `metric_relabel_configs` as Prometheus does, for the features that kbpg uses."""
    (found,) = [each for each in configuration()["scrape_configs"] if each["job_name"] == job]
    labels = {"__name__": metric}
    for rule in found["metric_relabel_configs"]:
        text = ";".join(labels.get(name, "") for name in rule.get("source_labels", ()))
        matches = re.fullmatch(rule["regex"], text)
        if matches and rule.get("action") == "drop":
            return False
        if matches and "target_label" in rule:
            labels[rule["target_label"]] = rule["replacement"]
    return True


@pytest.mark.parametrize(
    ("job", "metric", "stays"),
    [
        ("postgresql", "pg_settings_max_connections", True),
        ("postgresql", "pg_settings_jit", False),
        ("postgresql", "pg_stat_activity_count", True),
        ("postgresql", "go_goroutines", False),
        ("host", "node_load1", True),
        ("host", "go_goroutines", False),
        ("patroni", "patroni_primary", True),
    ],
)
def test_unused_metrics_are_dropped(job: str, metric: str, stays: bool) -> None:
    assert kept(job, metric) == stays


def test_disabled_features_have_no_alerts() -> None:
    of_backups = {"WalNotArchived", "BackupTooOld", "ProofTooOld", "SpaceRunningOut"}
    everything = rules("backup: {repositories: [{type: host}]}\n")
    assert rules("") == everything - of_backups
    assert rules("backup: {repositories: [{type: host}], restore_test_every: 0}\n") == everything - {
        "ProofTooOld"
    }


def test_asynchronous_replication_has_no_sync_standby_alert() -> None:
    inventory = context().inventory
    cluster = inventory.cluster.model_copy(update={"synchronous": "off"})
    alone = inventory.model_copy(update={"cluster": cluster})
    assert {a.name for a in alert_rules(inventory)} - {a.name for a in alert_rules(alone)} == {
        "NoSyncStandby"
    }


def rules(settings: str) -> set[str]:
    found = yaml.safe_load(render_prometheus_files(context(f"monitoring: {{}}\n{settings}"))["rules.yml"])
    return {rule["alert"] for group in found["groups"] for rule in group["rules"]}
