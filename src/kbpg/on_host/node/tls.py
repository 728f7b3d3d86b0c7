"""Let Patroni's REST API follow a replacement of the CA (docs/tls.md).

Patroni reads `cafile` again only together with a new certificate. And another site that has missed the replacement
could no longer verify this node, and so would not learn that it must fence itself.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

DIRECTORY = Path("/etc/patroni/tls")
CA_FILE = "ca.crt"
CERTIFICATE = "server.crt"
KEY = "server.key"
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


class RestCertificates:
    """It must be created before Patroni reads the CA."""

    def __init__(self) -> None:
        self._ca_at_start = _modified(CA_FILE)

    def prepare_handshake(self, connection: ssl.SSLSocket, *, from_other_site: bool) -> None:
        with suppress(OSError):  # the certificate and the key are being replaced
            context = self._choose_context(connection.context, from_other_site)
            if context is not connection.context:
                connection.context = context

    def _choose_context(self, patroni_context: ssl.SSLContext, from_other_site: bool) -> ssl.SSLContext:
        ca = _modified(CA_FILE)
        if from_other_site and (former := _modified(FORMER_CERTIFICATE)):
            return _load_context(FORMER_CERTIFICATE, FORMER_CERTIFICATE, former, ca)
        if ca == self._ca_at_start:
            return patroni_context
        # Patroni creates a new context for a new certificate
        return _load_context(CERTIFICATE, KEY, patroni_context, ca)
