"""Forwarded TCP connections: a local listener, a socket wrapper for SSH channels, and TLS on top of them."""

import contextlib
import io
import socket
import ssl
import struct
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, cast

from kbpg.common.errors import KbpgError
from kbpg.common.parallel import Task, join_tasks, run_in_background

# --- Local port forwarding ---


OpenRemoteEnd = Callable[[], socket.socket]
"""Opens the remote end of one connection. Raises `OSError` or `KbpgError` on failure."""

_LINGER_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER with a zero timeout: closing sends a reset, which signals "refused" better than an orderly close."""


DRAIN_TIMEOUT = 0.5
"""Seconds allowed on exit for pending data to arrive and for the server to disconnect."""


class PortForward:
    """A context manager that listens on the controller's 127.0.0.1, yields the port, and forwards its connections."""

    def __init__(self, dial: OpenRemoteEnd) -> None:
        self._dial = dial
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._near: set[socket.socket] = set()
        self._tasks: list[Task[None]] = []

    def __enter__(self) -> int:
        self._listener = socket.create_server(("127.0.0.1", 0))
        port: int = self._listener.getsockname()[1]
        self._start_task(self._accept_connections, self._listener)
        return port

    def __exit__(self, *exc: object) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes accept() on Linux
        self._listener.close()
        # Deliver the client's last data first: servers log a TLS session that ends without a close message
        self._shut_down_and_wait(self._near, socket.SHUT_RD, DRAIN_TIMEOUT)
        self._shut_down_and_wait(self._open, socket.SHUT_RDWR, 5.0)

    def _shut_down_and_wait(self, ends: set[socket.socket], how: int, seconds: float) -> None:
        with self._lock:
            for end in ends:
                with contextlib.suppress(OSError):
                    end.shutdown(how)
            tasks = self._tasks
        join_tasks(tasks, seconds)

    def _start_task(self, work: Callable[..., None], *args: socket.socket) -> None:
        with self._lock:
            self._tasks = [task for task in self._tasks if not task.done()]
            self._tasks.append(run_in_background(work, *args, unattended=True))

    def _accept_connections(self, listener: socket.socket) -> None:
        while True:
            try:
                near, _ = listener.accept()
            except OSError:
                return
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with self._lock:
                self._open.add(near)
                self._near.add(near)
            self._start_task(self._relay_connection, near)

    def _relay_connection(self, near: socket.socket) -> None:
        try:
            far = self._dial()
        except OSError, KbpgError:
            near.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
            self._close_sockets(near)
            return
        with self._lock:
            self._open.add(far)
        back = run_in_background(_copy_until_eof, far, near, unattended=True)
        _copy_until_eof(near, far)
        join_tasks([back])
        self._close_sockets(near, far)

    def _close_sockets(self, *ends: socket.socket) -> None:
        with self._lock:
            self._open.difference_update(ends)
            self._near.difference_update(ends)
        for end in ends:
            end.close()


def _copy_until_eof(source: socket.socket, sink: socket.socket) -> None:
    """Copy bytes until the source reaches EOF, then shut down the sink for writing."""
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


# --- Socket wrapper ---


class ChannelSocket(AbstractContextManager["ChannelSocket"]):
    """The socket methods that http.client and kbpg's own protocols need, on top of a paramiko channel.

    As with a socket, a file from `makefile` keeps the stream open after `close` until the file is closed too. A real
    socket would need two copying threads, with which an HTTP request takes 4.4 ms instead of 2.7 ms and twice the CPU
    time (measured on a 2-core machine, Python 3.11).
    """

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._files = 0
        self._closed = False

    def __exit__(self, *exc: object) -> None:
        self.close()

    def recv(self, size: int) -> bytes:
        """Return up to `size` bytes, or b"" at EOF. Raises `TimeoutError`."""
        return bytes(self._channel.recv(size))

    def recv_into(self, buffer: Any) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def send(self, data: Any) -> int:
        """Send some of `data` and return the number of bytes sent. Raises `BrokenPipeError`, `TimeoutError`."""
        try:
            sent = int(self._channel.send(bytes(data)))
        except TimeoutError:
            raise
        except OSError as exc:
            raise BrokenPipeError("connection is closed") from exc
        if not sent and len(data):
            raise BrokenPipeError("connection is closed")
        return sent

    def sendall(self, data: Any) -> None:
        """Send all of `data`. Raises `BrokenPipeError`, `TimeoutError`."""
        view = memoryview(data).cast("B")
        while view:
            view = view[self.send(view[:32704]) :]

    def makefile(self, mode: str) -> io.BufferedReader:
        """Return a binary file that reads from the stream. Only `mode` "rb" is supported."""
        self._files += 1
        return io.BufferedReader(socket.SocketIO(cast("socket.socket", self), "rb"))

    def settimeout(self, seconds: float | None) -> None:
        """Make reads and writes raise `TimeoutError` after `seconds`. None disables the timeout."""
        self._channel.settimeout(seconds)

    def shutdown(self, how: int) -> None:
        self._channel.shutdown(how)

    def close(self) -> None:
        """Close the stream once all files from `makefile` are closed."""
        self._closed = True
        if self._files == 0:
            self._channel.close()

    def _decref_socketios(self) -> None:
        """`socket.SocketIO` calls this when it is closed."""
        self._files -= 1
        if self._closed:
            self.close()


# --- TLS over a forwarded stream (Python's `ssl` can wrap only real sockets) ---


TLS_RECORD_SIZE = 1 << 14
"""The maximum size of a TLS record, in bytes (RFC 8446, 5.1)."""


def wrap_with_tls(stream: Any, context: ssl.SSLContext, name: str) -> ChannelSocket:
    """Start TLS on `stream`, and verify that the server's certificate matches `name` (a host name or an address).

    Raises `ssl.SSLCertVerificationError` on a mismatch, `ssl.SSLError` if the server does not use TLS, and `OSError`.
    """
    return ChannelSocket(_TlsChannel(stream, context, name))


def fetch_peer_certificate(stream: Any, context: ssl.SSLContext, name: str) -> str:
    """Return the server's verified certificate in PEM, and disconnect. Raises the same errors as `wrap_with_tls`."""
    channel = _TlsChannel(stream, context, name)
    channel.close()
    return ssl.DER_cert_to_PEM_cert(channel.peer_certificate)


class _TlsChannel:
    """A TLS stream with the paramiko channel methods that `ChannelSocket` needs."""

    def __init__(self, stream: Any, context: ssl.SSLContext, name: str) -> None:
        self._stream = stream
        self._received, self._to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._received, self._to_send, server_hostname=name)
        self._run_tls_operation(self._tls.do_handshake)
        self.peer_certificate = self._tls.getpeercert(binary_form=True) or b""

    def recv(self, size: int) -> bytes:
        try:
            return bytes(self._run_tls_operation(lambda: self._tls.read(size)))
        except ssl.SSLZeroReturnError, ssl.SSLEOFError:
            return b""

    def send(self, data: bytes) -> int:
        return int(self._run_tls_operation(lambda: self._tls.write(data)))

    def _run_tls_operation(self, work: Any) -> Any:
        """Run the TLS operation `work` to completion, sending and receiving records as it requires."""
        while True:
            try:
                done = work()
            except ssl.SSLWantReadError:
                self._flush()
                data = self._stream.recv(TLS_RECORD_SIZE)
                self._received.write(data) if data else self._received.write_eof()
                continue
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    self._flush()  # the alert that tells the other side why
                raise
            self._flush()
            return done

    def _flush(self) -> None:
        if self._to_send.pending:
            self._stream.sendall(self._to_send.read())

    def settimeout(self, seconds: float | None) -> None:
        self._stream.settimeout(seconds)

    def shutdown(self, how: int) -> None:
        self._stream.shutdown(how)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._tls.unwrap()
        with contextlib.suppress(OSError):
            self._flush()
        self._stream.close()
