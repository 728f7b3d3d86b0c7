"""A TCP relay that lets pgBackRest outlast an SFTP server's limit on idle sessions.

pgBackRest's main process leaves its sessions idle while the workers copy files, and needs them again at the end.
Since 2.59 it reconnects if it reads the end of a connection, but not if a write fails first, or if the server has
closed only the SSH channel. The relay turns both into the end of the connection. It sees only encrypted bytes.
"""

from __future__ import annotations

import selectors
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Thread

from kbpg.common.wait import Poll

ADDRESS = "127.0.0.1"
RESPONSE_TIMEOUT = 60.0
"""Seconds for the server to respond, like pgBackRest's default io-timeout."""
BUFFER_BYTES = 1 << 18


@contextmanager
def relay_to(server: tuple[str, int]) -> Iterator[int]:
    """Yield a port on `ADDRESS` that leads to the server."""
    with socket.create_server((ADDRESS, 0)) as listener:
        Thread(target=_accept, args=(listener, server), daemon=True).start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)  # closing alone would not end `accept`


def _accept(listener: socket.socket, server: tuple[str, int]) -> None:
    with suppress(OSError):
        while True:
            client, _ = listener.accept()
            Thread(target=_serve, args=(client, server), daemon=True).start()


def _serve(client: socket.socket, address: tuple[str, int]) -> None:
    with client, suppress(OSError):
        with suppress(OSError), _connect(address) as server:
            _forward(client, server)
        client.shutdown(socket.SHUT_WR)
        while client.recv(BUFFER_BYTES):  # so that its writes succeed
            pass


def _connect(address: tuple[str, int]) -> socket.socket:
    """Retry as pgBackRest would."""
    return Poll(RESPONSE_TIMEOUT, 1.0).retry(
        lambda: socket.create_connection(address, RESPONSE_TIMEOUT), OSError
    )


def _forward(client: socket.socket, server: socket.socket) -> None:
    """Return when either side closes the connection, or the server does not respond to the client."""
    with selectors.DefaultSelector() as selector:
        for source, target in ((server, client), (client, server)):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(source, selectors.EVENT_READ, (source, target))
        timeout = None
        while ready := selector.select(timeout):
            for key, _ in ready:
                source, target = key.data
                if not (data := source.recv(BUFFER_BYTES)):
                    return
                target.sendall(data)
                timeout = RESPONSE_TIMEOUT if source is client else None
