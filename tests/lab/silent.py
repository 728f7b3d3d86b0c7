"""Idle or half-finished connections to any port, like those of a port scanner or a monitoring probe.

Standalone: `python tests/lab/silent.py KIND COUNT SECONDS HOST:PORT...`, with COUNT connections per address.
"""

import argparse
import functools
import heapq
import selectors
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

KINDS = ("nothing", "half-request", "half-hello", "half-handshake", "half-request-in-tls")
HALF_REQUEST = b"GET /primary HTTP/1.1\r\nHost: "
AGAIN = 1.0
"""Seconds before reopening a connection that the server closed."""
TIMEOUT = 5.0
"""Seconds for connecting and for the TLS handshake."""


@functools.cache
def trusting() -> ssl.SSLContext:
    """Return a TLS context that accepts any certificate."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


@functools.cache
def client_hello() -> bytes:
    """Return a TLS ClientHello message."""
    sent = ssl.MemoryBIO()
    client = trusting().wrap_bio(ssl.MemoryBIO(), sent, server_hostname="patroni")
    try:
        client.do_handshake()
    except ssl.SSLWantReadError:
        return sent.read()
    raise AssertionError("a handshake with nobody")


def opened(address: tuple[str, int], kind: str) -> socket.socket:
    """Return a connection that has sent the partial request for its kind."""
    connection = socket.create_connection(address, TIMEOUT)
    if kind == "half-request-in-tls":
        connection = trusting().wrap_socket(connection)
        connection.sendall(HALF_REQUEST)
    elif kind != "nothing":
        hello = client_hello()
        connection.sendall({"half-request": HALF_REQUEST, "half-hello": hello[:40]}.get(kind, hello))
    connection.setblocking(False)
    return connection


def is_over(connection: socket.socket) -> bool:
    """Return whether the server has closed the connection. Any data is discarded."""
    try:
        return not connection.recv(65536)
    except BlockingIOError, ssl.SSLWantReadError:
        return False
    except OSError:
        return True


def hold(addresses: Sequence[tuple[str, int]], kind: str, count: int, seconds: float) -> dict[str, int]:
    """Hold idle connections to each address. Return how many were opened, closed by the server, and refused."""
    told = {"opened": 0, "ended": 0, "failed": 0}
    ends = time.monotonic() + seconds
    due = [(0.0, address) for address in addresses for _ in range(count)]
    with selectors.DefaultSelector() as selector:
        while (now := time.monotonic()) < ends:
            while due and due[0][0] <= now:
                _, address = heapq.heappop(due)
                try:
                    selector.register(opened(address, kind), selectors.EVENT_READ, address)
                    told["opened"] += 1
                except OSError:
                    told["failed"] += 1
                    heapq.heappush(due, (time.monotonic() + AGAIN, address))
            for key, _ in selector.select(0.1):
                assert isinstance(key.fileobj, socket.socket)
                if is_over(key.fileobj):
                    selector.unregister(key.fileobj)
                    key.fileobj.close()
                    told["ended"] += 1
                    heapq.heappush(due, (time.monotonic() + AGAIN, key.data))
        for key in list(selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket)
            key.fileobj.close()
    return told


@contextmanager
def silent(addresses: Sequence[tuple[str, int]], kind: str, count: int, seconds: float) -> Iterator[None]:
    """Hold idle connections from a subprocess during the block. The server must close each of them at least once."""
    where = [f"{host}:{port}" for host, port in addresses]
    argv = [sys.executable, str(Path(__file__)), kind, str(count), str(seconds), *where]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield
            out, _ = process.communicate(timeout=seconds + 60)
        finally:
            process.kill()
    print(out.strip())
    told = dict(zip(out.split()[1::2], map(int, out.split()[2::2]), strict=True))
    assert told["ended"] >= count * len(addresses), out


def main() -> None:
    """Hold idle connections, and print the counts."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("count", type=int)
    parser.add_argument("seconds", type=float)
    parser.add_argument("addresses", nargs="+", metavar="HOST:PORT")
    given = parser.parse_args()
    parts = [each.rsplit(":", 1) for each in given.addresses]
    told = hold([(host, int(port)) for host, port in parts], given.kind, given.count, given.seconds)
    print(given.kind, *(f"{name} {number}" for name, number in told.items()))


if __name__ == "__main__":
    main()
