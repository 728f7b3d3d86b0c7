"""Which health check results close sessions. Runs next to a real HAProxy; the tests are in test_closing_sessions.py.

`python closing.py NAME` runs the function NAME. Node 1 is the primary, and nodes 2 and 3 are replicas.
"""

import contextlib
import http.server
import json
import socket
import sys
import time
from dataclasses import dataclass

from two_primaries import PROXY, Postgres, reload, serve, until

WRITES, READS = 5432, 5433
SETTLE = 2
"""Seconds in which a changed response has had its effects."""


@dataclass
class Node:
    role: str = "replica"
    state: str = "running"
    has_lock: bool = False
    delay: float = 0
    connections: int = 0


nodes = {1: Node("primary", has_lock=True), 2: Node(), 3: Node()}


class Patroni(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def setup(self):
        super().setup()
        nodes[self.server.node].connections += 1

    def do_GET(self):
        node = nodes[self.server.node]
        time.sleep(node.delay)
        serves_reads = (node.role, node.state) == ("replica", "running")
        body = json.dumps({"state": node.state, "role": node.role}).encode()
        self.send_response(200 if (node.has_lock if self.path == "/primary" else serves_reads) else 503)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def node_of(session):
    """Return the number of the node that answers, or None if the session was closed."""
    with contextlib.suppress(ConnectionError):
        session.sendall(b"8 bytes.")
        if answer := session.recv(8, socket.MSG_WAITALL):
            return answer[0]
    return None


def new_session(port):
    return socket.create_connection((PROXY, port))


def session_on(number, port):
    """Sessions on other nodes stay open, so that the one with the fewest connections is chosen next."""
    opened = []
    until(lambda: opened.append(new_session(port)) or node_of(opened[-1]) == number)
    return opened[-1]


def slow_primary():
    session = session_on(1, WRITES)
    nodes[1].delay = 5
    for _ in range(12):
        time.sleep(1)
        began = time.monotonic()
        assert node_of(session) == node_of(new_session(WRITES)) == 1
        assert time.monotonic() - began < 3, "a new connection was held"


def slow_primary_is_replaced():
    session = session_on(1, WRITES)
    nodes[1].delay = 60
    time.sleep(5)
    nodes[2] = Node("primary", has_lock=True)
    until(lambda: node_of(session) is None)
    assert node_of(new_session(WRITES)) == 2


def primary_loses_its_lock():
    session = session_on(1, WRITES)
    nodes[1].has_lock = False
    until(lambda: node_of(session) is None)


def slow_or_stale_replica(meanwhile=lambda: None):
    session = session_on(2, READS)
    meanwhile()
    for fault, seconds in ((Node(state="stale"), SETTLE), (Node(delay=5), 8)):
        nodes[2] = fault
        time.sleep(seconds)
        assert [node_of(each) for each in [new_session(READS) for _ in range(4)]] == [3] * 4
        assert node_of(session) == 2
    nodes[2] = Node(state="isolated")
    until(lambda: node_of(session) is None)


def slow_or_stale_replica_after_a_reload():
    slow_or_stale_replica(reload)


def promoted_replica():
    """Without the leader lock it gets no writers, and its readers must not become any."""
    session = session_on(2, READS)
    nodes[2].role = "primary"
    until(lambda: node_of(session) is None)


def unreachable_replica():
    session = session_on(2, READS)
    nodes[2].delay = 60
    servers[2].shutdown()
    servers[2].server_close()
    time.sleep(8)
    assert node_of(session) == 2, "it was closed before ttl"
    until(lambda: node_of(session) is None)


def poll_as_pgbouncer():
    with socket.create_connection(("127.0.0.1", READS)) as connection, connection.makefile() as answer:
        connection.sendall(b"kbpgpoll")
        return sorted(answer.readline().split())


def pgbouncer_stays_while_the_nodes_refuse_connections():
    assert poll_as_pgbouncer() == ["127.0.2.2", "127.0.2.3", "ready"]
    for number, server in servers.items():
        nodes[number] = Node(state="stopped")
        server.shutdown()
        server.server_close()
    time.sleep(5)
    assert poll_as_pgbouncer() == ["ready"]


def only_pgbouncer_alternates_between_replicas():
    def nodes_reached_from(address):
        sessions = [socket.create_connection((PROXY, READS), source_address=(address, 0)) for _ in range(40)]
        return [node_of(session) for session in sessions]

    assert nodes_reached_from("127.0.0.1") in ([2, 3] * 20, [3, 2] * 20)
    assert nodes_reached_from("127.0.3.1") in ([2] * 40, [3] * 40)


def checks_reuse_their_connections():
    time.sleep(SETTLE)
    before = sum(node.connections for node in nodes.values())
    time.sleep(5)  # about 80 checks
    assert sum(node.connections for node in nodes.values()) - before < 20


if __name__ == "__main__":
    servers = {number: serve(f"127.0.2.{number}", 8008, Patroni, number) for number in nodes}
    for number in nodes:
        serve(f"127.0.2.{number}", 5432, Postgres, number)
    print("start", flush=True)
    assert sys.stdin.readline()
    time.sleep(SETTLE)
    globals()[sys.argv[1]]()
