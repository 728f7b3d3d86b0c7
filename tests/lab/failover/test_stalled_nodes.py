"""A node that hangs is replaced, by itself or on request. tests/lab/benchmarks has what must not cause that."""

import json
import time

import psycopg
import pytest
from tests.lab import stalls
from tests.lab.every_node import writing_directly
from tests.lab.faults import await_promotion, primary_and_replicas, undone
from tests.lab.harness import PROXIES
from tests.lab.load import no_client_errors, writing

from kbpg.wait import Poll


@pytest.mark.keeps_cluster
def test_a_primary_whose_disk_hangs_fences_itself(cluster):
    primary, *replicas = primary_and_replicas(cluster)
    with writing(cluster), writing_directly(cluster):
        with stalls.hung_disk(cluster, primary):
            cluster.until(lambda: cluster.rest(primary)["kbpg"]["stall"], 20, "the stall is noticed")
            assert "has not completed a write" in json.loads(cluster.kbpg("status", "--json").out)["summary"]
            assert "kbpg failover --fence" in cluster.kbpg("switchover").output
            await_promotion(cluster, replicas)
            assert stalls.await_first_finding(cluster, "node-stalled")["host"] == primary
        cluster.await_streaming(90)
    stalls.forget_fencings(cluster)


def test_an_operator_fences_a_hung_postmaster_of_a_paused_cluster(cluster):
    primary = cluster.leader()
    cluster.json("pause")
    with writing(cluster), writing_directly(cluster), stalls.hung_postmaster(cluster, primary):
        cluster.until(lambda: cluster.rest(primary)["kbpg"]["no_failover"], 30, "the stall is noticed")
        found = stalls.await_first_finding(cluster, "primary-stalled")
        assert found["evidence"] == ["no automatic failover: Patroni is paused"]
        stalls.run_as_printed(found)
        assert cluster.leader() != primary
        cluster.json("resume")
        cluster.await_streaming(90)


@pytest.mark.keeps_cluster
def test_slow_handshakes_do_not_mark_the_primary_down(cluster):
    rule = f"INPUT -s {cluster.addresses[PROXIES[0]]} -p tcp --dport 8008 -m length --length 100: -j DROP"
    statistics = f"curl -s {cluster.curl(PROXIES[0], 8404, '/;csv')}"
    with (
        no_client_errors(cluster) as load,
        undone(cluster, cluster.leader(), f"iptables -A {rule}", "iptables -F"),
    ):
        load.keep_writing_for(12)  # four checks time out
        assert "L6TOUT" in cluster.sh(PROXIES[0], statistics)
        assert cluster.one(PROXIES[0], 5432, "select 1") == 1


@pytest.mark.keeps_cluster
def test_new_server_connections_return_to_pgbouncers_own_haproxy(cluster):
    proxy, other = PROXIES

    def route():
        time.sleep(0.4)
        with cluster.connect(proxy, 6432) as connection, connection.transaction():
            connection.execute("prepare reconnect as select")  # the reset query ends such a server connection
            return connection.execute("select host(inet_client_addr())").fetchone()[0]

    cluster.sh(proxy, "docker stop -t 1 haproxy")
    assert Poll(30, 0.2).retry(route, psycopg.OperationalError) == cluster.addresses[other]
    cluster.sh(proxy, "docker start haproxy")
    assert Poll(60, 0.2).until(
        lambda: all(route() == cluster.addresses[proxy] for _ in range(6)), psycopg.OperationalError
    )
    ssl_request = r"printf '\000\000\000\010\004\322\026\057'; sleep 1"
    client = f"docker exec -i haproxy socat - TCP4:{cluster.addresses[other]}:5432,keepalive"
    assert cluster.sh(proxy, f"({ssl_request}) | {client}") == "S", "an application on a proxy was refused"
