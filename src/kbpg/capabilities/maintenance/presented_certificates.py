"""Check with TLS handshakes that the running services present their host's certificate."""

import struct
from contextlib import closing
from dataclasses import dataclass

from kbpg.capabilities.monitoring.exporter_containers import host_exporters
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.rest import REQUEST_TIMEOUT
from kbpg.engine.transport.tunnel import fetch_peer_certificate
from kbpg.inventory.hosts import Host
from kbpg.inventory.pooler_processes import pooler_processes
from kbpg.services.docker import ContainersFact, is_container_running
from kbpg.services.layout import ETCD, HAPROXY, PATRONI, PGBOUNCER, repository_server_name

SSL_REQUEST = struct.pack("!ii", 8, 80877103)


@dataclass(frozen=True, order=True)
class Service:
    host: str
    container: str

    def __str__(self) -> str:
        return f"{self.container} on {self.host}"


@dataclass(frozen=True)
class Listener:
    container: str
    port: int
    needs_ssl_request: bool = False
    address: str | None = None


def find_stale_services(runtime: Runtime) -> list[Service]:
    """Return those that present another certificate, or none. A stopped container reads its own when it starts."""
    context = runtime.context
    stale = set()
    for host in context.inventory.hosts:
        listeners = _listeners(context, host)
        names = tuple(sorted({each.container for each in listeners}))
        containers = runtime.read(ContainersFact(names), host.name) if names else {}
        expected = context.pki.hosts[host.name].certificate.decode()
        for listener in listeners:
            may_run = containers is None or is_container_running(containers, listener.container)
            if may_run and _presented_certificate(runtime.hosts[host.name], listener) != expected:
                stale.add(Service(host.name, listener.container))
    return sorted(stale)


def _listeners(context: Context, host: Host) -> list[Listener]:
    inventory = context.inventory
    ports = inventory.ports
    found = []
    if inventory.is_db(host.name):
        found.append(Listener(PATRONI, ports.postgresql, needs_ssl_request=True))
        found.append(Listener(ETCD, ports.etcd))
    if inventory.repository_host and inventory.repository_host.name == host.name:
        found.append(Listener(repository_server_name(context), ports.backup))
    if inventory.tls.mode == "off":
        return found
    if inventory.is_db(host.name):
        found.append(Listener(PATRONI, ports.patroni))
    if inventory.is_proxy(host.name):
        found.append(Listener(HAPROXY, ports.stats))
        for process in pooler_processes(inventory.pgbouncer.processes):
            found.append(
                Listener(PGBOUNCER, ports.pgbouncer, needs_ssl_request=True, address=process.address)
            )
    if inventory.monitoring:
        found += [Listener(each.container, each.port) for each in host_exporters(context, host)]
    return found


def _presented_certificate(host: Reader, listener: Listener) -> str | None:
    assert host.trust is not None  # noqa: S101 (every session's hosts have it)
    try:
        with closing(host.open_tcp(listener.port, address=listener.address)) as stream:
            stream.settimeout(REQUEST_TIMEOUT)
            if listener.needs_ssl_request:
                stream.sendall(SSL_REQUEST)
                if stream.recv(1) != b"S":
                    return None
            return fetch_peer_certificate(stream, host.trust.ssl_context_with_client_cert, host.address)
    except OSError:
        return None
