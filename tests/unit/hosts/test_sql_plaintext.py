"""A password is never sent in cleartext to an unverified PostgreSQL server, whatever method it requests."""

import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import cast

import psycopg
import pytest
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.common.secret import Secret
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login

PASSWORD = "not-for-everybody"
WAYS_IN = {"cleartext": 3, "anybody": 0}
"""The codes of AuthenticationCleartextPassword and AuthenticationOk (PostgreSQL's manual, 55.7)."""


class Host:
    name, address, trust = "db-1", "192.0.2.1", None
    min_timeout = 0.0

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        return nullcontext(port)


class Listener:
    """Another server on the port. It has no TLS, requests authentication `kind`, and records all input."""

    def __init__(self, kind: str) -> None:
        self.kind, self.sent = kind, b""
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.thread = threading.Thread(target=self._serve, daemon=True)
        self.thread.start()

    @property
    def port(self) -> int:
        return int(self.listener.getsockname()[1])

    def _serve(self) -> None:
        stream, _ = self.listener.accept()
        with stream:
            stream.settimeout(HANG_TIMEOUT)
            assert struct.unpack("!ii", stream.recv(8)) == (8, 80877103)  # SSLRequest
            stream.sendall(b"N")
            stream.recv(4096)
            stream.sendall(b"R" + struct.pack("!ii", 8, WAYS_IN[self.kind]))
            if self.kind == "anybody":
                stream.sendall(b"Z" + struct.pack("!ic", 5, b"I"))
            while data := stream.recv(4096):
                self.sent += data


@pytest.fixture
def listener(request: pytest.FixtureRequest) -> Iterator[Listener]:
    made = Listener(request.param)
    yield made
    made.listener.close()


def connect(listener: Listener) -> psycopg.Connection[object]:
    login = Login("kb_admin", Secret(PASSWORD), listener.port, "postgres")
    return sql.connect_via_local_port(cast(Reader, Host()), login, listener.port)


@pytest.mark.parametrize("listener", ["cleartext"], indirect=True)
def test_cleartext_password_request_is_rejected(listener: Listener) -> None:
    with pytest.raises(psycopg.OperationalError, match="requested a cleartext password"):
        connect(listener)
    listener.thread.join(HANG_TIMEOUT)
    assert PASSWORD.encode() not in listener.sent


@pytest.mark.parametrize("listener", ["anybody"], indirect=True)
def test_trust_authentication_is_accepted(listener: Listener) -> None:
    """PgBouncer's console uses it for kbpg's login."""
    connect(listener).close()
    listener.thread.join(HANG_TIMEOUT)
    assert PASSWORD.encode() not in listener.sent
