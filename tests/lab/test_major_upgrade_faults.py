"""An upgrade while kbpg is killed and hosts lose power: one cluster accepts writes, and the next run completes it."""

import os
import select
import signal
import subprocess
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from tests.lab.conftest import DB, PROXIES, killed_on_exit, own_cluster
from tests.lab.faults import psql
from tests.lab.migration import SCHEMA, run, version, writable_hosts, writing

from kbpg.lab.images import ensure_base_images

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.ordered, pytest.mark.timeout(900)]

UPGRADE = ("upgrade", "--to", "17")


@pytest.fixture(scope="module")
def cluster(lab):
    ensure_base_images(print, 17)
    settings = {**lab.settings["postgresql"], "parameters": {"wal_level": "logical"}}
    with own_cluster(lab, 16, postgresql=settings) as own:
        with own.connect(PROXIES[0], 6432) as connection:
            connection.execute(SCHEMA)
        yield own


@pytest.fixture(scope="module")
def clients(cluster):
    with writing(cluster) as writers:
        yield writers


def assert_serves(cluster, clients, major):
    """Without any help from kbpg, clients write to one cluster, which has all their rows."""
    clients.check()
    assert list(writable_hosts(cluster).values()) == [major]
    assert version(cluster) == major


def kill_at(cluster, words, message, delay=0.0):
    with killed_on_exit(cluster.start(*words, "--yes")) as process:
        seen = []
        assert any(seen.append(line) or message in line for line in process.stderr), "".join(seen)
        time.sleep(delay)


def await_unlocked(cluster):
    """The hosts release a killed command's lock once its remote commands have ended."""
    cluster.until(lambda: "lock" not in cluster.kbpg("reconnect").err, 90, "the lock's release")


@contextmanager
def powered_off(host):
    subprocess.run(["docker", "kill", f"kbpg-{host}"], check=True, capture_output=True)
    try:
        yield
    finally:
        subprocess.run(["docker", "start", f"kbpg-{host}"], check=True, capture_output=True)


@contextmanager
def publisher_powered_off(clients, host):
    """A commit in progress could reach the other version but no replica, and kbpg would then refuse the cutover."""
    with ExitStack() as stack:
        with clients.between_commits():
            stack.enter_context(powered_off(host))
        yield


def await_patroni(cluster):
    def all_running():
        with suppress(OSError):
            return all(cluster.rest(host)["state"] == "running" for host in DB)

    cluster.until(all_running, 120, "PostgreSQL on every host")


def primary_of(cluster, major):
    def find():
        nodes = {host: cluster.rest(host) for host in DB}
        return [
            h
            for h, n in nodes.items()
            if n["role"] == "primary" and n.get("server_version", 0) // 10000 == major
        ]

    await_patroni(cluster)
    cluster.until(find, 60, f"a primary of {major}")
    return find()[0]


@contextmanager
def cutover_under_way(cluster, *words):
    """Start a command, and yield it at the instant at which HAProxy leaves the old primary."""
    with killed_on_exit(cluster.start(*words, "--yes")) as process:
        assert any("comparing both" in line for line in process.stderr)
        watcher = cluster.connect(
            PROXIES[0], 5432, admin=True, dbname="postgres", application_name="kbpg test"
        )
        with closing(watcher):
            assert select.select([watcher.fileno()], [], [], 60)[0], "the cutover did not begin"
        yield process


@contextmanager
def stalled_fence(cluster, host):
    """Keep the cutover from opening or closing the cluster on this host, with an uncommitted change of that row."""
    statement = (
        "set default_transaction_read_only = off",
        "begin; alter database keybuzz is_template false; select pg_sleep(600)",
    )
    inner = [
        "docker",
        "exec",
        "-e",
        "PGAPPNAME=kbpg stall",
        "patroni",
        "psql",
        "-U",
        "kb_admin",
        "-d",
        "postgres",
    ]
    argv = ["docker", "exec", f"kbpg-{host}", *inner, "-c", statement[0], "-c", statement[1]]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        stalling = "from pg_stat_activity where application_name = 'kbpg stall' and wait_event = 'PgSleep'"
        cluster.until(lambda: psql(cluster, host, f"select count(*) {stalling}") == "1", 20, "the lock")
        try:
            yield
        finally:
            with suppress(AssertionError):  # the host has lost power
                psql(cluster, host, f"select pg_terminate_backend(pid) {stalling}")
            process.kill()


def test_killed_while_publishing(cluster, clients):
    kill_at(cluster, UPGRADE, "publishing all tables", 2)
    assert_serves(cluster, clients, 16)
    assert cluster.findings()["upgrade-in-progress"]["severity"] == "warning"
    await_unlocked(cluster)


def test_killed_while_converting(cluster, clients):
    kill_at(cluster, UPGRADE, "converting its data", 7)
    assert_serves(cluster, clients, 16)
    await_unlocked(cluster)
    assert run(cluster, *UPGRADE, "--prepare")["serving"] == 16


def test_both_primaries_lose_power_while_the_new_one_follows(cluster, clients):
    with powered_off(primary_of(cluster, 17)):
        assert_serves(cluster, clients, 16)
        cluster.until(lambda: "upgrade-not-following" in cluster.findings(), 60, "the finding")
    primary_of(cluster, 17)
    with publisher_powered_off(clients, primary_of(cluster, 16)):
        assert_serves(cluster, clients, 16)
    await_patroni(cluster)


def test_a_difference_in_the_rows_stops_the_cutover(cluster, clients):
    # As a replica, so that the change does not travel back
    change = """
set default_transaction_read_only = off;
select pg_replication_origin_create('{0}'), pg_replication_origin_session_setup('{0}');
update "Odd ""schema"."a {{table}} 100%" set "it's" = '{0}'
"""
    follower = primary_of(cluster, 17)
    psql(cluster, follower, change.format("y"), "keybuzz")
    refused = cluster.kbpg(*UPGRADE, "--yes")
    assert refused.code == 1
    assert 'a {table} 100%" in database keybuzz: 1 rows on the source, 1 on the target' in refused.err
    assert refused.err.count("rows on the source,") == 1, refused.err
    assert "kbpg upgrade --undo and start again" in refused.err
    assert_serves(cluster, clients, 16)
    psql(cluster, follower, change.format("x"), "keybuzz")


def test_the_new_primary_loses_power_during_the_cutover(cluster, clients):
    target = primary_of(cluster, 17)
    with stalled_fence(cluster, target), cutover_under_way(cluster, *UPGRADE) as process, powered_off(target):
        _, errors = process.communicate(timeout=200)
        assert process.returncode == 1
        assert "PostgreSQL 16 serves clients" in errors
        assert_serves(cluster, clients, 16)
    primary_of(cluster, 17)
    assert_serves(cluster, clients, 16)


def test_the_old_primary_loses_power_during_the_cutover(cluster, clients):
    source, target = primary_of(cluster, 16), primary_of(cluster, 17)
    with stalled_fence(cluster, target), cutover_under_way(cluster, *UPGRADE) as process:
        time.sleep(1)  # the source is closed by now
        with powered_off(source):
            _, errors = process.communicate(timeout=200)
            assert "PostgreSQL 16 serves clients" in errors
            assert_serves(cluster, clients, 16)
    await_patroni(cluster)


def test_killed_during_the_cutover(cluster, clients):
    with cutover_under_way(cluster, *UPGRADE) as process:
        os.kill(process.pid, signal.SIGKILL)
    assert_serves(cluster, clients, 17)
    assert cluster.findings()["upgrade-in-progress"]["severity"] == "critical"
    await_unlocked(cluster)


def test_killed_while_cloning(cluster, clients):
    kill_at(cluster, UPGRADE, "cloning the PostgreSQL 17 cluster", 4)
    assert_serves(cluster, clients, 17)
    await_unlocked(cluster)
    assert len(run(cluster, *UPGRADE)["hosts"]["17"]) == 2


def test_undo_after_a_failover_of_the_new_cluster_loses_nothing(cluster, clients):
    cluster.until(lambda: cluster.kbpg("diagnose").code == 0, 90, "a healthy cluster")
    with publisher_powered_off(clients, primary_of(cluster, 17)):
        assert_serves(cluster, clients, 17)
    await_patroni(cluster)
    kill_at(cluster, ("upgrade", "--undo"), "cloning the PostgreSQL 16 cluster", 2)
    assert_serves(cluster, clients, 16)
    await_unlocked(cluster)
    run(cluster, "upgrade", "--undo")
    cluster.await_streaming(60)
    assert cluster.kbpg("plan").code == 0


def test_a_lost_new_cluster_is_abandoned_only_by_force(cluster, clients):
    kill_at(cluster, UPGRADE, "PostgreSQL 17 serves clients")
    await_unlocked(cluster)
    clients.stop()
    lost = primary_of(cluster, 17)
    with powered_off(lost):
        assert "--undo --force" in cluster.kbpg("upgrade", "--undo", "--yes").err
        assert f"{lost}: is unreachable" in cluster.kbpg("upgrade", "--undo", "--force", "--yes").err
        with writing(cluster) as later:
            assert_serves(cluster, later, 16)
    primary_of(cluster, 17)
    assert version(cluster) == 16
    run(cluster, "upgrade", "--undo")
    assert "pgdata.undone-" in cluster.sh(lost, "ls /opt/keybuzz/postgres/data")
    with cluster.connect(PROXIES[0], 6432) as connection:
        clients.verify(connection, range(4))


def test_in_place_a_failure_of_pg_upgrade_is_rolled_back(cluster):
    cluster.await_streaming(60)
    # A function whose library the new version lacks, outside any extension
    create = "create function old() returns bool language c as '$libdir/adminpack', 'pg_file_unlink_v1_1'"
    psql(cluster, cluster.leader(), create, "keybuzz")
    with writing(cluster) as writers:
        ran = cluster.kbpg(*UPGRADE, "--in-place", "--yes")
        assert ran.code == 1
        assert "adminpack" in ran.err
        assert "the upgrade was rolled back" in ran.err
        assert_serves(cluster, writers, 16)
    psql(cluster, cluster.leader(), "drop function old", "keybuzz")
    cluster.await_streaming(60)


def test_in_place_killed_during_pg_upgrade_and_during_finish(cluster):
    psql(
        cluster,
        cluster.leader(),
        "create unlogged table cache as select 7 as n; select lo_create(1)",
        "keybuzz",
    )
    with writing(cluster) as writers:
        primary = cluster.leader()
        with killed_on_exit(cluster.start(*UPGRADE, "--in-place", "--yes")):
            running = "docker top kbpg-upgrade | grep bin/pg_upgrade"
            cluster.until(lambda: cluster.sh(primary, running, check=False), 200, "pg_upgrade")
        assert_serves(cluster, writers, 17)
        await_unlocked(cluster)
        run(cluster, *UPGRADE, "--in-place")
        kill_at(cluster, ("upgrade", "--finish"), "cloning the PostgreSQL 17 cluster", 2)
        await_unlocked(cluster)
        assert len(run(cluster, "upgrade", "--finish")["hosts"]["17"]) == 3
        assert_serves(cluster, writers, 17)
    assert (
        psql(
            cluster, primary, "select n, (select count(*) from pg_largeobject_metadata) from cache", "keybuzz"
        )
        == "7|1"
    )
    assert cluster.kbpg("plan").code == 0
