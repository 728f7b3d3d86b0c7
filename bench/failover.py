"""Measure what PgBouncer clients see when the primary changes, on a running lab.

    script/bench failover .lab/inventory.yaml kill power-off partition switchover

Eight clients insert rows through port 6432 of both proxies, and reconnect 50 ms after an error. Each run reports the
most errors and the longest time without a commit of any client. The exit code is 1 if an acknowledged row is missing.
"""

import argparse
import json
import statistics
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import psycopg

from kbpg.common.wait import Poll
from kbpg.drills.host_faults import is_lab_inventory, power_control_commands
from kbpg.drills.lab.docker import PREFIX, docker
from monitored import Monitored

CLIENTS = 8
RECONNECT = 0.05
THINK_TIME = 0.005
TIMEOUT = 180.0


class Client(threading.Thread):
    """Inserts one row per transaction until `stopping` is set."""

    def __init__(self, number: int, connect: Callable[[], psycopg.Connection[Any]]) -> None:
        super().__init__(daemon=True)
        self.number, self._connect, self.stopping = number, connect, threading.Event()
        self.acknowledged = set[int]()
        self.errors = list[str]()
        self.last_commit, self.longest_wait = float("-inf"), 0.0

    def run(self) -> None:
        """Insert rows, and record errors and waits."""
        row = 0
        while not self.stopping.is_set():
            try:
                with self._connect() as connection:
                    while not self.stopping.wait(THINK_TIME):
                        row += 1
                        connection.execute("insert into bench_failover values (%s, %s)", (self.number, row))
                        self.acknowledged.add(row)
                        self.longest_wait = max(self.longest_wait, time.monotonic() - self.last_commit)
                        self.last_commit = time.monotonic()
            except psycopg.Error as error:
                self.errors.append(str(error).strip().splitlines()[0].rpartition("FATAL:  ")[2])
                time.sleep(RECONNECT)


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Raise SystemExit if `condition` does not become true."""
    if not any(condition() for _ in Poll(TIMEOUT, 0.2)):
        raise SystemExit(f"timed out waiting for {what}")


def await_commits(clients: list[Client]) -> None:
    """Wait until every client has committed a row a second from now."""
    after = time.monotonic() + 1
    wait_until(lambda: all(each.last_commit > after for each in clients), "commits")


@contextmanager
def kill(_: Monitored, primary: str) -> Iterator[None]:
    """Kill all processes of the host; its kernel closes their connections."""
    docker("kill", PREFIX + primary)
    try:
        yield
    finally:
        docker("start", PREFIX + primary)


@contextmanager
def power_off(cluster: Monitored, primary: str) -> Iterator[None]:
    """Switch the host off as the drill `leader-poweroff` does; no connection is closed."""
    off, on = power_control_commands(cluster.inventory, primary, lab=True)
    subprocess.run(off, check=True, capture_output=True)
    try:
        yield
    finally:
        subprocess.run(on, check=True, capture_output=True)


@contextmanager
def partition(cluster: Monitored, primary: str) -> Iterator[None]:
    """Drop all packets between the host and the rest of the cluster."""
    peers = ",".join(str(host.address) for host in cluster.inventory.hosts if host.name != primary)
    rules = f"iptables $0 INPUT -s {peers} -j DROP && iptables $0 OUTPUT -d {peers} -j DROP"
    docker("exec", PREFIX + primary, "sh", "-c", rules, "-I")
    try:
        yield
    finally:
        docker("exec", PREFIX + primary, "sh", "-c", rules, "-D")


@contextmanager
def switchover(cluster: Monitored, _: str) -> Iterator[None]:
    """Run `kbpg switchover`."""
    done = cluster.kbpg("switchover")
    if done.returncode:
        raise SystemExit(done.stderr)
    print(*(line.strip() for line in done.stderr.splitlines() if "after PAUSE" in line))
    yield


EVENTS: dict[str, Callable[[Monitored, str], AbstractContextManager[None]]] = {
    "kill": kill,
    "power-off": power_off,
    "partition": partition,
    "switchover": switchover,
}


def measure(cluster: Monitored, event: str, clients: list[Client]) -> tuple[int, float]:
    """Run the event once on a healthy cluster; return the most errors and the longest wait of a client."""
    wait_until(lambda: not cluster.trouble(), "a healthy cluster")
    primary = json.loads(cluster.kbpg("status", "--json").stdout)["leader"]
    await_commits(clients)
    for client in clients:
        client.errors, client.longest_wait = [], 0.0
    with EVENTS[event](cluster, primary):
        await_commits(clients)
    errors, wait = max(len(each.errors) for each in clients), max(each.longest_wait for each in clients)
    messages = dict(Counter(text for each in clients for text in each.errors))
    print(f"{event} of {primary}: {errors} errors, {wait:.2f} s {messages or ''}", flush=True)
    return errors, wait


def main() -> None:
    """Print every run and a summary for each event."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("inventory", type=Path)
    parser.add_argument("events", nargs="+", choices=EVENTS)
    parser.add_argument("--runs", type=int, default=10)
    arguments = parser.parse_args()
    cluster = Monitored(arguments.inventory)
    if not is_lab_inventory(cluster.inventory):
        raise SystemExit("this benchmark runs only on a lab")
    uri, proxies = cluster.kbpg("uri", "--show-password").stdout.strip(), cluster.inventory.proxies

    def connector(number: int) -> Callable[[], psycopg.Connection[Any]]:
        host, port = str(proxies[number % len(proxies)].address), cluster.inventory.ports.pgbouncer
        return lambda: psycopg.connect(uri, host=host, port=port, autocommit=True)

    with connector(0)() as connection:
        connection.execute("drop table if exists bench_failover")
        connection.execute("create table bench_failover (client int, n int)")
    clients = [Client(number, connector(number)) for number in range(CLIENTS)]
    for client in clients:
        client.start()
    for event in arguments.events:
        errors, waits = zip(*(measure(cluster, event, clients) for _ in range(arguments.runs)), strict=True)
        print(
            f"{event}: at most {max(errors)} errors per client; "
            f"wait: median {statistics.median(waits):.2f} s, worst {max(waits):.2f} s"
        )
    for client in clients:
        client.stopping.set()
        client.join()
    acknowledged = {(each.number, row) for each in clients for row in each.acknowledged}
    with connector(0)() as connection:
        lost = acknowledged.difference(connection.execute("select * from bench_failover"))
        connection.execute("drop table bench_failover")
    print(f"{len(lost)} of {len(acknowledged)} acknowledged rows lost")
    raise SystemExit(bool(lost))


if __name__ == "__main__":
    main()
