"""A maintenance run upgrades host packages with apt, and reboots only where that is required."""

from datetime import timedelta

import pytest
from tests.lab.harness import DB
from tests.lab.host_packages import OFFER_UPGRADE, PACKAGE, local_apt_source
from tests.lab.load import no_client_errors
from tests.lab.watching import watching
from tests.lab.windows import (
    days_left,
    open_window_with_expiring_certificates,
    shared_files,
    shorten_certificate,
)


@pytest.fixture
def apt_source(cluster):
    with local_apt_source(cluster):
        yield


@pytest.mark.layout("monitored")
def test_hosts_are_updated_one_at_a_time_once_the_cluster_is_resumed(cluster, apt_source):
    open_window_with_expiring_certificates(cluster, ["certificates", "packages", "reboots"])
    files = shared_files(cluster)
    primary = cluster.leader()
    replica = next(host for host in DB if host != primary)
    cluster.sh(primary, f"POSTINST='docker restart patroni'; {OFFER_UPGRADE}")
    cluster.sh(replica, f"POSTINST='docker restart patroni; touch /run/reboot-required'; {OFFER_UPGRADE}")
    print(cluster.kbpg("maintenance", "status").output)

    cluster.json("pause")
    assert "paused" in str(cluster.json("maintenance", "run", code=3)["run"]["reason"])
    cluster.json("resume")
    assert "maintenance-skipped" in cluster.findings()
    due = cluster.json("maintenance", "status")["due"]
    assert {work["place"] for work in due if work["task"] != "certificates"} == {primary, replica}

    started = cluster.started()
    with no_client_errors(cluster), watching({host: [cluster.addresses[host]] for host in DB}) as watch:
        changes = cluster.json("maintenance", "run")["run"]["changes"]
    watch.assert_one_at_a_time()
    assert changes[1:] == [
        f"{replica}: upgraded {PACKAGE}",
        f"{primary}: upgraded {PACKAGE}",
        f"{replica}: rebooted, because /run/reboot-required exists",
    ]
    restarted = dict(cluster.started().items() - started.items())
    assert {host for host, name in restarted if name in ("patroni", "pgbouncer")} == {primary, replica}
    assert min(days_left(cluster)) > 800
    assert cluster.json("maintenance", "run", "--now")["run"]["changes"] == []
    assert shared_files(cluster) == files

    shorten_certificate(cluster.ca.parent, "kbpg", timedelta(seconds=1))  # in time, the old files expire
    cluster.assert_healthy()
