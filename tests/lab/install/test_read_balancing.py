"""How port 5433 distributes the connections of one client machine."""

from contextlib import ExitStack

from tests.lab.commands import ask
from tests.lab.harness import DB, PROXIES


def servers(lab, proxy):
    with ExitStack() as stack:
        sessions = [stack.enter_context(lab.connect(proxy, 5433)) for _ in range(8)]
        return {ask(each, "select host(inet_server_addr())") for each in sessions}


def test_leastconn_uses_every_replica(cluster):
    replicas = {cluster.addresses[host] for host in set(DB) - {cluster.leader()}}
    assert cluster.settings["haproxy"]["balance"] == "source"
    assert servers(cluster, PROXIES[0]) < replicas

    cluster.set("haproxy", balance="leastconn")
    cluster.apply()
    cluster.until(
        lambda: all(servers(cluster, proxy) == replicas for proxy in PROXIES), 30, "reads go to both replicas"
    )
