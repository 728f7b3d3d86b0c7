"""Two PgBouncer processes on each proxy behave like one."""

import json
import socket
import ssl
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from select import select
from socketserver import ThreadingTCPServer
from threading import Thread
from urllib.parse import quote

import psycopg
import pytest
from tests.lab.harness import PROXIES
from tests.lab.load import no_client_errors
from tests.lab.shared_changes import growing_pools

SERVER, PROXY = PROXIES
SSL_REQUEST = struct.pack("!ii", 8, 80877103)


def peer_id(connection):
    """PgBouncer puts it into the second and third byte of the cancel key, which begins with the "pid"."""
    return int.from_bytes(struct.pack("!i", connection.info.backend_pid)[1:3], "little")


def connect_to_each_process(cluster, stack, port=6432, **options):
    """Return connections to PROXY, by peer ID."""
    found = {2: [], 1002: []}
    for _ in range(60):
        connection = stack.enter_context(cluster.connect(PROXY, port, **options))
        found[peer_id(connection)].append(connection)
        if all(found.values()):
            return found
    raise AssertionError(f"a process takes no clients: {found}")


def query_metric(cluster, expression):
    url = f"http://127.0.0.1:9090/api/v1/query?query={quote(expression)}"
    series = json.loads(cluster.sh(SERVER, f"curl -sf '{url}'"))["data"]["result"]
    return [int(each["value"][1]) for each in series]


def cancel_a_query(cluster, connection, primary):
    sleeping = "select from pg_stat_activity where wait_event = 'PgSleep'"
    with ThreadPoolExecutor(1) as pool:
        query = pool.submit(connection.execute, "select pg_sleep(20)")
        cluster.until(lambda: primary.execute(sleeping).rowcount > 0, 15, "the query runs")
        connection.cancel_safe()  # cancel() would hold the GIL, which the load balancer needs
        with pytest.raises(psycopg.errors.QueryCanceled):
            query.result()


def check_cancel_requests(cluster):
    """A load balancer sends the sessions to one proxy, and their cancel requests to either."""
    with ExitStack() as stack:
        balancer = stack.enter_context(LoadBalancer(cluster.addresses[PROXY]))
        primary = stack.enter_context(cluster.connect(PROXY, 5432))
        clients = connect_to_each_process(cluster, stack, port=balancer.port, hostaddr="127.0.0.1")
        for proxy in PROXIES * 4:  # each request reaches a random process
            balancer.target = cluster.addresses[proxy]
            for connections in clients.values():
                cancel_a_query(cluster, connections[0], primary)


class LoadBalancer(ThreadingTCPServer):
    """Forwards each new connection to the PgBouncer at `target`."""

    daemon_threads = True

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), None)
        self.target = target
        self.port = self.server_address[1]
        Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client, _):
        with socket.create_connection((self.target, 6432), 10) as server, suppress(OSError):
            other_end = {client: server, server: client}
            while True:
                source = select(list(other_end), [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                other_end[source].sendall(data)

    def server_close(self):
        self.shutdown()
        super().server_close()


def check_totals(cluster):
    with ExitStack() as stack:
        clients = connect_to_each_process(cluster, stack, dbname="postgres_ro", admin=True)
        count = sum(map(len, clients.values()))
        (proxy,) = [each for each in cluster.json("status")["proxies"] if each["name"] == PROXY]
        pools = [
            pool for pool in proxy["pools"] if (pool["database"], pool["user"]) == ("postgres_ro", "kb_admin")
        ]
        assert [pool["clients_active"] for pool in pools] == [count]
        active = f'sum(pgbouncer_pools_client_active_connections{{host="{PROXY}", database="postgres_ro"}})'
        cluster.until(lambda: query_metric(cluster, active) == [count], 60, f"{active} is {count}", 1)
    pool_size = f'sum(pgbouncer_databases_pool_size{{host="{PROXY}", name="keybuzz"}})'
    assert query_metric(cluster, pool_size) == [50]


def check_death_of_a_process(cluster):
    with ExitStack() as stack:
        clients = connect_to_each_process(cluster, stack)
        pid = cluster.sh(PROXY, "pgrep -f '^pgbouncer /run/pgbouncer/process-2-of-2/'")
        cluster.sh(PROXY, f"kill -KILL {int(pid)}")
        with pytest.raises(psycopg.OperationalError):
            clients[1002][0].execute("select 1")
        cluster.until(lambda: "127.0.64.2:6432" in cluster.sh(PROXY, "ss -Hltn"), 30, "the process is back")
        clients[2][0].execute("select 1")
        connect_to_each_process(cluster, stack)[1002][0].execute("select 1")


def served_certificates(cluster):
    found = set()
    trust = ssl.create_default_context(cafile=cluster.ca)
    address = cluster.addresses[PROXY]
    for _ in range(20):
        with socket.create_connection((address, 6432), 10) as plain:
            plain.sendall(SSL_REQUEST)
            assert plain.recv(1) == b"S"
            with trust.wrap_socket(plain, server_hostname=address) as secure:
                found.add(secure.getpeercert()["serialNumber"])
    return found


def run(cluster, *words):
    ran = cluster.kbpg("--yes", *words)
    print(f"kbpg {' '.join(words)}: {ran.seconds:.0f} s", flush=True)
    assert ran.code == 0, ran.output
    assert "Traceback" not in ran.err


def check_second_process_is_added(cluster):
    cluster.set("pgbouncer", processes=2)
    run(cluster, "apply-all")


def check_operations_under_load(cluster):
    former_certificates = served_certificates(cluster)
    with no_client_errors(cluster, [PROXY], clients=8):
        with growing_pools(cluster, [PROXY]):
            run(cluster, "credentials", "rotate", "app", "pgbouncer")
        run(cluster, "credentials", "renew-tls")
        cluster.set("pgbouncer", processes=1)  # not applied: both processes must still be paused
        run(cluster, "switchover")
    assert not served_certificates(cluster) & former_certificates
    cluster.set("pgbouncer", processes=2)
    cluster.assert_healthy()


def check_second_process_is_removed(cluster):
    cluster.set("pgbouncer", processes=1)
    run(cluster, "apply-all")
    assert cluster.sh(PROXY, "pgrep -cx pgbouncer").strip() == "1"
    assert "kbpg-pgbouncer-metrics-2" not in cluster.containers(PROXY)


def test_two_processes_from_start_to_finish(bare):
    bare.edit(failover="fast", monitoring={"server": SERVER})
    bare.apply()
    for check in (
        check_second_process_is_added,
        check_cancel_requests,
        check_totals,
        check_death_of_a_process,
        check_operations_under_load,
        check_second_process_is_removed,
    ):
        print(time.strftime("%T"), check.__name__, flush=True)
        check(bare)
