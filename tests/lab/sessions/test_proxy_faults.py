"""A hung HAProxy or PgBouncer is bypassed and restarted, and PgBouncer does not stay dependent on another proxy."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from tests.lab.faults import cut, undone
from tests.lab.harness import DB, PROXIES
from tests.lab.load import no_client_errors, writing

from kbpg.common.wait import Poll

PROXY, OTHER = PROXIES


def await_route(cluster, through, proxy=PROXY):
    """Wait until a PgBouncer has server connections through one proxy's HAProxy only."""

    def routes():
        return {cluster.one(proxy, 6432, "select host(inet_client_addr())") for _ in range(8)}

    assert Poll(60, 0.2).until(lambda: routes() == {cluster.addresses[through]}, psycopg.OperationalError)


@pytest.fixture
def cluster(cluster):
    """A PgBouncer that started before its HAProxy uses the other for a few seconds."""
    for proxy in PROXIES:
        await_route(cluster, proxy, proxy)
    return cluster


def restarts(cluster, container):
    return int(cluster.sh(PROXY, f"docker inspect --format '{{{{.RestartCount}}}}' {container}"))


@pytest.mark.keeps_cluster
@pytest.mark.parametrize("service", ["haproxy", "pgbouncer"])
def test_a_hung_service_is_restarted(cluster, service):
    before = restarts(cluster, service)
    with writing(cluster, PROXIES) as load:
        cluster.sh(PROXY, f"pkill -STOP -x {service}")
        cluster.until(lambda: restarts(cluster, service) == before + 1, 60, f"{service} restarts", interval=1)
    assert [client.errors for client in load.clients if client.proxy == OTHER] == [[]]
    assert "killed the service" in cluster.sh(PROXY, f"docker logs {service} 2>&1")
    await_route(cluster, PROXY)


@pytest.mark.keeps_cluster
def test_pgbouncer_bypasses_an_haproxy_whose_container_is_frozen(cluster):
    """A query that has reached that HAProxy waits for it, so the route is probed only after PgBouncer has left."""

    def bypasses():
        return cluster.sh(PROXY, "docker logs pgbouncer 2>&1").count("the local HAProxy is unresponsive")

    before = bypasses()
    with cluster.connect(PROXY, 6432) as client, ThreadPoolExecutor(1) as pool:
        client.execute("begin")
        with undone(cluster, PROXY, "docker pause haproxy", "docker unpause haproxy"):
            commit = pool.submit(client.execute, "commit")
            cluster.until(lambda: bypasses() > before, 60, "PgBouncer bypasses its HAProxy", interval=1)
            await_route(cluster, OTHER)
            assert not commit.done()
        assert commit.result(timeout=30).statusmessage == "COMMIT"
    await_route(cluster, PROXY)


@pytest.mark.keeps_cluster
def test_replacing_both_haproxies_fails_no_pooled_client(cluster):
    """The first PgBouncer moves to the second HAProxy, which is replaced next."""
    cluster.everywhere("docker update --restart=no haproxy", PROXIES)
    with no_client_errors(cluster, PROXIES, clients=4):
        changes = cluster.changed(cluster.kbpg("step", "03", "--yes", "--json"))
    assert {place for place, resource in changes if resource == "container:haproxy"} == set(PROXIES)


def test_pgbouncer_leaves_an_haproxy_that_reaches_no_db_host(cluster):
    rules = cut(*(f"OUTPUT -d {cluster.addresses[host]}" for host in DB))
    with undone(cluster, PROXY, rules, "iptables -F"):
        await_route(cluster, OTHER)
    await_route(cluster, PROXY)


def test_pgbouncer_stays_with_an_haproxy_that_does_not_know_its_poll(cluster):
    """That is the case if step 04 runs before step 03 has updated an earlier version's HAProxy."""
    cluster.sh(
        PROXY, "sed -i /lua.pooler_poll/d /opt/keybuzz/haproxy/haproxy.cfg; docker kill --signal USR2 haproxy"
    )
    with no_client_errors(cluster, [PROXY]) as load:
        load.keep_writing_for(6)
        assert cluster.one(PROXY, 6432, "select host(inet_client_addr())") == cluster.addresses[PROXY]


def test_pgbouncer_returns_to_its_own_haproxy_and_then_survives_the_other_proxy(cluster):
    cluster.sh(PROXY, "docker stop -t 1 haproxy")
    await_route(cluster, OTHER)
    with no_client_errors(cluster, [PROXY], 8) as load:
        cluster.sh(PROXY, "docker start haproxy")
        await_route(cluster, PROXY)
        cluster.sh(OTHER, "iptables -I INPUT -j DROP")
        subprocess.run(["docker", "kill", f"kbpg-{OTHER}"], check=True, capture_output=True)
        load.keep_writing_for(5, deadline=10)
