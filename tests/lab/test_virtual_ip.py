"""`cluster.virtual_ip`: the address moves when its proxy cannot serve, and only then."""

from __future__ import annotations

import statistics
import subprocess
import threading
import time

import psycopg
import pytest
from tests.lab.conftest import DB, PROXIES
from tests.lab.layouts import VIRTUAL, empty_hosts, power, writing

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(900)]

RUNS = 5
READY = "[ $(cat /run/keepalived/down /run/keepalived/no-route | tr -d '\\n') = 00 ]"


@pytest.fixture(scope="module")
def installed(lab):
    with empty_hosts(lab) as found:
        found.use_virtual_ip()
        found.set("prepare", firewall="managed")
        found.apply(timeout=900)
        yield found


@pytest.fixture
def cluster(installed):
    installed.allow_connections()
    await_ready(installed)
    return installed


def await_ready(cluster):
    """Wait until both proxies could take the address, and one has it."""

    def is_ready(proxy):
        argv = ["docker", "exec", f"kbpg-{proxy}", "docker", "exec", "keepalived", "sh", "-c", READY]
        return subprocess.run(argv, capture_output=True, check=False).returncode == 0

    cluster.until(
        lambda: all(map(is_ready, PROXIES)) and len(cluster.holders()) == 1, 90, "both proxies are ready"
    )


def seconds_until_new_connections_work(cluster, since):
    """Start a connection every 50 ms, because one that began too early waits for a retransmission."""
    worked, credentials = [], cluster.credentials
    login = {"user": credentials["POSTGRES_APP_USER"], "password": credentials["POSTGRES_APP_PASS"]}

    def attempt():
        try:
            with psycopg.connect(
                host=cluster.addresses[VIRTUAL],
                port=6432,
                dbname="keybuzz",
                connect_timeout=2,
                tcp_user_timeout=2000,
                **login,
            ) as connection:
                connection.execute("select pg_current_xact_id()")
                worked.append(time.monotonic() - since)
        except psycopg.Error:
            pass

    while not worked:
        assert time.monotonic() < since + 30, "the address did not move"
        threading.Thread(target=attempt, daemon=True).start()
        time.sleep(0.05)
    return min(worked)


def on_host(cluster, script):
    return lambda host: cluster.sh(host, script)


def fault_and_repair(cluster, name):
    db = ",".join(cluster.addresses[each] for each in DB)
    return {
        "power": (lambda host: power("kill", host), lambda host: power("start", host)),
        "haproxy": (on_host(cluster, "docker kill haproxy"), on_host(cluster, "docker start haproxy")),
        "pgbouncer": (on_host(cluster, "docker kill pgbouncer"), on_host(cluster, "docker start pgbouncer")),
        "route": (
            on_host(cluster, f"iptables -I INPUT -s {db} -j DROP"),
            on_host(cluster, "iptables -F INPUT"),
        ),
    }[name]


def test_the_address_is_in_the_uri_the_certificates_the_firewall_and_the_status(cluster):
    address = cluster.addresses[VIRTUAL]
    assert f"@{address}:6432/" in cluster.kbpg("uri").out
    for port in (5432, 5433, 6432):
        assert cluster.one(VIRTUAL, port, "select 1", sslmode="verify-full", sslrootcert=cluster.ca) == 1
    assert f"{address} is on {cluster.holders()[0]}" in cluster.kbpg("status").out
    assert "meta l4proto" in cluster.sh(PROXIES[0], "nft list table inet kbpg")
    cluster.assert_healthy()


@pytest.mark.parametrize("name", ["power", "haproxy", "pgbouncer", "route"])
def test_the_address_moves(cluster, name, speed_limit):
    inject, repair = fault_and_repair(cluster, name)
    seconds = []
    for _ in range(RUNS):
        (holder,) = cluster.holders()
        (other,) = set(PROXIES) - {holder}
        since = time.monotonic()
        inject(holder)
        try:
            seconds.append(seconds_until_new_connections_work(cluster, since))
            cluster.until(lambda: cluster.holders((other,)), 10, "the other proxy has the address")  # noqa: B023
        finally:
            repair(holder)
        await_ready(cluster)
        assert cluster.holders() == [other]
    print(f"\n{name}: median {statistics.median(seconds):.2f} s, worst {max(seconds):.2f} s")
    speed_limit(statistics.median(seconds), 2.0)


def test_the_address_stays_during_a_switchover_a_reload_and_a_failover(cluster):
    def elections():
        return cluster.everywhere("docker logs keepalived 2>&1 | grep -c 'Entering MASTER' || true", PROXIES)

    before = elections()
    with writing(cluster, [VIRTUAL]) as load:
        cluster.json("switchover")
        cluster.set("haproxy", drain_timeout="10m")
        cluster.apply()
        assert load.seen().errors == ()
        cluster.await_streaming(60)
        cluster.lose_primary()
    assert elections() == before


def test_blocked_vrrp_and_a_stopped_keepalived_are_reported(cluster):
    (backup,) = set(PROXIES) - set(cluster.holders())
    cluster.sh(backup, "iptables -I INPUT -p 112 -j DROP; iptables -I OUTPUT -p 112 -j DROP")
    try:
        cluster.until(lambda: len(cluster.holders()) == 2, 10, "both proxies have the address")
        assert "VRRP" in cluster.findings()["virtual-ip"]["remedy"]
        assert cluster.json("status")["status"] == "degraded"
    finally:
        cluster.sh(backup, "iptables -F")
    await_ready(cluster)
    (holder,) = cluster.holders()
    cluster.sh(holder, "docker stop keepalived")
    assert cluster.findings()["keepalived-down"]["host"] == holder
    assert cluster.holders() == list(set(PROXIES) - {holder})
    cluster.apply()


def test_a_crashed_keepalived_does_not_leave_the_address_behind(cluster):
    (holder,) = cluster.holders()
    cluster.sh(holder, "pkill -KILL -x keepalived")
    time.sleep(1)  # for the other proxy to take over
    await_ready(cluster)
    assert cluster.one(VIRTUAL, 6432, "select 1") == 1


def test_the_drill_moves_the_address(cluster):
    (holder,) = cluster.holders()
    ran = cluster.kbpg("drill", "virtual-ip", "--yes")
    assert ran.code == 0, ran.output
    assert holder not in cluster.holders()


def test_removing_the_key_releases_the_address(cluster):
    cluster.set("cluster", virtual_ip=None)
    cluster.apply()
    assert cluster.holders() == []
    assert "keepalived" not in cluster.containers(PROXIES[0]) | cluster.containers(PROXIES[1])
