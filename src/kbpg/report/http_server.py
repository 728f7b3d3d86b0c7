"""One page for the browsers of this machine, made anew for each who looks."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from kbpg.errors import KbpgError, UsageError
from kbpg.report.status import script

LOOPBACK = "127.0.0.1"
NAMES = frozenset({LOOPBACK, "localhost"})
"""What a browser may call this machine. Another name is that of a site which has it point here, to read the page."""
PATIENCE = 10.0
"""Seconds for a browser to say what it wants."""
_POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'; script-src "

Page = Callable[[], str]


def _digest() -> str:
    """Return the digest of the one program that browsers may run."""
    return b64encode(sha256(script().encode()).digest()).decode()


class _Server(ThreadingHTTPServer):
    daemon_threads = True

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Say nothing of a browser that has gone away."""


class _Handler(BaseHTTPRequestHandler):
    server_version, sys_version = "kbpg", ""
    timeout = PATIENCE

    def __init__(self, page: Page, *args: Any) -> None:
        self._page = page
        super().__init__(*args)

    def do_GET(self) -> None:
        """Answer with the page, or with what is wrong in plain text."""
        names = [value.rpartition(":")[0] or value for value in self.headers.get_all("Host", ())]
        if len(names) != 1 or names[0].lower() not in NAMES:
            self._answer(HTTPStatus.MISDIRECTED_REQUEST, "text/plain", f"this is {LOOPBACK}\n")
        elif self.path != "/":
            self._answer(HTTPStatus.NOT_FOUND, "text/plain", "there is only /\n")
        else:
            try:
                text = self._page()
            except KbpgError as error:
                self._answer(HTTPStatus.SERVICE_UNAVAILABLE, "text/plain", "\n".join(error.lines()) + "\n")
            else:
                self._answer(HTTPStatus.OK, "text/html", text)

    def _answer(self, status: HTTPStatus, kind: str, text: str) -> None:
        body = text.encode("utf-8", "replace")
        self.send_response(status)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", f"{_POLICY}'sha256-{_digest()}'")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Say nothing."""


def serve(page: Page, port: int, ready: Callable[[str], None]) -> None:
    """Serve the page on loopback alone until an exception, such as that of Ctrl-C, ends it.

    `ready` is called with its address once it can be asked for. Port 0 is any that is free. Raises `UsageError` where
    the port cannot be had.
    """
    try:
        server = _Server((LOOPBACK, port), partial(_Handler, page))
    except OSError as error:
        raise UsageError(
            f"port {port} of this machine: {(error.strerror or str(error)).lower()}",
            hint="--serve PORT takes another one",
        ) from error
    with server:
        ready(f"http://{LOOPBACK}:{server.server_port}/")
        server.serve_forever()
