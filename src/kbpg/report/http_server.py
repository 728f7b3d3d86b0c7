"""Serve the status page on the loopback interface, generating it on request."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from kbpg.errors import KbpgError, UsageError
from kbpg.report.status import page_scripts

LOOPBACK = "127.0.0.1"
ALLOWED_HOST_NAMES = frozenset({LOOPBACK, "localhost"})
"""Accepted values of the Host header. Any other name could be a DNS rebinding attack to read the page."""
REQUEST_TIMEOUT = 10.0
"""Seconds for a browser to send its request."""
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'; script-src "
)

PageRenderer = Callable[[], str]


def _content_security_policy(scripts: Sequence[str]) -> str:
    """Browsers may run only these scripts."""
    hashes = (b64encode(sha256(script.encode()).digest()).decode() for script in scripts)
    return _CONTENT_SECURITY_POLICY + " ".join(f"'sha256-{digest}'" for digest in hashes)


class _Server(ThreadingHTTPServer):
    def handle_error(self, request: Any, client_address: Any) -> None:
        """Do not print a traceback when a browser disconnects."""


class _Handler(BaseHTTPRequestHandler):
    server_version, sys_version = "kbpg", ""
    timeout = REQUEST_TIMEOUT

    def __init__(self, page: PageRenderer, policy: str, *args: Any) -> None:
        self._page = page
        self._policy = policy
        super().__init__(*args)

    def do_GET(self) -> None:
        """Respond with the page, or with an error in plain text."""
        names = [value.rpartition(":")[0] or value for value in self.headers.get_all("Host", ())]
        if len(names) != 1 or names[0].lower() not in ALLOWED_HOST_NAMES:
            self._respond(HTTPStatus.MISDIRECTED_REQUEST, f"invalid Host header: use {LOOPBACK}\n")
        elif self.path != "/":
            self._respond(HTTPStatus.NOT_FOUND, "not found: the status page is at /\n")
        else:
            try:
                text = self._page()
            except KbpgError as error:
                self._respond(HTTPStatus.SERVICE_UNAVAILABLE, "\n".join(error.lines()) + "\n")
            else:
                self._respond(HTTPStatus.OK, text)

    def _respond(self, status: HTTPStatus, text: str) -> None:
        kind = "text/html" if status is HTTPStatus.OK else "text/plain"
        body = text.encode("utf-8", "replace")
        self.send_response(status)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", self._policy)
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log."""


def serve_page(
    page: PageRenderer, port: int, ready: Callable[[str], None], section_names: Sequence[str] = ()
) -> None:
    """Serve the page on the loopback interface until an exception, such as KeyboardInterrupt.

    `ready` is called with the URL once the server is listening. Port 0 picks a free port. Raises `UsageError` if the
    port cannot be bound.
    """
    policy = _content_security_policy(page_scripts(section_names))
    try:
        server = _Server((LOOPBACK, port), partial(_Handler, page, policy))
    except OSError as error:
        raise UsageError(
            f"could not listen on port {port}: {(error.strerror or str(error)).lower()}",
            hint="choose another port with --serve PORT",
        ) from error
    with server:
        ready(f"http://{LOOPBACK}:{server.server_port}/")
        server.serve_forever()
