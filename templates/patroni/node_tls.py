"""Let Patroni's REST API follow a replacement of the CA (docs/tls.md).

Patroni reads `cafile` again only together with a new certificate. And another site that has missed the replacement
could no longer verify this node, and so would not learn that it must fence itself.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

DIRECTORY = Path("/etc/patroni/tls")
CA_FILE, CERTIFICATE, KEY = "ca.crt", "server.crt", "server.key"
FORMER_CERTIFICATE = "former.pem"
"""This node's certificate and key from the former CA, for as long as the other site trusts only that."""


def _modified(name: str) -> int | None:
    try:
        return (DIRECTORY / name).stat().st_mtime_ns
    except OSError:
        return None


@lru_cache(maxsize=4)
def _load_context(certificate: str, key: str, *cache_key: object) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(DIRECTORY / CA_FILE))
    context.load_cert_chain(DIRECTORY / certificate, DIRECTORY / key)
    context.verify_mode = ssl.CERT_OPTIONAL  # as in patroni.yml; otherwise getpeercert() returns nothing
    return context


def extend_server(cls: Any) -> None:
    process_request, ca_at_start = cls.process_request_thread, _modified(CA_FILE)

    def choose_context(server: Any, patronis: ssl.SSLContext, address: str) -> ssl.SSLContext:
        site = server.patroni.config.get("kbpg", {}).get("site") or {}
        ca = _modified(CA_FILE)
        if address in site.get("peer_db", "").split() and (former := _modified(FORMER_CERTIFICATE)):
            return _load_context(FORMER_CERTIFICATE, FORMER_CERTIFICATE, former, ca)
        # Patroni creates a new context for a new certificate
        return patronis if ca == ca_at_start else _load_context(CERTIFICATE, KEY, patronis, ca)

    def process_with_current_files(server: Any, request: Any, client: tuple[str, int]) -> None:
        if isinstance(request, ssl.SSLSocket):  # its handshake has not begun
            with suppress(OSError):  # the certificate and the key are being replaced
                context = choose_context(server, request.context, client[0])
                if context is not request.context:
                    request.context = context
        process_request(server, request, client)

    cls.process_request_thread = process_with_current_files
