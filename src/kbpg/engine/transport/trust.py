"""The TLS settings of each service, and how kbpg verifies services and authenticates to them.

While `tls` is being changed, some services use TLS and others do not yet, so kbpg detects and remembers the mode of
each. All traffic goes through SSH to the host itself (or its own sockets), so it is never unencrypted on a network,
even without TLS. A service that does use TLS must present a valid certificate.
"""

import hashlib
import ssl
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kbpg.common.local import STATE_DIRECTORY, EncodingError, create_state_directory, replace_file
from kbpg.credentials.certificate_store import LeafCertificate, certificate_file_name, normalize_pem
from kbpg.inventory.model import Inventory
from kbpg.inventory.services import Mode
from kbpg.inventory.types import CA, CLIENT
lazy from kbpg.credentials.certificates.handshake import load_into_ssl_context
lazy from kbpg.credentials.certificates.user_supplied import load_user_leaf

# --- TLS settings per mode ---
# A mode change passes through an intermediate state in which all services accept both (docs/adr/0020-tls-modes.md).
# That state is the same in both directions, except that Patroni's REST API keeps its old mode until every HAProxy
# checks it in both modes.


TLS_DIRECTORY: Final = "tls"
"""A subdirectory of each service's configuration directory, on the host and in its container."""
CERTIFICATE: Final = "server.crt"
KEY: Final = "server.key"
BUNDLE: Final = "server.pem"
"""Certificate and key in one file, as HAProxy reads them (its manual, 5.1, `crt`)."""
OLD_SUFFIX: Final = ".old"
"""The name suffix of the HAProxy servers that are checked in the old TLS mode."""


def opposite_tls_mode(mode: Mode) -> Mode:
    """Return the mode that a cluster comes from when it changes to `mode`."""
    return "off" if mode == "require" else "require"


@dataclass(frozen=True)
class TlsState:
    """The TLS mode of all connections: `mode`, or with `between` both modes, during the change to `mode`."""

    mode: Mode
    between: bool = False

    @property
    def config_comment(self) -> str:
        """Return the description of this state that is written into the configuration files."""
        return f"from {opposite_tls_mode(self.mode)} to {self.mode}" if self.between else self.mode

    @property
    def rest_api_uses_tls(self) -> bool:
        return (self.mode == "require") != self.between

    @property
    def health_check_tls_modes(self) -> tuple[bool, ...]:
        """Return how HAProxy checks Patroni: with TLS (True), without (False), or both."""
        return (False, True) if self.between else (self.mode == "require",)

    @property
    def hba_record_type(self) -> str:
        """Return the record type for pg_hba.conf. `hostssl` rejects connections without TLS."""
        return "hostssl" if self.mode == "require" and not self.between else "host"

    @property
    def pgbouncer_client_sslmode(self) -> str:
        return "allow" if self.between else {"off": "disable", "require": "require"}[self.mode]

    @property
    def pgbouncer_server_sslmode(self) -> str:
        """Return PgBouncer's server_tls_sslmode, which requires a certificate from the cluster's CA.

        Not `verify-full`: PgBouncer takes the whole list in `host=127.0.0.1,OTHER` for the name (seen with 1.24.1),
        and a single address would fail together with this host's HAProxy. Behind HAProxy any db host is acceptable
        anyway, and the CA signs only this cluster's hosts.
        """
        return "prefer" if self.between else {"off": "disable", "require": "verify-ca"}[self.mode]

    @property
    def libpq_sslmode(self) -> str:
        return "prefer" if self.between else {"off": "disable", "require": "verify-full"}[self.mode]


# --- CA and client certificate ---


def certificate_directory(inventory: Inventory) -> Path:
    """Return the certificate directory on the controller: the user's if configured, else kbpg's own."""
    return inventory.user_certificates_path or inventory.pki_path


def ca_certificate_file(inventory: Inventory) -> Path:
    """Return the CA certificate file, for programs that take a path.

    If the user's file is in a format that they cannot read (UTF-16, DER), this returns a converted copy.
    """
    file = certificate_directory(inventory) / certificate_file_name(CA)
    with suppress(OSError, EncodingError):
        data = file.read_bytes()
        clean = normalize_pem(data, file.suffix).encode()
        if data.replace(b"\r\n", b"\n").rstrip(b"\n") != clean.rstrip(b"\n"):
            copy = inventory.directory / STATE_DIRECTORY / f"ca-{hashlib.sha256(clean).hexdigest()[:12]}.crt"
            if not copy.exists():
                create_state_directory(copy.parent)
                replace_file(copy, clean, mode=0o644)
            return copy
    return file


@dataclass
class Trust:
    """The CA certificate and kbpg's client certificate, as files in `directory`. `mode` is the expected TLS mode.

    `authority`: the CA certificate file, if it is not the one in `directory`.
    `changing`: this run changes `tls`, so a service may legitimately still be in the other mode.
    `db_names`: if kbpg's own client certificate is lost, it presents that of one of these hosts.
    `renewed_client`: presented instead of the file, unless the command replaces its key.
    """

    directory: Path
    mode: Mode
    changing: bool = False
    authority: Path | None = None
    db_names: tuple[str, ...] = ()
    renewed_client: LeafCertificate | None = None
    _spoken: dict[tuple[str, int], bool] = field(default_factory=dict)
    _contexts: dict[bytes, ssl.SSLContext] = field(default_factory=dict, repr=False)
    _loading: threading.Lock = field(default_factory=threading.Lock, repr=False, compare=False)

    @classmethod
    def from_inventory(cls, inventory: Inventory) -> Trust:
        return cls(
            certificate_directory(inventory),
            inventory.tls.mode,
            authority=ca_certificate_file(inventory),
            db_names=tuple(host.name for site in inventory.sites for host in site.db),
        )

    @property
    def ca_file(self) -> Path:
        return self.authority or self.directory / certificate_file_name(CA)

    @property
    def client_name(self) -> str | None:
        """Return whose certificate kbpg presents; None if the directory has none."""
        names = (CLIENT, *self.db_names)
        return next((name for name in names if (self.directory / certificate_file_name(name)).exists()), None)

    def expects_tls(self, host: str, port: int) -> bool:
        """Return whether a service is expected to use TLS: as last observed, else as the inventory specifies."""
        return self._spoken.get((host, port), self.mode == "require") and self.ca_file.exists()

    def remember_tls_support(self, host: str, port: int, speaks: bool) -> None:
        self._spoken[host, port] = speaks

    @property
    def ssl_context_with_client_cert(self) -> ssl.SSLContext:
        """Return a context that verifies Patroni's REST API and presents kbpg's certificate. Raises `OSError`."""
        return self._ssl_context(self.client_name)

    def _ssl_context(self, client: str | None) -> ssl.SSLContext:
        # The command may replace the certificate or the CA after they were first used
        files = self.ca_file.read_bytes()
        if client:
            files += (self.directory / certificate_file_name(client)).read_bytes()
            files += self.renewed_client.certificate if self.renewed_client else b""
        with self._loading:  # all first requests start at once
            if files not in self._contexts:
                self._contexts[files] = self._new_ssl_context(client)
        return self._contexts[files]

    @property
    def ssl_context_without_client_cert(self) -> ssl.SSLContext:
        """Return a context without a client certificate: PgBouncer rejects one that it did not request."""
        return self._ssl_context(None)

    def _new_ssl_context(self, client: str | None) -> ssl.SSLContext:
        """Return a context that verifies like PostgreSQL's and HAProxy's clients, on every Python version."""
        context = ssl.create_default_context(cafile=str(self.ca_file))
        context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST
        if client:
            leaf = load_user_leaf(self.directory, client)
            if self.renewed_client and self.renewed_client.key == leaf.key:
                leaf = self.renewed_client
            load_into_ssl_context(context, leaf)
        return context
