"""Faults that make the virtual IP address move, for its test and its benchmark."""

import subprocess
import threading
import time

import psycopg
from tests.lab.harness import DB, PROXIES, VIRTUAL
from tests.lab.layouts import power

READY = "[ $(cat /run/keepalived/down /run/keepalived/no-route | tr -d '\\n') = 00 ]"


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


def move_address(cluster, fault):
    """Inject a fault on the proxy with the address, repair it, and return the seconds without new connections."""
    inject, repair = fault_and_repair(cluster, fault)
    (holder,) = cluster.holders()
    (other,) = set(PROXIES) - {holder}
    since = time.monotonic()
    inject(holder)
    seconds = seconds_until_new_connections_work(cluster, since)
    cluster.until(lambda: cluster.holders((other,)), 10, f"{fault}: the other proxy has the address")
    repair(holder)
    await_ready(cluster)
    assert cluster.holders() == [other]
    return seconds
