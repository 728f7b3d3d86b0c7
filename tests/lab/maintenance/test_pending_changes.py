"""A maintenance run renews the certificates while other changes are pending, and applies none of them."""

import pytest
from tests.lab.harness import DB, PROXIES
from tests.lab.load import no_client_errors
from tests.lab.windows import days_left, open_window_with_expiring_certificates, shared_files

HAPROXY_CONFIG = "/opt/keybuzz/haproxy/haproxy.cfg"
PATRONI_MARKER = "/opt/keybuzz/kbpg/loaded/patroni"


def pending_restarts(cluster):
    return {host for host in DB if cluster.rest(host).get("pending_restart")}


def serving_containers(cluster):
    names = ("patroni", "etcd", "haproxy", "pgbouncer")
    return {key: started for key, started in cluster.started().items() if key[1] in names}


def leave_changes_pending(cluster, replica):
    """A setting that awaits a restart, an unapplied edit, and a node whose files may not have been loaded."""
    parameters = cluster.settings.get("postgresql", {}).get("parameters", {})
    cluster.set("postgresql", parameters={**parameters, "max_files_per_process": 1100})
    cluster.sh(replica, "docker exec patroni patronictl edit-config -q --force -p max_files_per_process=1100")
    cluster.until(lambda: pending_restarts(cluster) == set(DB), 60, "a pending restart on every node")
    cluster.set("haproxy", drain_timeout="7m")
    cluster.sh(replica, f"rm {PATRONI_MARKER}")


@pytest.mark.layout("monitored")
def test_certificates_are_renewed_and_pending_changes_stay_pending(cluster):
    open_window_with_expiring_certificates(cluster, ["certificates", "reboots"])
    primary = cluster.leader()
    replica = next(host for host in DB if host != primary)
    leave_changes_pending(cluster, replica)
    files = shared_files(cluster)
    containers = serving_containers(cluster)
    configurations = cluster.everywhere(f"cat {HAPROXY_CONFIG}", PROXIES)

    with no_client_errors(cluster):
        run = cluster.json("maintenance", "run", code=3)["run"]
    assert run["finished_tasks"] == ["certificates"], run["reason"]
    assert "haproxy.drain_timeout" in str(run["reason"])
    assert min(days_left(cluster)) > 800
    assert cluster.json("maintenance", "run", "--now", code=3)["run"]["changes"] == []

    assert cluster.leader() == primary
    assert pending_restarts(cluster) == set(DB)
    assert serving_containers(cluster) == containers
    assert cluster.everywhere(f"cat {HAPROXY_CONFIG}", PROXIES) == configurations
    assert shared_files(cluster) == files
    planned = cluster.changed(cluster.kbpg("plan", "--json"))
    assert planned >= {(host, "patroni:restart") for host in DB}
    assert planned >= {(proxy, f"file:{HAPROXY_CONFIG}") for proxy in PROXIES}
    assert (replica, "loaded:patroni") in planned
    assert not [resource for _, resource in planned if "/tls/" in resource]

    cluster.apply()
    assert cluster.one(PROXIES[0], 5432, "show max_files_per_process", admin=True) == "1100"
    assert not cluster.changed(cluster.kbpg("plan", "--json"))
    assert min(days_left(cluster)) > 800
