"""An outage as clients, `status`, `diagnose`, `validate`, alerts and dashboards see it."""

import json
import math
import ssl
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_interface
from pathlib import Path
from threading import Thread
from urllib.parse import quote

import psycopg
import pytest
import yaml
from tests.lab.faults import await_findings, passwords, replica
from tests.lab.harness import PROXIES
from tests.lab.load import writing

from kbpg.capabilities.monitoring.prometheus import list_scrape_targets
from kbpg.inventory.load import load
from kbpg.inventory.types import METRICS_ROLE

pytestmark = pytest.mark.layout("monitored")

SERVER, OTHER_PROXY = PROXIES
DASHBOARDS = Path(__file__).parents[3] / "templates" / "monitoring" / "dashboards"
GRAFANA_VARIABLES = {"$cluster": "keybuzz", "$host": ".*", "$__rate_interval": "1m"}
ABSENT_METRICS = ("kbpg_backup_proof_seconds", "kbpg_recovery_measured_seconds")
"""This cluster has had no restore test and no drill."""
SERVICE_METRICS = {
    "patroni": "patroni_primary{",
    "haproxy": 'haproxy_backend_active_servers{proxy="primary"} 1',
    "postgresql": "pg_up 1",
    "pgbouncer": "pgbouncer_up 1",
    "host": "node_load1 ",
}
"""The prefix of a metric that shows that each exporter reaches its service."""


@pytest.mark.keeps_cluster
def test_every_service_exports_metrics_over_tls_without_passwords(cluster):
    exposed = str(cluster.everywhere("docker ps -q | xargs docker inspect; ps axww"))
    trust = ssl.create_default_context(cafile=cluster.ca)
    targets = [*list_scrape_targets(load(cluster.inventory))]
    assert {target.job for target in targets} == set(SERVICE_METRICS)
    for target in targets:
        with urllib.request.urlopen(
            f"https://{target.host.address}:{target.port}/metrics", timeout=10, context=trust
        ) as response:
            page = response.read().decode()
        assert f"\n{SERVICE_METRICS[target.job]}" in page, (target.job, target.host.name)
        exposed += page
    assert not [name for name, secret in passwords(cluster).items() if secret in exposed]


@pytest.mark.keeps_cluster
def test_the_web_interfaces_listen_only_on_localhost(cluster):
    listening = cluster.sh(SERVER, "ss -Hltn '( sport = :9090 or sport = :9093 or sport = :9094 )'")
    assert sorted(line.split()[3] for line in listening.splitlines()) == ["127.0.0.1:9090", "127.0.0.1:9093"]


@pytest.mark.keeps_cluster
def test_the_metrics_role_cannot_pause_pgbouncer(cluster):
    password = passwords(cluster)[f"POSTGRES_ROLE_{METRICS_ROLE.upper()}_PASS"]
    with psycopg.connect(
        host=cluster.addresses[PROXIES[0]],
        port=6432,
        dbname="pgbouncer",
        user=METRICS_ROLE,
        password=password,
        autocommit=True,
    ) as console:
        cursor = psycopg.ClientCursor(console)
        assert cursor.execute("show pools").fetchall()
        with pytest.raises(psycopg.Error, match="admin access needed"):
            cursor.execute("pause")


@pytest.fixture
def notifications(cluster, tmp_path):
    """The (alert, host) pairs that Alertmanager has sent to a webhook on this machine."""
    address = str(next(ip_interface(f"{cluster.addresses[SERVER]}/24").network.hosts()))
    received = set()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            received.update(name_and_host(each["labels"]) for each in message["alerts"])
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer((address, 0), Handler) as server:
        receiver = {"name": "hook", "webhook_configs": [{"url": f"http://{address}:{server.server_port}/"}]}
        file = tmp_path / "receivers.yaml"
        file.write_text(yaml.safe_dump({"receivers": [receiver], "route": {"group_wait": "1s"}}))
        cluster.set("monitoring", receivers=str(file))
        cluster.apply()
        Thread(target=server.serve_forever, daemon=True).start()
        yield received
        server.shutdown()


def name_and_host(labels):
    return labels["alertname"], labels.get("host")


def query(cluster, expression):
    url = f"http://127.0.0.1:9090/api/v1/query?query={quote(expression)}"
    return json.loads(cluster.sh(SERVER, f"curl -sf '{url}'"))["data"]["result"]


def test_a_replica_a_proxy_and_an_exporter_are_down(cluster, notifications):
    primary, stopped = cluster.leader(), replica(cluster)
    with writing(cluster, [SERVER], 2) as clients:
        cluster.sh(OTHER_PROXY, "docker stop -t 2 haproxy")
        cluster.sh(stopped, "docker stop -t 30 patroni")
        cluster.sh(primary, "docker stop kbpg-host-metrics")
        status_and_diagnose_name_the_causes(cluster, primary, stopped)
        validate_fails_only_the_affected_checks(cluster, stopped)
        assert cluster.kbpg("monitoring", "watch", "--once").code == 0
        each_fault_has_its_own_alert(cluster, primary, stopped)
        cluster.until(lambda: notifications, 120, "a notification")
        assert ("ProxyDown", OTHER_PROXY) in notifications
        every_dashboard_panel_has_data(cluster)
    assert clients.seen().errors == ()
    apply_all_restarts_them_and_removes_monitoring(cluster)


def status_and_diagnose_name_the_causes(cluster, primary, stopped):
    causes = {(stopped, "container-stopped"), (OTHER_PROXY, "container-stopped")}
    findings = await_findings(cluster, {*causes, (primary, "exporter-container")})
    assert {key for key, each in findings.items() if each["severity"] == "critical"} == causes
    status = cluster.json("status")
    assert (status["status"], status["serves"]) == ("degraded", True)
    assert f"HAProxy on {OTHER_PROXY} is down" in str(status["problems"])


def validate_fails_only_the_affected_checks(cluster, stopped):
    checks = {each["id"]: each for each in cluster.json("validate", code=1)["checks"]}
    assert stopped in checks["rest"]["summary"]
    for name in ("nodes", "streaming", "haproxy", "haproxy-port", "replicated"):
        assert checks[name]["outcome"] == "failed", checks[name]
    # Raft stops with Patroni, but etcd has its own container
    quorum_outcome = "passed" if cluster.settings.get("consensus") == "etcd" else "failed"
    assert checks["raft"]["outcome"] == quorum_outcome, checks["raft"]
    # PgBouncer falls back to the other proxy's HAProxy
    for name in ("leader", "connect-app-pooled", "write-pooled", "vector", "cancel", "removed"):
        assert checks[name]["outcome"] == "passed", checks[name]


def each_fault_has_its_own_alert(cluster, primary, stopped):
    """Pending alerts count: tests/golden/test_alerts.py checks after how many minutes they fire."""
    expected = {("ProxyDown", OTHER_PROXY), ("ReplicaMissing", stopped), ("TargetDown", primary)}
    # The disks are this machine's, and findings repeat the other alerts
    selector = 'ALERTS{alertname!~"Disk.*|KbpgFinding"}'

    def active():
        return {name_and_host(each["metric"]) for each in query(cluster, selector)}

    cluster.until(lambda: active() >= expected, 60, f"the alerts {expected}")
    assert active() == expected


def every_dashboard_panel_has_data(cluster):
    cluster.until(lambda: query(cluster, "kbpg_finding"), 30, "the findings are scraped")
    panels = [panel for file in DASHBOARDS.glob("*.json") for panel in json.loads(file.read_text())["panels"]]
    assert panels
    empty = []
    for expression in (target["expr"] for panel in panels for target in panel["targets"]):
        values = (float(each["value"][1]) for each in query(cluster, substitute_variables(expression)))
        if not any(map(math.isfinite, values)) and not any(name in expression for name in ABSENT_METRICS):
            empty.append(expression)
    assert not empty


def substitute_variables(expression):
    for name, value in GRAFANA_VARIABLES.items():
        expression = expression.replace(name, value)
    return expression


def apply_all_restarts_them_and_removes_monitoring(cluster):
    cluster.edit(monitoring=None, query_history=None)
    cluster.apply()
    assert not [
        name for _, name in cluster.started() if name.endswith(("metrics", "prometheus", "alertmanager"))
    ]
    cluster.everywhere("test ! -e /opt/keybuzz/monitoring")
    assert METRICS_ROLE not in cluster.one(OTHER_PROXY, 5432, "select array_agg(rolname::text) from pg_roles")
    assert cluster.json("status")["status"] == "healthy"
