"""`cluster.virtual_ip`: the address moves when its proxy cannot serve, and only then."""

import subprocess
import time

from tests.lab.harness import DB, PROXIES, VIRTUAL
from tests.lab.layouts import power
from tests.lab.load import writing
from tests.lab.virtual_ip import await_ready, move_address, seconds_until_new_connections_work


def test_virtual_ip(cluster):
    cluster.use_virtual_ip()
    cluster.set("prepare", firewall="managed")
    cluster.allow_connections()
    an_address_in_use_is_refused(cluster)
    cluster.apply(timeout=500)
    await_ready(cluster)
    it_is_in_the_certificates_and_the_status(cluster)
    it_stays_during_a_switchover(cluster)
    for fault in ("haproxy", "pgbouncer", "route"):
        move_address(cluster, fault)
    blocked_vrrp_is_reported(cluster)
    a_stopped_keepalived_releases_it(cluster)
    (holder,) = cluster.holders()
    power("kill", holder)
    seconds_until_new_connections_work(cluster, time.monotonic())
    a_removed_proxy_does_not_take_it_back(cluster, holder)
    a_proxy_that_does_not_yield_is_reported_with_a_remedy(cluster, holder)


def an_address_in_use_is_refused(cluster):
    address, started = f"{cluster.addresses[VIRTUAL]}/32 dev eth0", cluster.started()
    mac = cluster.sh(DB[1], f"ip addr add {address}; cat /sys/class/net/eth0/address").strip()
    ran = cluster.kbpg("apply-all", "--yes")  # the firewall will lock this machine out of Patroni's port
    cluster.sh(DB[1], f"ip addr del {address}")
    assert (ran.code != 0, mac in ran.output) == (True, True), ran.output
    assert cluster.started() == started


def it_is_in_the_certificates_and_the_status(cluster):
    for port in (5432, 5433, 6432):
        assert cluster.one(VIRTUAL, port, "select 1", sslmode="verify-full", sslrootcert=cluster.ca) == 1
    assert f"{cluster.addresses[VIRTUAL]} is on {cluster.holders()[0]}" in cluster.kbpg("status").out


def it_stays_during_a_switchover(cluster):
    elections = "docker logs keepalived 2>&1 | grep -c 'Entering MASTER' || true"
    before = cluster.everywhere(elections, PROXIES)
    with writing(cluster, [VIRTUAL], 2) as load:
        cluster.json("switchover")
    await_ready(cluster)
    assert (load.seen().errors, cluster.everywhere(elections, PROXIES)) == ((), before)


def blocked_vrrp_is_reported(cluster):
    (backup,) = set(PROXIES) - set(cluster.holders())
    cluster.sh(backup, "iptables -I INPUT -p 112 -j DROP; iptables -I OUTPUT -p 112 -j DROP")
    cluster.until(lambda: len(cluster.holders()) == 2, 10, "both proxies have the address")
    assert "VRRP" in cluster.findings()["virtual-ip"]["remedy"]
    assert cluster.json("status")["status"] == "degraded"
    cluster.sh(backup, "iptables -F")
    await_ready(cluster)


def a_stopped_keepalived_releases_it(cluster):
    (holder,) = cluster.holders()
    cluster.sh(holder, "docker stop keepalived")
    assert cluster.findings()["keepalived-down"]["host"] == holder
    assert cluster.holders() == list(set(PROXIES) - {holder})
    cluster.sh(holder, "docker start keepalived")
    await_ready(cluster)


def a_removed_proxy_does_not_take_it_back(cluster, removed):
    cluster.list_hosts(DB, [name for name in PROXIES if name != removed])
    cluster.json("apply-all")
    power("start", removed)
    script = "docker exec keepalived cat /run/keepalived/down"
    cluster.until(lambda: cluster.sh(removed, script, check=False), 60, "its keepalived runs")
    with writing(cluster, [VIRTUAL], 2) as load:
        load.keep_writing_for(7)
    since = "$(docker inspect --format '{{.State.StartedAt}}' keepalived)"
    assert "Entering MASTER" not in cluster.sh(removed, f"docker logs --since {since} keepalived 2>&1")
    assert load.seen().errors == ()


def a_proxy_that_does_not_yield_is_reported_with_a_remedy(cluster, removed):
    """Like one that an earlier version of kbpg configured."""
    cluster.sh(removed, "docker exec keepalived sh -c 'echo 0 >/run/keepalived/down'")
    cluster.until(lambda: cluster.holders((removed,)), 30, "it has the address")
    assert cluster.addresses[removed] in cluster.json("status")["virtual_ip"]["also_on"]
    subprocess.run(["sh", "-c", cluster.findings()["virtual-ip"]["remedy"]], check=True, timeout=60)
    assert cluster.holders(PROXIES) == list(cluster.proxies)
