"""An upgrade with monitoring, WAL streaming and strict synchronous replication, and restores across it."""

import pytest
from tests.lab.conftest import DB, PROXIES, listed, own_cluster
from tests.lab.faults import psql
from tests.lab.migration import SCHEMA, TRACES, run, version, writing

from kbpg.lab.images import ensure_base_images

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.ordered, pytest.mark.timeout(1200)]

PROXY = PROXIES[0]


@pytest.fixture(scope="module")
def cluster(lab):
    ensure_base_images(print, 17)
    settings = {
        "cluster": {**lab.settings["cluster"], "synchronous": "strict"},
        "postgresql": {**lab.settings["postgresql"], "parameters": {"wal_level": "logical"}},
        "backup": {"repositories": [{"type": "host"}], "restore_test_every": 0, "stream_wal": True},
        "monitoring": {"server": PROXY},
    }
    with own_cluster(lab, 16, **settings) as own:
        with own.connect(PROXY, 6432) as connection:
            connection.execute(SCHEMA)
        yield own


@pytest.fixture(scope="module")
def moments():
    return {}


def now(cluster):
    return cluster.one(PROXY, 6432, "select to_char(now() at time zone 'UTC', 'YYYY-MM-DD HH24:MI:SS.US')")


def scraped_nodes(cluster):
    """Return the db hosts whose Patroni is in Prometheus's configuration."""
    config = cluster.sh(PROXY, "cat /opt/keybuzz/monitoring/prometheus/etc/prometheus.yml")
    return [host for host in DB if f"{cluster.addresses[host]}:8008" in config]


def test_the_services_around_the_primary_move_to_the_new_version(cluster, moments):
    with writing(cluster) as clients:
        run(cluster, "backup")
        clients.await_writes()
        moments["before"] = now(cluster), cluster.rest(cluster.leader())["database_system_identifier"]
        hosts = run(cluster, "upgrade", "--to", "17")["hosts"]["17"]
        assert scraped_nodes(cluster) == sorted(hosts)
        assert cluster.rest(hosts[0], "/config")["synchronous_mode_strict"] is True
        assert (
            psql(cluster, hosts[0], "select count(*) from pg_stat_replication where usename ~ 'stream'")
            == "1"
        )
        cluster.until(lambda: listed(cluster, cluster.inventory)["backups"], 120, "a backup of 17")
        moments["during"] = now(cluster)
        run(cluster, "upgrade", "--finish")
        clients.check()
        assert clients.errors == []
    assert scraped_nodes(cluster) == list(DB)
    ran = cluster.kbpg("plan", "--json")
    assert ran.code == 0, ran.output


def test_an_inventory_without_the_namespace_is_refused(cluster):
    path = cluster.edited(
        cluster.directory / "stale.yaml", lambda settings: settings["cluster"].pop("namespace")
    )
    ran = cluster.kbpg("apply-all", inventory=path)
    path.unlink()
    assert ran.code == 1
    assert "set cluster.namespace: pg17-" in ran.output


def test_a_restore_to_the_time_of_the_upgrade_has_none_of_its_restrictions(cluster, moments):
    # With strict, the cutover of a restore reports that writes are waiting for a replica
    assert run(cluster, "restore", "--to", moments["during"])["problems"].keys() <= set(PROXIES)
    with cluster.connect(PROXY, 6432) as connection:
        connection.execute("create table afterwards ()")
    assert psql(cluster, cluster.leader(), TRACES, "keybuzz") == "0"


def test_a_backup_from_before_the_upgrade_can_be_restored(cluster, moments):
    target, identifier = moments["before"]
    cluster.everywhere("docker ps -aq | xargs -r docker rm -f; rm -rf /opt/keybuzz", DB)
    cluster.edit(versions={**cluster.settings["versions"], "postgresql": 16})
    run(cluster, "restore", "--from-nothing", "--cluster", identifier, "--to", target)
    assert version(cluster) == 16
    assert cluster.one(PROXY, 6432, "select count(*) from orders") > 0
