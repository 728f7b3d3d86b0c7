"""TLS on top of a forwarded stream behaves like a socket."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.fakes.syslog_certificates import create_certificates

from kbpg.engine.transport.tunnel import wrap_with_tls

pytestmark = pytest.mark.external


@pytest.fixture
def stream(tmp_path):
    """A connection to a server that sends nothing."""
    create_certificates(tmp_path, "127.0.0.1")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    client = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    near, far = socket.socketpair()
    with ThreadPoolExecutor() as pool, near:
        accepted = pool.submit(server.wrap_socket, far, server_side=True)
        with wrap_with_tls(near, client, "127.0.0.1") as stream, accepted.result():
            yield stream


def test_a_read_times_out(stream):
    stream.settimeout(0.01)
    with pytest.raises(TimeoutError):
        stream.recv(1)


def test_a_read_after_a_shutdown_returns_eof(stream):
    stream.shutdown(socket.SHUT_RD)
    assert stream.recv(1) == b""
