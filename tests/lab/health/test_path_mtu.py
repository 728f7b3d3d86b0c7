"""The network drops full-size packets to and from the primary, and all ICMP. kbpg's SSH may be affected too."""

import time

import pytest
from tests.lab.harness import HOSTS, killed_on_exit
from tests.lab.stalls import await_first_finding, await_no_findings, run_as_printed

MTU = 1300


@pytest.fixture(params=["ssh_works", "ssh_hangs"])
def narrow_host(cluster, request):
    """With segmentation offload, the filter would see several packets as one. This machine's cannot be turned off."""
    primary = cluster.leader()
    original = cluster.sh(primary, "cat /sys/class/net/eth0/mtu").strip()
    peers = ",".join(cluster.addresses[host] for host in HOSTS)
    too_large = f"-m length --length {MTU + 1}: -j DROP"
    targets = f"-d {peers}" if request.param == "ssh_works" else ""
    rules = (
        f"INPUT -i eth0 -s {peers} {too_large}",
        f"OUTPUT -o eth0 {targets} {too_large}",
        "INPUT -p icmp -j DROP",
    )
    try:
        cluster.everywhere(
            "ip link set eth0 gso_max_segs 1 && ip route flush cache"
        )  # also for open connections
        cluster.sh(primary, " && ".join(f"iptables -I {rule}" for rule in rules))
        yield primary
    finally:
        cluster.sh(primary, "; ".join(f"iptables -D {rule}" for rule in rules), check=False)
        cluster.everywhere(f"ip link set eth0 mtu {original} gso_max_segs 65535")


def test_plan_and_diagnose_name_the_mtu_first(cluster, narrow_host):
    expected = f"between {narrow_host} and other hosts are dropped; an MTU of {MTU} passes"
    with killed_on_exit(cluster.start("plan")) as plan:
        assert expected in plan.stderr.readline()
    began = time.monotonic()
    found = await_first_finding(cluster, "path-mtu", 30)
    print(f"diagnose took {time.monotonic() - began:.1f} s")
    assert expected in found["seen"]
    run_as_printed(found)
    assert "path-mtu" not in cluster.findings()
    await_no_findings(cluster)
    with cluster.connect(cluster.proxies[0], 5432) as session:
        session.execute("create table large as select generate_series(1, 9999)")
