"""The methods of Patroni that kbpg replaces on every node. docs/patroni.md explains why no setting does the same."""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Callable
from typing import Any

from patroni.__main__ import Patroni
from patroni.api import RestApiHandler, RestApiServer, check_access
from patroni.dcs import Cluster, Leader, Member, RemoteMember
from patroni.ha import Ha, _MemberStatus
from patroni.postgresql import Postgresql

from kbpg.on_host.node import commit_wait, rest
from kbpg.on_host.node.adapter.features import Features
from kbpg.on_host.node.adapter.node import Document, Node
from kbpg.on_host.node.adapter.patching import HookSet
from kbpg.on_host.node.adapter.rewind import space_shortage
from kbpg.on_host.node.adapter.rivals import find_rivals, without_unsure_positions
from kbpg.on_host.node.adapter.settings import Settings
from kbpg.on_host.node.extension import Extension
from kbpg.on_host.node.log_marker import LogMarker
from kbpg.on_host.node.monitor import Monitor
from kbpg.on_host.node.probes import Clock
from kbpg.on_host.node.replica import ReplicaMonitor
from kbpg.on_host.node.threads import run_essential
from kbpg.on_host.node.tls import RestCertificates

HOOKS = HookSet()


class Process:
    """What the hooks share. A process runs one Patroni, whose REST API starts after `Ha` has been created."""

    replica_only: bool
    features: Features
    certificates: RestCertificates
    extension: Extension
    replica: ReplicaMonitor
    """Only if `replica_only`."""


process = Process()


def install(features: Features, *, replica_only: bool) -> None:
    process.replica_only = replica_only
    process.features = features
    process.certificates = RestCertificates()
    HOOKS.install()
    for name, endpoint in ENDPOINTS.items():
        setattr(RestApiHandler, name, endpoint)
    # Responses would wait for a delayed ACK, and a switchover needs several
    RestApiHandler.disable_nagle_algorithm = True


# --- The HA loop ---


@HOOKS.replaces(Ha, Ha.__init__)
def start_extension(ha: Ha, original: Callable[[Patroni], None], patroni: Patroni) -> None:
    original(patroni)
    node = Node(ha)
    if process.replica_only:
        process.replica = ReplicaMonitor(node, Clock())
        process.extension = Extension(node, process.replica)
    else:
        process.extension = Extension(node, Monitor(node, Clock()))
    process.extension.start()
    LogMarker(node).start()


@HOOKS.replaces(Ha, Ha.run_cycle)
def run_cycle(_: Ha, original: Callable[[], str]) -> str:
    process.features.install_enabled(process.extension.node.settings)
    return process.extension.run_cycle(original)


@HOOKS.replaces(Ha, Ha.touch_member)
def touch_member(_: Ha, original: Callable[[], bool]) -> bool:
    return process.extension.publish_status(original)


@HOOKS.replaces(Ha, Ha.is_healthiest_node)
def is_healthiest_node(_: Ha, original: Callable[[], bool]) -> bool:
    return process.extension.may_take_lock(original)


@HOOKS.replaces(Ha, Ha.process_manual_failover_from_leader)
def step_down(_: Ha, original: Callable[[], str | None]) -> str | None:
    return process.extension.requests.step_down(original)


@HOOKS.replaces(Ha, Ha.fetch_nodes_statuses)
def fetch_nodes_statuses(
    ha: Ha, original: Callable[[list[Member]], list[_MemberStatus]], members: list[Member]
) -> list[_MemberStatus]:
    statuses = original(members)
    if ha.sync_mode_is_active():
        statuses = without_unsure_positions(statuses)
    process.extension.election.rivals = find_rivals(statuses)
    return statuses


@HOOKS.replaces(Ha, Ha._get_node_to_follow)
def get_node_to_follow(
    _: Ha, original: Callable[[Cluster], Leader | Member | None], cluster: Cluster
) -> Leader | Member | None:
    source = process.extension.election.wal_source
    if source and cluster.is_unlocked():
        return RemoteMember(source.name, {"conn_url": source.connection_url, "no_replication_slot": True})
    return original(cluster)


@HOOKS.replaces(Postgresql, Postgresql.follow)
def follow(
    _: Postgresql, original: Callable[..., bool | None], *arguments: Any, **options: Any
) -> bool | None:
    commit_wait.prepare_standby(process.extension.node)
    return original(*arguments, **options)


@HOOKS.replaces(Ha, Ha.enforce_primary_role)
def enforce_primary_role(
    _: Ha, original: Callable[[str, str], str], message: str, promote_message: str
) -> str:
    return process.extension.promote(lambda: original(message, promote_message))


@HOOKS.replaces(Ha, Ha._handle_rewind_or_reinitialize)
def handle_rewind(ha: Ha, original: Callable[[], str | None]) -> str | None:
    if not process.extension.site.may_rewind:
        return None
    return space_shortage.enforce(ha) or original()


# --- The REST API ---

Socket = socket.socket | tuple[bytes, socket.socket]
Headers = dict[str, str]


def connection_of(handler: RestApiHandler) -> rest.Connection:
    """Patroni creates one handler for each connection."""
    connection: rest.Connection = vars(handler).setdefault("kbpg", rest.Connection(process.extension))
    return connection


def request_of(handler: RestApiHandler) -> rest.Request:
    return rest.Request(
        handler.path, handler.path_query, is_health_check=rest.CHECK_HEADER in handler.headers
    )


@HOOKS.replaces(RestApiHandler, RestApiHandler.get_postgresql_status)
def get_status(
    handler: RestApiHandler, original: Callable[[bool], Document], retry: bool = False
) -> Document:
    status = connection_of(handler).status(request_of(handler), lambda: original(retry))
    status["kbpg"]["features"] = process.features.installed
    return status


@HOOKS.replaces(RestApiHandler, RestApiHandler.write_response)
def write_response(
    handler: RestApiHandler,
    original: Callable[[int, str, str, Headers], None],
    status_code: int,
    body: str,
    content_type: str = "text/html",
    headers: Headers | None = None,
) -> None:
    connection = connection_of(handler)
    request = request_of(handler)
    if request.path == "/metrics":
        body += rest.format_metrics(process.extension)
    headers = dict(headers or {})
    if request.is_health_check and connection.may_stay_open():
        handler.connection.settimeout(rest.IDLE_TIMEOUT)
        headers["Connection"] = "keep-alive"
        headers["Content-Length"] = str(len(body.encode()))
    original(connection.status_code(request, status_code), body, content_type, headers)


@HOOKS.replaces(RestApiServer, RestApiServer.serve_forever)
def serve_or_exit(_: RestApiServer, original: Callable[[float], None], poll_interval: float = 0.5) -> None:
    """A primary without its REST API would keep the leader lock, and get no clients from HAProxy."""
    run_essential("REST API", lambda: original(poll_interval))


@HOOKS.replaces(RestApiServer, RestApiServer.process_request_thread)
def process_request(
    server: RestApiServer,
    original: Callable[[Socket, tuple[str, int]], None],
    request: Socket,
    client_address: tuple[str, int],
) -> None:
    if isinstance(request, ssl.SSLSocket):
        other_site = Settings(server.patroni.config).other_site
        from_other_site = other_site is not None and client_address[0] in other_site.db_hosts
        process.certificates.prepare_handshake(request, from_other_site=from_other_site)
    original(request, client_address)


_patroni_post_failover = RestApiHandler.do_POST_failover


def _post_failover(handler: RestApiHandler, action: str = "failover") -> None:
    """Patroni also handles POST /switchover with this method."""
    with process.extension.requests.serving(handler.connection):
        _patroni_post_failover(handler, action)


def _post_fence(handler: RestApiHandler) -> None:
    if process.extension.monitor.fence.request_and_wait("kbpg failover fence"):
        handler.write_response(200, "fenced")
    else:
        handler.write_response(503, "not fenced")


def _get_timeline(handler: RestApiHandler) -> None:
    own = process.extension.timelines.own_report()
    body = {"timeline": own.timeline, "database_system_identifier": own.identifier}
    handler.write_response(200, json.dumps(body), "application/json")


def _get_site(handler: RestApiHandler) -> None:
    handler.write_response(200, json.dumps(process.extension.site.report()), "application/json")


ENDPOINTS = {
    "do_POST_failover": check_access(_post_failover),
    "do_POST_fence": check_access(_post_fence),
    "do_GET_timeline": _get_timeline,
    "do_GET_site": _get_site,
}
"""Patroni finds the method for a request by these names."""
