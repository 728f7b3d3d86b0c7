"""How kbpg knows that a host's services are who they should be, and proves to them who it is.

While `tls` is being changed some of them speak TLS and others do not yet: what a service does not speak is found out,
and remembered. Everything travels through SSH to the host itself (or its own sockets), so without TLS it is not in
clear on any network; whoever speaks TLS must prove itself.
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


# --- What each hop speaks, for the inventory's `tls` and on the way from one mode to the other: pure ---
# A change of mode goes through a state in between, in which everybody accepts both (docs/adr/0020-tls-modes.md). It
# is the same state in both directions but for Patroni's REST API, which speaks what it spoke before until every
# HAProxy checks it both ways.


Mode = Literal["off", "require"]
DIRECTORY: Final = "tls"
"""Below each program's own directory of configuration, on the host and in its container."""
CA_FILE: Final = "ca.crt"
CERTIFICATE: Final = "server.crt"
KEY: Final = "server.key"
BUNDLE: Final = "server.pem"
"""Certificate and key in one file, as HAProxy reads them (its manual, 5.1, `crt`)."""
OLD_SUFFIX: Final = ".old"
"""Ends the name of a server that HAProxy checks in the mode that is on its way out."""


def other(mode: Mode) -> Mode:
    """Return the mode that a cluster comes from when it changes to `mode`."""
    return "off" if mode == "require" else "require"


@dataclass(frozen=True)
class TlsState:
    """What the hops speak: `mode`, or with `between` both, on the way there."""

    mode: Mode
    between: bool = False

    @property
    def tag(self) -> str:
        """Return what the files on the hosts say of themselves."""
        return f"from {other(self.mode)} to {self.mode}" if self.between else self.mode

    @property
    def rest(self) -> bool:
        """Return whether Patroni's REST API speaks TLS."""
        return (self.mode == "require") != self.between

    @property
    def checks(self) -> tuple[bool, ...]:
        """Return how HAProxy asks it: with TLS, without, or both ways."""
        return (False, True) if self.between else (self.mode == "require",)

    @property
    def hba(self) -> str:
        """Return the type of the lines in pg_hba.conf: `hostssl` refuses connections without TLS."""
        return "hostssl" if self.mode == "require" and not self.between else "host"

    @property
    def client(self) -> str:
        """Return what a server that clients come to asks of them (PgBouncer's client_tls_sslmode)."""
        return "allow" if self.between else {"off": "disable", "require": "require"}[self.mode]

    @property
    def pooler(self) -> str:
        """Return what PgBouncer asks of PostgreSQL (its server_tls_sslmode): a certificate of the cluster's.

        Not `verify-full`: it takes the whole list in `host=127.0.0.1,OTHER` for the name (seen with 1.24.1), and one
        address alone would not outlive this host's HAProxy. Behind HAProxy any db host is right anyway, and the
        authority signs nobody but this cluster's hosts.
        """
        return "prefer" if self.between else {"off": "disable", "require": "verify-ca"}[self.mode]

    @property
    def server(self) -> str:
        """Return what a client of PostgreSQL asks of it (libpq's sslmode)."""
        return "prefer" if self.between else {"off": "disable", "require": "verify-full"}[self.mode]


# --- The authority that services are checked against, and kbpg's own certificate ---


def directory_of(inventory: Inventory) -> Path:
    """Return where the certificates are on the controller: kbpg's own, or the user's."""
    return inventory.own_certificates_path or inventory.pki_path


def authority_file(inventory: Inventory) -> Path:
    """Return the file with the authority's certificate, for programs that take a path.

    Where a user's own is saved so that these could not read it (UTF-16, DER), it is a copy that they can.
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
    """The authority's certificate and kbpg's own, as files in `directory`; `mode` is what is expected.

    `authority`: the file with the authority's certificate, where it is another one than that in `directory`.
    `changing`: this run changes `tls`, so a service may rightly not speak as `mode` wants it.
    """

    directory: Path
    mode: Mode
    changing: bool = False
    authority: Path | None = None
    _spoken: dict[tuple[str, int], bool] = field(default_factory=dict)
    _clients: dict[bytes, ssl.SSLContext] = field(default_factory=dict, repr=False)

    @property
    def ca(self) -> Path:
        """Return the authority's certificate."""
        return self.authority or self.directory / certificate_file(CA)

    def speaks(self, host: str, port: int) -> bool:
        """Return whether a service is expected to speak TLS: as it did last, or as the inventory says."""
        return self._spoken.get((host, port), self.mode == "require") and self.ca.exists()

    def learn(self, host: str, port: int, speaks: bool) -> None:
        """Remember what a service speaks."""
        self._spoken[host, port] = speaks

    @property
    def client(self) -> ssl.SSLContext:
        """Return what verifies Patroni's REST API, and shows kbpg's own certificate. Raises `OSError`."""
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
        """Return what verifies a server, and shows no certificate: PgBouncer refuses one it did not ask for."""
        return self._verifying()

    def _verifying(self) -> ssl.SSLContext:
        """Return what verifies as PostgreSQL's and HAProxy's clients do, with every version of Python."""
        context = ssl.create_default_context(cafile=str(self.ca))
        context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST
        return context
