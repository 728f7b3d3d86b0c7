"""Alerts on lab hosts: a fault sends a notification, and nothing fires without a fault."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_interface
from pathlib import Path
from threading import Event, Thread
from typing import Any
from urllib.parse import quote

import psycopg
import pytest
from tests.lab.conftest import DB, PROXIES, Lab
from tests.lab.faults import MENDED_CABLE, cut, undone
from tests.lab.faults_patroni import lagging, startup_process

from kbpg.inventory.load import load

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(900)]

SERVER = "haproxy-01"
TARGETS = 2 * len(DB) + 2 * 2 + len(DB) + 2
"""Two exporters on each host, Patroni and HAProxy."""


@dataclass
class Receiver:
    """Collects Alertmanager's notifications: the status of each, and its alerts with their hosts."""

    url: str
    messages: list[tuple[str, frozenset[str]]] = field(default_factory=list)

    def told(self, status: str, alarm: str) -> bool:
        return any(status == said and alarm in alarms for said, alarms in self.messages)


@dataclass(frozen=True)
class Watched:
    """A cluster with Prometheus, its inventory, and the alert receiver."""

    lab: Lab
    inventory: Path
    receiver: Receiver

    def ask(self, query: str) -> list[dict[str, Any]]:
        """Query Prometheus on its own host, the only place where it is reachable."""
        url = f"http://127.0.0.1:9090/api/v1/query?query={quote(query)}"
        return list(json.loads(self.lab.sh(SERVER, f"curl -sf '{url}'"))["data"]["result"])

    def up(self) -> int:
        return len(self.ask("up == 1"))

    def fired(self, since: float) -> set[str]:
        """Return the alerts that have fired since this monotonic time."""
        found = self.ask(f'max_over_time(ALERTS{{alertstate="firing"}}[{time.monotonic() - since:.0f}s])')
        return {each["metric"]["alertname"] for each in found}


@pytest.fixture(scope="module")
def receiver(lab: Lab) -> Iterator[Receiver]:
    """A webhook on this machine, at its address in the lab's network."""
    here = str(next(ip_interface(f"{lab.addresses[SERVER]}/24").network.hosts()))
    found = Receiver("")

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            labels = [each["labels"] for each in message["alerts"]]
            alarms = frozenset(f"{each['alertname']} {each.get('host', '')}".strip() for each in labels)
            found.messages.append((message["status"], alarms))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

    with ThreadingHTTPServer((here, 0), Handler) as server:
        found.url = f"http://{here}:{server.server_port}/"
        Thread(target=server.serve_forever, daemon=True).start()
        yield found
        server.shutdown()


@pytest.fixture(scope="module")
def watched(lab: Lab, receiver: Receiver) -> Iterator[Watched]:
    file = lab.directory / "receivers.yaml"
    file.write_text(f"receivers:\n  - name: hook\n    webhook_configs: [{{url: '{receiver.url}'}}]\n")

    def monitored(settings: dict[str, Any]) -> None:
        settings["monitoring"] = {"server": SERVER, "receivers": file.name}

    path = lab.edited(lab.directory / "alarms.yaml", monitored)
    try:
        lab.apply(path, timeout=600)
        lab.await_streaming(60)
        found = Watched(lab, path, receiver)
        lab.until(lambda: found.up() == TARGETS, 60, "every target up")
        yield found
    finally:
        lab.apply()
        path.unlink()
        file.unlink()
    left = lab.everywhere("docker ps -a --format '{{.Names}}' | grep kbpg- || true; ls /opt/keybuzz")
    assert not [host for host, found in left.items() if "kbpg-" in found or "monitoring" in found]


def test_second_run_changes_nothing_and_web_interfaces_listen_only_on_localhost(watched: Watched) -> None:
    assert watched.lab.kbpg("plan", inventory=watched.inventory).code == 0
    listening = watched.lab.sh(SERVER, "ss -Hltn '( sport = :9090 or sport = :9093 or sport = :9094 )'")
    assert sorted(line.split()[3] for line in listening.splitlines()) == ["127.0.0.1:9090", "127.0.0.1:9093"]


def test_diagnose_reports_and_repairs_a_stopped_alertmanager(watched: Watched) -> None:
    watched.lab.sh(SERVER, "docker stop kbpg-alertmanager")
    found = json.loads(watched.lab.kbpg("diagnose", "--json", inventory=watched.inventory).out)["findings"]
    assert [(each["id"], each["host"]) for each in found if each["severity"] != "notice"] == [
        ("prometheus-container", SERVER)
    ]
    ran = watched.lab.kbpg("--yes", "diagnose", "--repair", inventory=watched.inventory)
    assert ran.code == 0, ran.output


def test_stopped_replica_sends_firing_and_resolved_notifications(watched: Watched) -> None:
    lab = watched.lab
    replica = next(host for host in DB if host != lab.leader())
    alarm = f"ReplicaMissing {replica}"
    lab.sh(replica, "docker stop patroni")
    try:
        lab.until(lambda: watched.receiver.told("firing", alarm), 240, alarm)
    finally:
        lab.sh(replica, "docker start patroni")
    lab.until(lambda: watched.receiver.told("resolved", alarm), 180, f"the end of {alarm}")
    assert {each for _, alarms in watched.receiver.messages for each in alarms} == {alarm}


@contextmanager
def behind(lab: Lab) -> Iterator[str]:
    """A replica that receives WAL but does not replay it."""
    replica = lagging(lab)
    try:
        yield replica
    finally:
        lab.sh(replica, startup_process("CONT"))


@contextmanager
def crowded(lab: Lab, share: float) -> Iterator[None]:
    """Clients that bypass PgBouncer and keep their connections. One is idle in a transaction."""
    with ExitStack() as stack:

        def connected() -> psycopg.Connection[Any]:
            return stack.enter_context(lab.connect(SERVER, 5432, admin=True, dbname="postgres"))

        first = connected()
        asked = "select current_setting('max_connections')::int, count(*) from pg_stat_activity"
        most, now = first.execute(asked).fetchone() or (0, 0)
        others = [connected() for _ in range(int(most * share) - now)]
        others[0].execute("begin")
        others[0].execute("select 1")
        yield


@contextmanager
def queue(lab: Lab, size: int) -> Iterator[None]:
    """Twice as many PgBouncer clients as the pool has connections, each running slow queries."""
    gone = Event()

    def work() -> None:
        while not gone.is_set():
            with suppress(psycopg.Error), lab.connect(SERVER, 6432) as connection:
                while not gone.is_set():
                    connection.execute("select pg_sleep(20 + 20 * random())")

    def served() -> int:
        return int(
            lab.one(SERVER, 5432, "select count(*) from pg_stat_activity where query like '%pg_sleep(20%'")
        )

    with ThreadPoolExecutor(2 * size) as pool:
        for _ in range(2 * size):
            pool.submit(work)
        try:
            lab.until(lambda: served() > size, 60, "a full pool")  # this query is one of them
            yield
        finally:
            gone.set()


@contextmanager
def off(*hosts: str) -> Iterator[None]:
    for host in hosts:
        subprocess.run(["docker", "kill", f"kbpg-{host}"], check=True, capture_output=True)
    try:
        yield
    finally:
        for host in hosts:
            subprocess.run(["docker", "start", f"kbpg-{host}"], check=True, capture_output=True)


def firing(watched: Watched) -> set[str]:
    found = (each["metric"] for each in watched.ask('ALERTS{alertstate="firing"}'))
    return {f"{labels['alertname']} {labels.get('host', '')}".strip() for labels in found}


def test_each_fault_fires_its_own_alert_until_it_is_fixed(watched: Watched) -> None:
    """All faults are injected at once, because alerts take minutes to fire. No other alert may fire."""
    lab = watched.lab
    lab.await_streaming(120)
    leader, other = lab.leader(), next(host for host in PROXIES if host != SERVER)
    blind = cut("OUTPUT -p tcp --dport 8008")
    pool = load(watched.inventory).pgbouncer
    expected = {
        f"ProxyDown {other}",
        f"ProxyWithoutLeader {other}",
        f"PoolerQueue {SERVER}",
        f"ConnectionsNearlyUsedUp {leader}",
        f"IdleTransaction {leader}",
    }
    with ExitStack() as stack:
        late = stack.enter_context(behind(lab))
        unwatched = next(host for host in DB if host not in (leader, late))
        expected |= {f"ReplicaLag {late}", f"TargetDown {unwatched}"}
        stack.enter_context(
            undone(lab, unwatched, "docker stop kbpg-host-metrics", "docker start kbpg-host-metrics")
        )
        stack.enter_context(undone(lab, other, "docker stop pgbouncer", "docker start pgbouncer"))
        stack.enter_context(undone(lab, other, blind, MENDED_CABLE))
        stack.enter_context(queue(lab, pool.pool_size + pool.reserve_pool_size))
        stack.enter_context(crowded(lab, 0.9))
        lab.until(lambda: firing(watched) >= expected, 540, "all alarms")
        assert firing(watched) == expected
    lab.until(lambda: not firing(watched), 300, "the end of all alarms")


def test_powered_off_hosts_fire_host_down_and_no_writes(watched: Watched) -> None:
    lab = watched.lab
    lab.await_streaming(120)
    gone = [host for host in DB if host != lab.leader()]
    expected = {"NoWrites", *(f"HostDown {host}" for host in gone)}
    with off(*gone):
        lab.until(lambda: firing(watched) >= expected, 300, "all alarms")
    lab.until(lambda: not firing(watched), 300, "the end of all alarms")


def test_switchover_fires_no_alert(watched: Watched) -> None:
    lab = watched.lab
    lab.await_streaming(60)
    before, told = time.monotonic(), len(watched.receiver.messages)
    ran = lab.kbpg("--yes", "switchover", inventory=watched.inventory)
    assert ran.code == 0, ran.output
    # The delay of the alert for a stopped replica, plus one scrape
    lab.until(lambda: time.monotonic() - before > 150, 200, "the time that alarms take")
    assert watched.fired(before) == set()
    assert [message for message in watched.receiver.messages[told:] if message[0] == "firing"] == []
