"""`kbpg status` on a real cluster, compared with what PostgreSQL, Patroni and Docker report."""

from __future__ import annotations

import json
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from queue import Empty, Queue
from typing import Any

import pytest
from tests.lab.conftest import DB, PROXIES, Lab, killed_on_exit
from tests.lab.faults import undone
from tests.plugins.benchmarks import SpeedLimit

pytestmark = pytest.mark.lab

QUICK = 2.0
"""Seconds for a healthy cluster."""
BOUNDED = 8.0
"""Seconds for a cluster with hanging hosts or ports: 2.5 for logins, 2 for queries, the rest for a busy machine."""


def status(lab: Lab) -> dict[str, Any]:
    ran = lab.kbpg("status", "--json")
    return dict(json.loads(ran.out))


def awaited(lab: Lab, condition: Callable[[dict[str, Any]], bool], deadline: float, what: str) -> None:
    lab.until(lambda: condition(status(lab)), deadline, what)


def sql(lab: Lab, host: str, query: str) -> str:
    return lab.sh(host, f'docker exec -u 999 patroni psql -U kb_admin -d postgres -Atc "{query}"').strip()


def test_healthy_status_fits_on_one_screen(cluster: Lab) -> None:
    cluster.await_streaming(30)
    runs = [cluster.kbpg("status") for _ in range(2)]
    leader = cluster.leader()
    for ran in runs:
        assert ran.code == 0, ran.output
        lines = ran.out.splitlines()
        assert lines[0] == f"healthy: primary {leader}, 2/2 replicas streaming, RPO 0"
        assert len(lines) <= 30
        assert max(map(len, lines)) <= 100


@pytest.mark.benchmark
def test_healthy_status_meets_its_time_limit(cluster: Lab) -> None:
    cluster.await_streaming(30)
    seconds = sorted(cluster.kbpg("status").seconds for _ in range(5))
    assert seconds[2] <= QUICK, seconds


def test_status_matches_patroni_and_postgresql(cluster: Lab) -> None:
    cluster.await_streaming(30)
    found, leader = status(cluster), cluster.leader()
    version = sql(cluster, leader, "show server_version")
    assert (found["status"], found["serves"], found["leader"]) == ("healthy", True, leader)
    for member in found["members"]:
        says = cluster.rest(member["name"])
        assert member["timeline"] == says["timeline"]
        assert member["patroni"] == says["patroni"]["version"]
        assert member["postgresql"] == version.split()[0]
        assert member["role"] == ("leader" if member["name"] == leader else "replica")
        assert (member["sync"] is True) == (member["name"] != leader)
    assert [proxy["routes_to"] for proxy in found["proxies"]] == [[leader]] * len(PROXIES)
    assert (found["raft"]["members"], found["raft"]["connected"], found["raft"]["quorum"]) == (3, 3, True)
    assert found["rpo_zero"] is True


@pytest.mark.faults
def test_lag_is_reported_while_replay_hangs(cluster: Lab) -> None:
    cluster.await_streaming(30)
    leader = cluster.leader()
    replica = next(name for name in DB if name != leader)

    def behind(found: dict[str, Any]) -> bool:
        member = next(each for each in found["members"] if each["name"] == replica)
        return (member["lag_bytes"] or 0) >= 100_000 and (member["lag_seconds"] or 0) > 10

    def lags(found: dict[str, Any]) -> bool:
        return behind(found) and f"{replica} is lagging" in [
            problem["title"] for problem in found["problems"]
        ]

    # A replay that was only paused is resumed by Patroni in its next round
    with undone(
        cluster, replica, "pkill -STOP -f '[s]tartup recovering'", "pkill -CONT -f '[s]tartup recovering'"
    ):
        sql(cluster, leader, "select pg_logical_emit_message(true, 'kbpg', repeat('x', 100000))")
        awaited(cluster, lags, 30, "the lag of a replica that replays nothing")
        assert status(cluster)["serves"]
    awaited(cluster, lambda found: found["status"] == "healthy", 20, "healthy again")


def test_pool_clients_are_counted_and_a_pause_is_reported(cluster: Lab) -> None:
    proxy = PROXIES[0]
    with cluster.connect(proxy, 6432) as connection, connection.transaction():
        connection.execute("select 1")
        pools = next(each for each in status(cluster)["proxies"] if each["name"] == proxy)["pools"]
        user = cluster.credentials["POSTGRES_APP_USER"]
        (mine,) = [p for p in pools if (p["user"], p["database"]) == (user, "keybuzz")]
        assert (mine["clients_active"], mine["servers_active"]) == (1, 1)
    # What PgBouncer does on these signals: its manual, "Signals"
    with undone(
        cluster,
        proxy,
        "docker exec pgbouncer sh -c 'kill -USR1 1'",
        "docker exec pgbouncer sh -c 'kill -USR2 1'",
    ):
        ran = cluster.kbpg("status")
        assert ran.code == 0
        assert ran.out.splitlines()[0].endswith(f"; PgBouncer on {proxy} is paused")
    awaited(cluster, lambda found: found["status"] == "healthy", 10, "healthy after the resume")


def test_stopped_haproxy_is_named_in_the_headline(cluster: Lab) -> None:
    proxy = PROXIES[1]
    with undone(cluster, proxy, "docker stop -t 2 haproxy", "docker start haproxy"):
        ran = cluster.kbpg("status")
        assert ran.code == 0
        assert f"HAProxy on {proxy} is down" in ran.out.splitlines()[0]
    awaited(cluster, lambda found: found["status"] == "healthy", 20, "healthy after the start")


def test_hung_services_do_not_block_status(cluster: Lab, speed_limit: SpeedLimit) -> None:
    cluster.await_streaming(30)
    replica = next(name for name in DB if name != cluster.leader())
    frozen = [(replica, "patroni"), (PROXIES[0], "haproxy"), (PROXIES[0], "pgbouncer")]
    for host, name in frozen:
        cluster.sh(host, f"docker pause {name}")
    try:
        ran = cluster.kbpg("status")
    finally:
        for host, name in frozen:
            cluster.sh(host, f"docker unpause {name}")
    assert ran.code == 0, ran.output
    speed_limit(ran.seconds, BOUNDED)
    for said in (f"{replica} is not responding", f"HAProxy on {PROXIES[0]}", f"PgBouncer on {PROXIES[0]}"):
        assert said in ran.out
    cluster.await_streaming(60)


def test_partitioned_host_is_reported_as_unreachable(cluster: Lab, speed_limit: SpeedLimit) -> None:
    cluster.await_streaming(30)
    replica = next(name for name in DB if name != cluster.leader())
    drop = "iptables -I INPUT -i eth0 -j DROP; iptables -I OUTPUT -o eth0 -j DROP"
    back = "iptables -D INPUT -i eth0 -j DROP; iptables -D OUTPUT -o eth0 -j DROP"
    with undone(cluster, replica, drop, back):
        ran = cluster.kbpg("status")
    assert ran.code == 0, ran.output
    speed_limit(ran.seconds, BOUNDED)
    assert f"{replica} unreachable" in ran.out.splitlines()[0]
    cluster.await_streaming(60)


def test_cluster_without_a_primary_is_reported_as_down(cluster: Lab, speed_limit: SpeedLimit) -> None:
    try:
        cluster.everywhere("docker stop -t 30 patroni", DB)
        ran = cluster.kbpg("status")
    finally:
        cluster.everywhere("docker start patroni", DB)
    assert ran.code == 1, ran.output
    assert ran.out.startswith("down: no primary, Patroni is not responding on any host")
    speed_limit(ran.seconds, BOUNDED)
    cluster.await_streaming(90)


class Watch:
    """A running `status --watch --json`, whose documents are read as they arrive."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self._documents: Queue[dict[str, Any]] = Queue()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._documents.put(json.loads(line))

    def until(self, condition: Callable[[dict[str, Any]], bool], deadline: float, what: str) -> None:
        ends, last = time.monotonic() + deadline, None
        while time.monotonic() < ends:
            try:
                last = self._documents.get(timeout=max(0.1, ends - time.monotonic()))
            except Empty:
                break
            if condition(last):
                return
        pytest.fail(f"not within {deadline:g} s: {what}; last: {last and last['summary']}")


@pytest.mark.faults
def test_watch_survives_the_reboot_of_a_host(cluster: Lab) -> None:
    cluster.await_streaming(30)
    replica = next(name for name in DB if name != cluster.leader())

    def state(found: dict[str, Any]) -> str:
        return str(next(each["state"] for each in found["members"] if each["name"] == replica))

    with killed_on_exit(cluster.start("status", "--watch=1", "--json")) as process:
        watch = Watch(process)
        watch.until(lambda found: found["status"] == "healthy", 10, "healthy before the reboot")
        subprocess.run(["docker", "restart", "-t", "1", f"kbpg-{replica}"], check=True, capture_output=True)
        watch.until(
            lambda found: state(found) in ("unreachable", "late", "no answer"), 30, "the host is away"
        )
        watch.until(lambda found: state(found) == "streaming", 90, "the host is back")
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 0
