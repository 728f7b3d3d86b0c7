"""A directory of real certificates, and helpers to inspect and break them."""

import socket
import ssl
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from tests.fakes.small_cluster import HOSTS
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.credentials.certificate_store import LeafCertificate, Pki, load, required_alt_names, write
from kbpg.credentials.certificates.cluster_ca import complete_pki
from kbpg.inventory.load import parse
from kbpg.inventory.model import Inventory

NOW = datetime(2026, 6, 1, 12, tzinfo=UTC)
DAY = timedelta(days=1)


def inventory(settings: str = "", hosts: str = HOSTS, path: str = "i.yaml") -> Inventory:
    return parse(f"cluster: {{name: kb}}\n{settings}\n{hosts}", path)


@dataclass
class Store:
    """Runs `complete` and `write` on a directory."""

    directory: Path

    def complete(
        self,
        now: datetime = NOW,
        *,
        cluster: Inventory | None = None,
        renew: bool = False,
        early: bool = True,
    ) -> Pki:
        names = required_alt_names(cluster or inventory())
        return complete_pki(load(self.directory), names, "kb", now=now, renew=renew, early=early)

    def run(self, now: datetime = NOW, *, cluster: Inventory | None = None, renew: bool = False) -> Pki:
        """Complete and write, as step 00 does."""
        pki = self.complete(now, cluster=cluster, renew=renew)
        write(pki, load(self.directory))
        return pki

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in sorted(self.directory.glob("*.*")) if path.is_file()}

    def changed(self, before: dict[str, bytes]) -> set[str]:
        after = self.files()
        return {name for name in {*before, *after} if before.get(name) != after.get(name)}


def parsed(pem: bytes) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem)


def handshake(
    server: LeafCertificate, trusted: bytes, name: str, directory: Path, client: LeafCertificate | None = None
) -> str | None:
    """Run a TLS handshake over a socket pair, as a client that trusts `trusted` and expects `name`.

    With `client`, the server requires a certificate from the same CA. Returns either side's error, or None.
    """
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _use(serving, server, directory / "server.pem")
    asking = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    asking.verify_flags |= ssl.VERIFY_X509_STRICT
    asking.load_verify_locations(cadata=trusted.decode())
    if client:
        serving.verify_mode = ssl.CERT_REQUIRED
        serving.load_verify_locations(cadata=trusted.decode())
        _use(asking, client, directory / "client.pem")
    here, there = socket.socketpair()
    refusals: list[str] = []

    def serve() -> None:
        try:
            with serving.wrap_socket(there, server_side=True) as stream:
                stream.sendall(stream.recv(1))
        except (ssl.SSLError, OSError) as error:
            refusals.append(f"server: {error}")

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        here.settimeout(HANG_TIMEOUT)
        with asking.wrap_socket(here, server_hostname=name) as stream:
            stream.sendall(b"?")
            if stream.recv(1) != b"?":
                refusals.append("client: the server hung up")
    except (ssl.SSLError, OSError) as error:
        refusals.insert(0, f"client: {error}")
    finally:
        here.close()
        thread.join()
    return "; ".join(refusals) or None


def _use(context: ssl.SSLContext, leaf: LeafCertificate, path: Path) -> None:
    path.write_bytes(leaf.certificate + leaf.key.reveal().encode())
    context.load_cert_chain(path)
