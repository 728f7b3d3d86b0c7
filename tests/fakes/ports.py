"""Loopback ports for servers that a test starts as another process."""

import atexit
import socket


def reserved_port() -> int:
    """Return a port that refuses connections until a server with SO_REUSEADDR, such as sshd, listens on it.

    It stays bound until the tests exit. Otherwise the kernel could give it to a test in another worker.
    """
    holder = socket.socket()
    atexit.register(holder.close)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return int(holder.getsockname()[1])
