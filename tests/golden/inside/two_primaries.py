"""Scenarios with two primaries. Runs next to a real HAProxy; the tests are in test_two_primaries.py.

`python two_primaries.py NAME` runs the function NAME. Each fake PostgreSQL answers every byte with its node's number.
"""

import contextlib
import http.server
import socket
import socketserver
import sys
import threading
import time

PROXY = "127.0.2.11"
primaries = {1}
headers = {}
writes = []
"""The node that received each write, in order."""


class Patroni(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        primary = self.server.node in primaries and self.path == "/primary"
        self.send_response(200 if primary else 503)
        for header in headers.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(b'{"role": "primary"}' if primary else b'{"role": "replica"}')

    def log_message(self, *_):
        pass


class Postgres(socketserver.BaseRequestHandler):
    def handle(self):
        while message := self.request.recv(1):
            if message == b"w":
                writes.append(self.server.node)
            self.request.sendall(bytes([self.server.node]))


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

    def handle_error(self, *_):
        pass


def serve(address, port, handler, node):
    server = Server((address, port), handler)
    server.node = node
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def client(writes_per_session):
    while True:
        with contextlib.suppress(OSError), socket.create_connection((PROXY, 5432)) as session:
            for message in [b"l", *[b"w"] * writes_per_session]:
                session.sendall(message)
                if not session.recv(1):
                    break
                time.sleep(0.01)
        time.sleep(0.01)


def until(condition):
    ends = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < ends, f"timed out; the last writes went to {writes[-20:]}"
        time.sleep(0.02)


def ask(address, request):
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect(address)
        stream.sendall(request)
        return stream.recv(4096)


def reload():
    """Let the test reload HAProxy."""
    print("reload", flush=True)
    assert sys.stdin.readline()


def is_quiet():
    before = len(writes)
    time.sleep(1.5)
    return len(writes) == before


def second_primary(meanwhile=lambda: None):
    until(lambda: len(writes) > 50)
    meanwhile()
    primaries.add(2)
    until(is_quiet)
    meanwhile()
    assert is_quiet()
    assert set(writes) == {1}
    primaries.remove(1)
    until(lambda: writes.count(2) > 50)
    assert writes == sorted(writes)


def second_primary_and_reloads():
    second_primary(reload)


def sudden_change_after_a_reload():
    """The old primary keeps its sessions, which belong to the old worker."""
    until(lambda: len(writes) > 50)
    reload()
    primaries.symmetric_difference_update({1, 2})
    until(lambda: writes.count(2) > 200)
    assert writes == sorted(writes)


def start_with_two_primaries():
    until(lambda: readiness() == 200)
    assert is_quiet()
    assert not writes
    primaries.remove(2)
    until(lambda: writes)


def readiness():
    with contextlib.suppress(OSError, ValueError):
        return int(ask(b"\0kbpg-readiness".ljust(108, b"\0"), b"GET / HTTP/1.0\r\n\r\n")[9:12])
    return None


def start_as_a_removed_proxy():
    seen = []
    until(lambda: seen.append(readiness()) or seen.count(504) > 75)
    assert 200 not in seen
    assert not writes
    headers["Kbpg-Proxies"] += f" {PROXY}"
    until(lambda: readiness() == 200 and writes)


if __name__ == "__main__":
    scenario = globals()[sys.argv[1]]
    if scenario is start_with_two_primaries:
        primaries.add(2)
    if scenario is start_as_a_removed_proxy:
        headers["Kbpg-Proxies"] = f"{PROXY}0 127.0.2.12"
    for number in (1, 2, 3):
        serve(f"127.0.2.{number}", 8008, Patroni, number)
        serve(f"127.0.2.{number}", 5432, Postgres, number)
    serve("127.0.0.1", 6432, Postgres, ord("N"))  # what the health check expects of PgBouncer
    for length in (1, 1, 100_000):
        threading.Thread(target=client, args=(length,), daemon=True).start()
    print("start", flush=True)
    assert sys.stdin.readline()
    scenario()
