"""Syslog messages (RFC 5424) over TLS (RFC 5425)."""

from __future__ import annotations

import select
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kbpg.on_host.log_parsing.entries import Entry
from kbpg.on_host.log_parsing.formats import Level
from kbpg.on_host.log_shipping.settings import CA_FILE, CLIENT_FILE, Settings

CONNECT_TIMEOUT = 10.0
SEND_TIMEOUT = 60.0
MAX_TEXT_BYTES = 7600
"""With its header, a message fits the 8 kB that rsyslog accepts by default. A longer entry takes several."""
_REJECTION_DELAY = 0.5
"""Seconds within which a receiver's refusal is expected to arrive."""
_SEND_BUFFER_BYTES = 1 << 18
"""Small enough for a slow receiver to read it within `SEND_TIMEOUT`."""
_FACILITY_LOCAL0 = 16
_SEVERITIES = {Level.DEBUG: 7, Level.INFO: 6, Level.WARNING: 4, Level.ERROR: 3, Level.CRITICAL: 2}


def format_messages(entry: Entry, host: str, container: str) -> Iterator[bytes]:
    """Yield the entry with its passwords masked."""
    priority = _FACILITY_LOCAL0 * 8 + _SEVERITIES[entry.heading.level]
    time = f"{entry.time[:-4]}Z"  # at most microseconds
    header = f"<{priority}>1 {time} {host} {entry.service(container)} - - - ".encode()
    rest = entry.masked_text().encode(errors="replace")
    while rest:
        part = rest[:MAX_TEXT_BYTES].decode(errors="ignore").encode()  # whole characters
        yield header + part
        rest = rest[len(part) :]


def tls_context(directory: Path) -> ssl.SSLContext:
    """Return a context that verifies the receiver's certificate and name, and trusts only the given CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(directory / CA_FILE)
    if (directory / CLIENT_FILE).stat().st_size:
        context.load_cert_chain(directory / CLIENT_FILE)
    return context


@contextmanager
def confirmed_connection(settings: Settings, context: ssl.SSLContext) -> Iterator[ssl.SSLSocket]:
    """Raises `OSError` unless the receiver has read everything that the block has sent.

    Syslog has no acknowledgements, but the receiver sees TLS's close_notify only after all that precedes it.
    """
    with (
        socket.create_connection((settings.receiver, settings.port), CONNECT_TIMEOUT) as plain,
        context.wrap_socket(plain, server_hostname=settings.receiver) as connection,
    ):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        _require_open(connection)  # TLS 1.3 rejects a client certificate only after the handshake
        yield connection
        _close_in_order(connection)


def send(connection: ssl.SSLSocket, message: bytes) -> None:
    connection.sendall(b"%d %s" % (len(message), message))


def _close_in_order(connection: ssl.SSLSocket) -> None:
    """Send close_notify, and wait until the receiver answers or closes. With unread data, it would reset instead.

    The answer is read from the TCP socket, because `ssl` does not reliably tell a close from a reset.
    """
    _, writable, _ = select.select([], [connection], [], SEND_TIMEOUT)
    if not writable:
        raise TimeoutError("the receiver has stopped reading")
    _require_open(connection)
    connection.setblocking(False)
    try:
        connection.unwrap()
    except ssl.SSLError:
        connection.settimeout(SEND_TIMEOUT)
        socket.socket.recv(connection, _SEND_BUFFER_BYTES)


def _require_open(connection: ssl.SSLSocket) -> None:
    connection.settimeout(_REJECTION_DELAY)
    with suppress(TimeoutError):
        if not connection.recv(1):
            raise ConnectionError("the receiver closed the connection, or rejected the client certificate")
    connection.settimeout(SEND_TIMEOUT)
