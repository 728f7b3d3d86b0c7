"""Settings from a tuning guide either leave kbpg working, or are reported."""

import json
import ssl
import urllib.request
from collections import Counter

import pytest
from tests.lab.backups import BackupCluster, until
from tests.lab.commands import run
from tests.lab.faults import psql
from tests.lab.rsyslog import configure_shipping, received, start_rsyslog
from tests.lab.stalls import run_as_printed

from kbpg.inventory.load import load

pytestmark = pytest.mark.layout("monitored")

DEFAULTS = """
alter role all set default_transaction_isolation = serializable;
alter role all set datestyle = German;
alter role all set quote_all_identifiers = on;
alter role kb_admin set statement_timeout = '2s';
alter role kb_admin set default_transaction_read_only = on;
alter role kb_admin set role = kb_app;
"""
NO_RECORDING = """
alter system set log_destination = syslog;
alter system set pg_stat_statements.track = 'none';
select pg_reload_conf();
"""


def test_hostile_settings(cluster, tmp_path):
    cluster = BackupCluster(cluster)
    replica, muted = cluster.replicas()
    cluster.sql("create table ballast as select md5(n::text) from generate_series(1, 1000000) as n")
    assert "idle server connections" in run(cluster, "--yes", "config", "set", "idle_session_timeout=1s").out
    psql(cluster, muted, NO_RECORDING)
    psql(cluster, cluster.leader(), DEFAULTS)

    cluster.back_up("--full")
    a_replica_restarts_and_is_monitored(cluster, replica)
    follow_remedies(cluster, "harmful-setting", "warning")

    start_rsyslog(cluster, tmp_path)
    configure_shipping(cluster, tmp_path)
    cluster.json("step", "10")
    for subject in ("PostgreSQL log", "query history"):
        await_status(cluster, f"{subject} on {muted} does not work")
    follow_remedies(cluster, "setting-overridden", "warning")
    until(lambda: recording(cluster) == "ok", 150, "all markers to arrive")
    assert received(cluster, f"{replica} .*kbpg log marker")
    follow_remedies(cluster, "harmful-setting", "notice")


def a_replica_restarts_and_is_monitored(cluster, replica):
    cluster.sh(replica, "docker restart patroni")
    status = f"curl -s -m 3 {cluster.curl(replica, 8008, '/patroni')}"
    until(
        lambda: "replayed_location" in cluster.sh(replica, status, check=False),
        90,
        "Patroni to query the replica",
    )
    url = f"https://{cluster.addresses[replica]}:{load(cluster.inventory).ports.postgresql_metrics}/metrics"
    trust = ssl.create_default_context(cafile=cluster.ca)

    def is_scraped():
        with urllib.request.urlopen(url, timeout=30, context=trust) as response:
            return b"\npg_settings_max_connections" in response.read()

    until(is_scraped, 30, "the exporter")


def follow_remedies(cluster, name, severity):
    findings = json.loads(cluster.kbpg("diagnose", "--json").out)["findings"]
    chosen = [each for each in findings if (each["id"], each["severity"]) == (name, severity)]
    assert chosen, findings
    for remedy, count in Counter(each["remedy"] for each in chosen).items():
        run_as_printed({"remedy": remedy}, confirmations=count)


def await_status(cluster, text):
    until(lambda: text in cluster.kbpg("status", "--json").out, 240, text)


def recording(cluster):
    promise = json.loads(cluster.kbpg("status", "--json").out)["promises"]["recording"]
    print(promise)
    return promise["outcome"]
