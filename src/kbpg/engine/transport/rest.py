"""A client for Patroni's REST API, over a TCP connection that the host opens."""

import http.client
import json
import socket
import ssl
from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from kbpg.common.secret import Secret, mask_secret_settings
from kbpg.engine.transport.host import Reader, journaled_change
from kbpg.engine.transport.tunnel import fetch_peer_certificate, wrap_with_tls

REQUEST_TIMEOUT = 5.0
"""Seconds per request. Patroni responds from memory, so a slower response indicates a problem."""

PATRONI_HANDSHAKE_TIMEOUT = 2.0
"""Seconds until Patroni closes a connection whose TLS handshake a slow sshd has not relayed (patroni/api.py)."""

PLAIN_HTTP_TO_TLS_ERROR = "HTTP request to an HTTPS server"
"""The plain-text reply of a Go HTTPS server, such as an exporter, to a client without TLS (net/http, server.go)."""


class TlsRequired(OSError):
    """The server on Patroni's port does not use TLS although it should, so the password was not sent."""

    def __init__(self, why: object) -> None:
        super().__init__(
            f"the server does not use TLS although TLS is required, so the password was not sent ({why})"
        )


@dataclass(frozen=True)
class Response:
    """The HTTP status and the decoded JSON body, or the text if the body is not JSON."""

    status: int
    body: Any


class _TunnelledConnection(http.client.HTTPConnection):
    def __init__(
        self,
        reader: Reader,
        port: int,
        timeout: float,
        tls: ssl.SSLContext | None,
        address: str | None = None,
    ) -> None:
        super().__init__(address or reader.address, port, timeout=timeout)
        self._reader = reader
        self._tls = tls
        self._address = address
        self.proven = False

    def connect(self) -> None:
        timeout = self.timeout if self.timeout is not None else REQUEST_TIMEOUT
        stream = self._reader.open_tcp(self.port, address=self._address, timeout=timeout)
        stream.settimeout(timeout)
        if self._tls:
            try:
                stream = cast("socket.socket", wrap_with_tls(stream, self._tls, self.host))
                self.proven = True
            except BaseException:
                stream.close()
                raise
        self.sock = stream


def open_connection(
    reader: Reader, address: str, port: int, timeout: float, tls: ssl.SSLContext | None
) -> http.client.HTTPConnection:
    """Return a connection from the host to a server outside the cluster."""
    return _TunnelledConnection(reader, port, timeout, tls, address)


def open_tls_connection(
    reader: Reader, port: int, timeout: float, address: str | None = None
) -> http.client.HTTPConnection:
    """Return a connection to a service that always requires TLS and a client certificate. Raises `OSError`.

    With `address`, the host connects to the service on that other host.
    """
    if reader.trust is None:
        raise OSError("kbpg has no certificates")
    return _TunnelledConnection(reader, port, timeout, reader.trust.ssl_context_with_client_cert, address)


def request(
    reader: Reader,
    method: str,
    port: int,
    path: str,
    body: Any = None,
    *,
    login: tuple[str, Secret] | None = None,
    in_clear: Callable[[], bool] = lambda: False,
    timeout: float = REQUEST_TIMEOUT,
    anyway: bool = False,
) -> Response:
    """Send a request to the REST API on `reader`. `body` is sent as JSON, and `login` authenticates unsafe methods.

    Unsafe requests are recorded in the journal, without setting values that may be secret. They are not sent if the
    host's lock was lost, unless `anyway` is set. With `tls: require`, a login is sent without TLS only if
    `in_clear()` allows it: a local user may have taken over the port while Patroni is down. Raises `OSError`
    (refused, timed out, `TlsRequired`), `http.client.HTTPException` or `HostError`.
    """
    text = None if body is None else json.dumps(body)
    if method == "GET":
        return _send_request(reader, method, port, path, text, login, in_clear, timeout)
    shown_body = [] if body is None else [json.dumps(mask_secret_settings(body))]
    with journaled_change(reader, (method, path, *shown_body), anyway=anyway) as note:
        answer = _send_request(reader, method, port, path, text, login, in_clear, timeout)
        note.status = 0 if answer.status < 300 else f"HTTP {answer.status}"
        return answer


def _send_request(
    reader: Reader,
    method: str,
    port: int,
    path: str,
    body: str | None,
    login: tuple[str, Secret] | None,
    in_clear: Callable[[], bool],
    timeout: float,
) -> Response:
    headers = {"Content-Type": "application/json"}
    if login:
        user, password = login
        token = b64encode(f"{user}:{password.reveal()}".encode()).decode()
        headers["Authorization"] = f"Basic {token}"
    trust = reader.trust
    secure = trust is not None and trust.expects_tls(reader.name, port)

    def requires_tls() -> bool:
        return bool(login and trust and trust.mode == "require" and not in_clear())

    # An earlier plain-text reply may have come from another process
    if trust and not secure and requires_tls():
        if not trust.ca_file.exists():
            raise TlsRequired(f"{trust.ca_file} is missing")
        secure = True
    for last in (False, True):
        connection = _TunnelledConnection(
            reader, port, timeout, trust.ssl_context_with_client_cert if trust and secure else None
        )
        try:
            connection.request(method, path, body, headers)
            status, text = _read_response(connection, secure)
            break
        except (ssl.SSLError, http.client.BadStatusLine, ConnectionResetError) as error:
            # The server is in the other TLS mode, because `tls` is being changed. It has not processed the request.
            if (
                last
                or trust is None
                or not trust.ca_file.exists()
                or isinstance(error, ssl.SSLCertVerificationError)
            ):
                raise
            if secure and requires_tls():
                if connection.proven:
                    raise
                raise TlsRequired(error) from error
            trust.remember_tls_support(reader.name, port, secure := not secure)
        finally:
            connection.close()
    try:
        return Response(status, json.loads(text))
    except ValueError:
        return Response(status, text)


def _read_response(connection: http.client.HTTPConnection, secure: bool) -> tuple[int, str]:
    """Return the status and text. Raises `BadStatusLine` if the server replies that it requires TLS."""
    answer = connection.getresponse()
    text = answer.read().decode("utf-8", "replace")
    if not secure and answer.status == 400 and PLAIN_HTTP_TO_TLS_ERROR in text:
        raise http.client.BadStatusLine(text.strip())
    return answer.status, text


def fetch_server_certificate(reader: Reader, port: int) -> str | None:
    """Return the PEM certificate that the REST API on `reader` presents, or None if it does not use TLS.

    Raises `OSError` if it does not respond, or presents a certificate from another CA.
    """
    if reader.trust is None:
        return None
    stream = reader.open_tcp(port, timeout=REQUEST_TIMEOUT)
    try:
        stream.settimeout(REQUEST_TIMEOUT)
        return fetch_peer_certificate(stream, reader.trust.ssl_context_with_client_cert, reader.address)
    except ssl.SSLCertVerificationError:
        raise
    except ssl.SSLError, ConnectionResetError:
        return None
    finally:
        stream.close()
