"""Serve the status page on the loopback interface, generating it on request."""

import secrets
from base64 import b64encode
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from kbpg.cli.report.status import page_scripts
from kbpg.common.errors import KbpgError, UsageError, describe_os_error

LOOPBACK = "127.0.0.1"
ALLOWED_HOST_NAMES = frozenset({LOOPBACK, "localhost"})
"""Accepted values of the Host header. Any other name could be a DNS rebinding attack to read the page."""
REQUEST_TIMEOUT = 10.0
"""Seconds for a browser to send its request."""
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'; script-src "
)

TOKEN_PREFIX = "/?token="  # noqa: S105

PageRenderer = Callable[[bool], str]
"""Its argument is whether the request has the token. Every local user can connect, but only one sees the URL."""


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

    def __init__(self, page: PageRenderer, policy: str, token: str, *args: Any) -> None:
        self._page = page
        self._policy = policy
        self._token = token
        super().__init__(*args)

    def do_GET(self) -> None:
        names = [value.rpartition(":")[0] or value for value in self.headers.get_all("Host", ())]
        if len(names) != 1 or names[0].lower() not in ALLOWED_HOST_NAMES:
            self._respond(HTTPStatus.MISDIRECTED_REQUEST, f"invalid Host header: use {LOOPBACK}\n")
        elif self.path != "/" and not self.path.startswith(TOKEN_PREFIX):
            self._respond(HTTPStatus.NOT_FOUND, "not found: the status page is at /\n")
        else:
            token = self.path.removeprefix(TOKEN_PREFIX)
            try:
                text = self._page(secrets.compare_digest(token.encode(), self._token.encode()))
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
        self.send_header("Referrer-Policy", "no-referrer")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log."""


def serve_page(
    page: PageRenderer, port: int, ready: Callable[[str], None], section_names: Sequence[str] = ()
) -> None:
    """Serve the page on the loopback interface until an exception, such as KeyboardInterrupt.

    `ready` is called with the URL once the server is listening. It has a token if the page has sections, which may
    show statements. Port 0 picks a free port. Raises `UsageError` if the port cannot be bound.
    """
    policy = _content_security_policy(page_scripts(section_names))
    token = secrets.token_hex(16)
    try:
        server = _Server((LOOPBACK, port), partial(_Handler, page, policy, token))
    except OSError as error:
        raise UsageError(
            f"could not listen on port {port}: {describe_os_error(error)}",
            hint="choose another port with --serve PORT",
        ) from error
    with server:
        path = TOKEN_PREFIX + token if section_names else "/"
        ready(f"http://{LOOPBACK}:{server.server_port}{path}")
        server.serve_forever()
