"""Metrics of every service on lab hosts: scraped as Prometheus does, and removed with the `monitoring` section."""

from __future__ import annotations

import shlex
import ssl
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from tests.lab.conftest import DB, HOSTS, PROXIES, Lab

from kbpg.inventory.load import load
from kbpg.inventory.types import METRICS_ROLE
from kbpg.monitoring.services.scrape_targets import Target, list_scrape_targets

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(300)]

TELLS = {
    "patroni": "patroni_primary{",
    "haproxy": 'haproxy_backend_active_servers{proxy="primary"} 1',
    "postgresql": "pg_up 1",
    "pgbouncer": "pgbouncer_up 1",
    "host": "node_load1 ",
}
"""The prefix of a metric that shows that each exporter reaches its service."""
EXPORTERS = "kbpg-host-metrics", "kbpg-postgresql-metrics", "kbpg-pgbouncer-metrics"


@pytest.fixture(scope="module")
def watched(converged: Lab) -> Iterator[Path]:
    """The inventory of a cluster with monitoring. Adding it must not have restarted any service."""
    path = converged.edited(
        converged.directory / "watched.yaml", lambda settings: settings.update(monitoring={})
    )
    before = serving(converged)
    converged.apply(path)
    assert serving(converged) == before
    yield path
    converged.apply()
    path.unlink()


def serving(lab: Lab) -> dict[tuple[str, str], str]:
    """Return the start times of the services that clients need."""
    names = ("patroni", "haproxy", "pgbouncer")
    return {each: when for each, when in lab.started().items() if each[1] in names}


def page(lab: Lab, target: Target) -> str:
    """Return the metrics, verifying the host's certificate."""
    trust = ssl.create_default_context(cafile=str(lab.ca))
    url = f"https://{target.host.address}:{target.port}/metrics"
    with urllib.request.urlopen(url, timeout=10, context=trust) as answer:
        return str(answer.read().decode())


def passwords(lab: Lab) -> dict[str, str]:
    """Return all variables of the credentials file."""
    lines = (lab.directory / "credentials" / "postgres.env").read_text().splitlines()
    found = dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))
    return {name: shlex.split(value)[0] for name, value in found.items() if name.endswith("_PASS")}


def test_every_service_exports_metrics_over_tls_without_passwords(lab: Lab, watched: Path) -> None:
    found = [*list_scrape_targets(load(watched))]
    assert {target.job for target in found} == set(TELLS)
    secrets = passwords(lab)
    assert f"POSTGRES_ROLE_{METRICS_ROLE.upper()}_PASS" in secrets
    shown = lab.everywhere("docker ps -aq | xargs docker inspect; docker ps -aq | xargs -n 1 docker top")
    for target in found:
        text = page(lab, target)
        assert f"\n{TELLS[target.job]}" in text, (target.job, target.host.name)
        assert not [name for name, secret in secrets.items() if secret in text]
    assert not [name for name, secret in secrets.items() for text in shown.values() if secret in text]


def test_second_apply_changes_nothing(lab: Lab, watched: Path) -> None:
    assert "no changes were needed" in lab.apply(watched).out


def test_textfile_metrics_are_exported(lab: Lab, watched: Path) -> None:
    file = "/opt/keybuzz/monitoring/metrics/test.prom"
    lab.sh(DB[0], f"echo 'kbpg_test 17' > {file}")
    (target,) = (
        each for each in list_scrape_targets(load(watched)) if (each.job, each.host.name) == ("host", DB[0])
    )
    assert "\nkbpg_test 17\n" in page(lab, target)
    lab.sh(DB[0], f"rm {file}")


def test_metrics_role_cannot_pause_pgbouncer(lab: Lab, watched: Path) -> None:
    password = passwords(lab)[f"POSTGRES_ROLE_{METRICS_ROLE.upper()}_PASS"]
    with psycopg.connect(
        host=lab.addresses[PROXIES[0]],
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


def test_exporters_use_the_rotated_password(lab: Lab, watched: Path) -> None:
    before = passwords(lab)
    ran = lab.kbpg("credentials", "rotate", "role", METRICS_ROLE, inventory=watched)
    assert ran.code == 0, ran.output
    after = passwords(lab)
    assert [name for name in after if after[name] != before[name]] == [
        f"POSTGRES_ROLE_{METRICS_ROLE.upper()}_PASS"
    ]
    for target in list_scrape_targets(load(watched)):
        if target.job in ("postgresql", "pgbouncer"):
            assert f"\n{TELLS[target.job]}" in page(lab, target)
    assert lab.kbpg("plan", inventory=watched).code == 0


def test_removing_the_monitoring_section_uninstalls_everything(lab: Lab, watched: Path) -> None:
    began = time.monotonic()
    lab.apply()
    print(f"removed in {time.monotonic() - began:.1f} s")
    assert not {name for _, name in lab.started()} & {*EXPORTERS}
    assert set(lab.everywhere("ls -d /opt/keybuzz/monitoring 2>/dev/null || true", HOSTS).values()) == {""}
    query = f"select count(*) from pg_roles where rolname = '{METRICS_ROLE}'"  # noqa: S608
    assert lab.one(PROXIES[0], 5432, query, admin=True) == 0
    assert lab.kbpg("plan").code == 0
