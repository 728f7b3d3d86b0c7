"""The TLS settings of each service, and how kbpg verifies services and authenticates to them.

While `tls` is being changed, some services use TLS and others do not yet, so kbpg detects and remembers the mode of
each. All traffic goes through SSH to the host itself (or its own sockets), so it is never unencrypted on a network,
even without TLS. A service that does use TLS must present a valid certificate.
"""

from __future__ import annotations

import hashlib
import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from kbpg.credentials.certificate_store import certificate_file, text_of
from kbpg.inventory.types import CA, CLIENT
from kbpg.local import STATE, EncodingError, replace_file

if TYPE_CHECKING:
    from kbpg.inventory.model import Inventory


# --- TLS settings per mode ---
# A mode change passes through an intermediate state in which all services accept both (docs/adr/0020-tls-modes.md).
# That state is the same in both directions, except that Patroni's REST API keeps its old mode until every HAProxy
# checks it in both modes.


Mode = Literal["off", "require"]
DIRECTORY: Final = "tls"
"""A subdirectory of each service's configuration directory, on the host and in its container."""
CA_FILE: Final = "ca.crt"
CERTIFICATE: Final = "server.crt"
KEY: Final = "server.key"
BUNDLE: Final = "server.pem"
"""Certificate and key in one file, as HAProxy reads them (its manual, 5.1, `crt`)."""
OLD_SUFFIX: Final = ".old"
"""The name suffix of the HAProxy servers that are checked in the old TLS mode."""


def other(mode: Mode) -> Mode:
    """Return the mode that a cluster comes from when it changes to `mode`."""
    return "off" if mode == "require" else "require"


@dataclass(frozen=True)
class TlsState:
    """The TLS mode of all connections: `mode`, or with `between` both modes, during the change to `mode`."""

    mode: Mode
    between: bool = False

    @property
    def tag(self) -> str:
        """Return the description of this state that is written into the configuration files."""
        return f"from {other(self.mode)} to {self.mode}" if self.between else self.mode

    @property
    def rest(self) -> bool:
        return (self.mode == "require") != self.between

    @property
    def checks(self) -> tuple[bool, ...]:
        """Return how HAProxy checks Patroni: with TLS (True), without (False), or both."""
        return (False, True) if self.between else (self.mode == "require",)

    @property
    def hba(self) -> str:
        """Return the record type for pg_hba.conf. `hostssl` rejects connections without TLS."""
        return "hostssl" if self.mode == "require" and not self.between else "host"

    @property
    def client(self) -> str:
        return "allow" if self.between else {"off": "disable", "require": "require"}[self.mode]

    @property
    def pooler(self) -> str:
        """Return PgBouncer's server_tls_sslmode, which requires a certificate from the cluster's CA.

        Not `verify-full`: PgBouncer takes the whole list in `host=127.0.0.1,OTHER` for the name (seen with 1.24.1),
        and a single address would fail together with this host's HAProxy. Behind HAProxy any db host is acceptable
        anyway, and the CA signs only this cluster's hosts.
        """
        return "prefer" if self.between else {"off": "disable", "require": "verify-ca"}[self.mode]

    @property
    def server(self) -> str:
        """Return the sslmode for PostgreSQL clients."""
        return "prefer" if self.between else {"off": "disable", "require": "verify-full"}[self.mode]


# --- CA and client certificate ---


def directory_of(inventory: Inventory) -> Path:
    """Return the certificate directory on the controller: the user's if configured, else kbpg's own."""
    return inventory.own_certificates_path or inventory.pki_path


def authority_file(inventory: Inventory) -> Path:
    """Return the CA certificate file, for programs that take a path.

    If the user's file is in a format that they cannot read (UTF-16, DER), this returns a converted copy.
    """
    file = directory_of(inventory) / certificate_file(CA)
    with suppress(OSError, EncodingError):
        data = file.read_bytes()
        clean = text_of(data, file.suffix).encode()
        if data.replace(b"\r\n", b"\n").rstrip(b"\n") != clean.rstrip(b"\n"):
            copy = inventory.directory / STATE / f"ca-{hashlib.sha256(clean).hexdigest()[:12]}.crt"
            if not copy.exists():
                copy.parent.mkdir(mode=0o700, exist_ok=True)
                replace_file(copy, clean, mode=0o644)
            return copy
    return file


@dataclass
class Trust:
    """The CA certificate and kbpg's client certificate, as files in `directory`. `mode` is the expected TLS mode.

    `authority`: the CA certificate file, if it is not the one in `directory`.
    `changing`: this run changes `tls`, so a service may legitimately still be in the other mode.
    """

    directory: Path
    mode: Mode
    changing: bool = False
    authority: Path | None = None
    _spoken: dict[tuple[str, int], bool] = field(default_factory=dict)
    _clients: dict[bytes, ssl.SSLContext] = field(default_factory=dict, repr=False)

    @property
    def ca(self) -> Path:
        return self.authority or self.directory / certificate_file(CA)

    def speaks(self, host: str, port: int) -> bool:
        """Return whether a service is expected to use TLS: as last observed, else as the inventory specifies."""
        return self._spoken.get((host, port), self.mode == "require") and self.ca.exists()

    def learn(self, host: str, port: int, speaks: bool) -> None:
        self._spoken[host, port] = speaks

    @property
    def client(self) -> ssl.SSLContext:
        """Return a context that verifies Patroni's REST API and presents kbpg's certificate. Raises `OSError`."""
        # Step 00 may replace an expired certificate after it was first used
        certificate = (self.directory / certificate_file(CLIENT)).read_bytes()
        if certificate not in self._clients:
            self._clients[certificate] = self._client()
        return self._clients[certificate]

    def _client(self) -> ssl.SSLContext:
        from kbpg.credentials.certificates import (
            own_leaf,  # imports cryptography
            show,
        )

        context = self._verifying()
        show(context, own_leaf(self.directory, CLIENT))
        return context

    @cached_property
    def anyone(self) -> ssl.SSLContext:
        """Return a context without a client certificate: PgBouncer rejects one that it did not request."""
        return self._verifying()

    def _verifying(self) -> ssl.SSLContext:
        """Return a context that verifies like PostgreSQL's and HAProxy's clients, on every Python version."""
        context = ssl.create_default_context(cafile=str(self.ca))
        context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST
        return context
