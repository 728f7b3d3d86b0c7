"""Other machines and `cluster.virtual_ip`: one that already has the address, and a removed proxy that returns."""

from __future__ import annotations

import subprocess

import pytest
from tests.lab.conftest import DB, PROXIES
from tests.lab.layouts import VIRTUAL, empty_hosts, power, writing

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(900)]

REMOVED, REMAINING = PROXIES
SILENCE = (
    "nft add table netdev cut; "
    "nft 'add chain netdev cut frames { type filter hook ingress device eth0 priority 0; policy drop; }'"
)
"""Drops ARP too, unlike iptables."""


@pytest.fixture(scope="module")
def hosts(lab):
    with empty_hosts(lab) as found:
        found.list_hosts(DB[:1], PROXIES)
        found.use_virtual_ip()
        yield found


@pytest.fixture(scope="module")
def cluster(hosts):
    """A cluster whose first proxy was removed while it was powered off, and is running again."""
    hosts.apply(timeout=900)
    power("kill", REMOVED)
    hosts.list_hosts(DB[:1], [REMAINING])
    hosts.json("apply-all")
    power("start", REMOVED)
    script = "docker exec keepalived cat /run/keepalived/down"
    hosts.until(lambda: hosts.sh(REMOVED, script, check=False), 60, "its keepalived runs")
    return hosts


def test_an_address_in_use_is_refused_before_any_change(hosts):
    other, address = DB[1], f"{hosts.addresses[VIRTUAL]}/32 dev eth0"
    mac = hosts.sh(other, f"ip addr add {address}; cat /sys/class/net/eth0/address").strip()
    try:
        ran = hosts.kbpg("apply-all")
    finally:
        hosts.sh(other, f"ip addr del {address}")
    assert ran.code != 0
    assert mac in ran.output
    assert not hosts.containers(DB[0])


def test_a_removed_proxy_does_not_take_the_address(cluster):
    with writing(cluster, [VIRTUAL], clients=2) as load:
        load.keep_writing_for(8)
    since = "$(docker inspect --format '{{.State.StartedAt}}' keepalived)"
    assert "Entering MASTER" not in cluster.sh(REMOVED, f"docker logs --since {since} keepalived 2>&1")
    assert load.result.errors == ()
    cluster.assert_healthy()
    cluster.json("validate")


def test_a_removed_proxy_releases_the_address_after_a_partition(cluster):
    """The db host's firewall keeps it from learning that it was removed."""
    cluster.sh(DB[0], f"iptables -I INPUT -s {cluster.addresses[REMOVED]} -j DROP")
    cluster.sh(REMOVED, SILENCE)
    try:
        cluster.until(lambda: cluster.holders((REMOVED,)), 30, "it has the address on its side")
    finally:
        cluster.sh(REMOVED, "nft delete table netdev cut")
    cluster.until(lambda: cluster.holders(PROXIES) == [REMAINING], 30, "it releases the address")
    cluster.assert_healthy()


def test_a_proxy_that_does_not_yield_is_reported_with_a_remedy(cluster):
    """Like one that an earlier version of kbpg configured."""
    cluster.sh(REMOVED, "docker exec keepalived sh -c 'echo 0 >/run/keepalived/down'")
    cluster.until(lambda: cluster.holders((REMOVED,)), 30, "it has the address")
    assert cluster.addresses[REMOVED] in cluster.json("status")["virtual_ip"]["also_on"]
    assert "virtual-ip" in {
        each["id"] for each in cluster.json("validate", code=1)["checks"] if each["outcome"] == "failed"
    }
    subprocess.run(["sh", "-c", cluster.findings()["virtual-ip"]["remedy"]], check=True, timeout=60)
    assert cluster.holders(PROXIES) == [REMAINING]
    cluster.assert_healthy()


def test_the_only_proxy_takes_the_address_even_without_a_primary(cluster):
    cluster.sh(DB[0], "docker stop patroni")
    cluster.sh(REMAINING, "docker restart keepalived")
    cluster.until(cluster.holders, 30, "it has the address")
