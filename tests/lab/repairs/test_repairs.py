"""The repairs that `diagnose` offers leave a healthy cluster, with the same primary."""

import pytest
from tests.lab.commands import run
from tests.lab.faults import assert_kept, await_findings, primary_and_replicas, psql, repair, write_row
from tests.lab.harness import PROXIES

pytestmark = pytest.mark.keeps_cluster


@pytest.fixture(autouse=True)
def primary_and_data_are_kept(cluster):
    primary = cluster.leader()
    write_row(cluster)
    yield
    assert cluster.leader() == primary
    assert_kept(cluster)


def alter_system(cluster, host, change):
    """For a parameter that needs a restart. Patroni notices it when it reloads."""
    psql(cluster, host, f"alter system {change}")
    cluster.sh(host, f"docker exec patroni patronictl reload keybuzz {host} --force")
    cluster.until(lambda: cluster.rest(host).get("pending_restart"), 60, "a pending restart")


@pytest.fixture
def idle_isolation(cluster):
    cluster.set("pgbouncer", isolation="idle")
    cluster.apply()
    yield
    cluster.set("pgbouncer", isolation="strict")
    cluster.apply()


@pytest.mark.usefixtures("idle_isolation")
def test_patroni_is_resumed_and_a_leftover_lock_is_released(cluster):
    """In the application's pool, kbpg's own queries would reuse the connection, which releases the lock."""
    cluster.json("pause")
    cluster.one(PROXIES[0], 6432, "select pg_advisory_lock(1)", admin=True)
    assert repair(cluster) >= {("cluster", "patroni-paused"), (PROXIES[0], "session-left-over")}
    assert cluster.one(PROXIES[1], 5432, "select pg_try_advisory_lock(1)", admin=True)


def test_containers_and_file_owners_are_restored(cluster):
    _, stopped, other = primary_and_replicas(cluster)
    cluster.sh(stopped, "docker stop -t 30 patroni")
    cluster.sh(other, "mkdir /opt/keybuzz/postgres/data/.archive")
    cluster.sh(PROXIES[1], "docker rm -f pgbouncer")
    expected = {(stopped, "container-stopped"), (other, "file-owner"), (PROXIES[1], "container-missing")}
    assert repair(cluster) >= expected


def test_a_pending_restart_is_applied_only_where_it_is_needed(cluster):
    primary, replica, _ = primary_and_replicas(cluster)
    alter_system(cluster, replica, "set shared_buffers = '99MB'")
    assert cluster.json("restart", "--pending")["restarted"] == [replica]
    assert psql(cluster, replica, "show shared_buffers") == "99MB"

    alter_system(cluster, replica, "reset shared_buffers")
    assert (replica, "pending-restart") in repair(cluster)
    assert psql(cluster, replica, "show shared_buffers") == psql(cluster, primary, "show shared_buffers")


def test_a_restart_disables_a_setting_with_which_the_node_cannot_start(cluster):
    """The check before the restart cannot foresee this failure."""
    _, replica, _ = primary_and_replicas(cluster)
    alter_system(cluster, replica, "set unix_socket_group = nope")
    assert "unix_socket_group (ALTER SYSTEM)" in run(cluster, "restart", "--pending", "--yes", code=1).output
    cluster.assert_healthy()


def test_a_replica_whose_recovery_hangs_is_restarted(cluster):
    _, replica, _ = primary_and_replicas(cluster)
    cluster.sh(replica, "pkill -STOP -f '^postgres: .*startup'; pkill -f '^postgres: .*walreceiver'")
    await_findings(cluster, {(replica, "replica-not-streaming")})
    assert (replica, "replica-not-streaming") in repair(cluster)
