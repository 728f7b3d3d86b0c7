"""The methods of Patroni that kbpg replaces. docs/patroni.md explains why no setting or callback does the same."""

from __future__ import annotations

import json
import logging
import socket
import ssl
from collections.abc import Callable

from patroni.__main__ import Patroni
from patroni.api import RestApiHandler, RestApiServer, check_access
from patroni.collections import CaseInsensitiveDict
from patroni.dcs import Cluster, Leader, Member, RemoteMember
from patroni.ha import Ha, _MemberStatus
from patroni.postgresql import Postgresql
from patroni.postgresql.config import ConfigHandler
from patroni.postgresql.connection import get_connection_cursor

from kbpg.node import rest, strict
from kbpg.node.adapter.node import Document, Node
from kbpg.node.adapter.patching import HookSet
from kbpg.node.adapter.rewind import space_shortage
from kbpg.node.adapter.rivals import find_rivals
from kbpg.node.adapter.settings import Settings
from kbpg.node.extension import Extension
from kbpg.node.monitor import Monitor
from kbpg.node.probes import Clock
from kbpg.node.replica import ReplicaMonitor
from kbpg.node.tls import RestCertificates

HOOKS = HookSet()

logger = logging.getLogger("kbpg")


class Process:
    """What the hooks share. A process runs one Patroni, whose REST API starts after `Ha` has been created."""

    replica_only: bool
    certificates: RestCertificates
    extension: Extension
    replica: ReplicaMonitor | None = None


process = Process()


def install(*, replica_only: bool) -> None:
    process.replica_only = replica_only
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
    process.extension = Extension(node, process.replica or Monitor(node, Clock()))
    process.extension.start()


@HOOKS.replaces(Ha, Ha.run_cycle)
def run_cycle(_: Ha, original: Callable[[], str]) -> str:
    return process.extension.run_cycle(original)


@HOOKS.replaces(Ha, Ha.touch_member)
def touch_member(_: Ha, original: Callable[[], bool]) -> bool:
    return process.extension.publish_status(original)


@HOOKS.replaces(Ha, Ha.is_healthiest_node)
def is_healthiest_node(_: Ha, original: Callable[[], bool]) -> bool:
    return process.extension.may_take_lock(original)


@HOOKS.replaces(Ha, Ha.fetch_nodes_statuses)
def fetch_nodes_statuses(
    _: Ha, original: Callable[[list[Member]], list[_MemberStatus]], members: list[Member]
) -> list[_MemberStatus]:
    statuses = original(members)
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


@HOOKS.replaces(Ha, Ha.enforce_primary_role)
def enforce_primary_role(
    _: Ha, original: Callable[[str, str], str], message: str, promote_message: str
) -> str:
    return process.extension.promote(lambda: original(message, promote_message))


# --- A second site ---


@HOOKS.replaces(Ha, Ha.demote)
def demote(_: Ha, original: Callable[[str], bool | None], mode: str) -> bool | None:
    site = process.extension.site
    if mode == "demote-cluster" and site.is_paired:
        return site.demote()
    return original(mode)


@HOOKS.replaces(Ha, Ha.get_remote_member)
def get_remote_member(
    _: Ha, original: Callable[[Leader | Member | None], RemoteMember], member: Leader | Member | None = None
) -> RemoteMember:
    remote = original(member)
    if member is None and (source := process.extension.site.wal_source()):
        if source.host:
            remote.data["conn_kwargs"] = {"host": source.host, "port": source.port}
        else:
            remote.data.pop("conn_kwargs", None)
        if source.restore_command:
            remote.data["restore_command"] = source.restore_command
    return remote


@HOOKS.replaces(Ha, Ha._handle_rewind_or_reinitialize)
def handle_rewind(ha: Ha, original: Callable[[], str | None]) -> str | None:
    if not process.extension.site.may_rewind:
        return None
    return space_shortage.enforce(ha) or original()


@HOOKS.replaces(Ha, Ha.bootstrap)
def bootstrap(_: Ha, original: Callable[[], str]) -> str:
    return process.extension.site.bootstrap(original)


# --- synchronous: strict ---


@HOOKS.replaces(Postgresql, Postgresql.synchronous_standby_names)
def read_standby_names(_: Postgresql, original: Callable[[], str]) -> str:
    return strict.with_wildcard(original())


@HOOKS.replaces(ConfigHandler, ConfigHandler.set_synchronous_standby_names)
def set_standby_names(
    _: ConfigHandler, original: Callable[[str | None], bool | None], value: str | None
) -> bool | None:
    return original(strict.without_wildcard(value))


@HOOKS.replaces(ConfigHandler, ConfigHandler.get_server_parameters)
def get_server_parameters(
    _: ConfigHandler, original: Callable[[Document], CaseInsensitiveDict], config: Document
) -> CaseInsensitiveDict:
    parameters = original(config)
    if strict.PARAMETER in parameters:
        parameters[strict.PARAMETER] = strict.without_wildcard(parameters[strict.PARAMETER])
    return parameters


# --- A replica-only host ---


@HOOKS.replaces(Postgresql, Postgresql.get_replica_timeline)
def get_replica_timeline(server: Postgresql, original: Callable[[], int | None]) -> int | None:
    """Use the socket. Patroni would log in with the replication password, which a delayed replica gets late."""
    if not process.replica:
        return original()
    try:
        with get_connection_cursor(**server.connection_pool.conn_kwargs, replication="database") as cursor:
            cursor.execute("IDENTIFY_SYSTEM")
            row = cursor.fetchone()
            return int(row[1]) if row else None
    except Exception as error:  # noqa: BLE001 (Patroni expects None)
        logger.warning("could not read the timeline: %s", error)
        return None


@HOOKS.replaces(Postgresql, Postgresql.replica_cached_timeline)
def replica_cached_timeline(
    _: Postgresql, original: Callable[[int | None], int | None], primary_timeline: int | None
) -> int | None:
    if not process.replica:
        return original(primary_timeline)
    return process.replica.recent_timeline(lambda: original(primary_timeline))


@HOOKS.replaces(Postgresql, Postgresql.handle_parameter_change)
def resume_replay(_: Postgresql, original: Callable[[], None]) -> None:
    if not (process.replica and process.replica.is_paused_on_purpose()):
        original()


# --- The REST API ---

Socket = socket.socket | tuple[bytes, socket.socket]
Headers = dict[str, str]


def _connection(handler: RestApiHandler) -> rest.Connection:
    """Patroni creates one handler for each connection."""
    connection: rest.Connection = vars(handler).setdefault("kbpg", rest.Connection(process.extension))
    return connection


def _request(handler: RestApiHandler) -> rest.Request:
    return rest.Request(
        handler.path, handler.path_query, is_health_check=rest.CHECK_HEADER in handler.headers
    )


@HOOKS.replaces(RestApiHandler, RestApiHandler.get_postgresql_status)
def get_status(
    handler: RestApiHandler, original: Callable[[bool], Document], retry: bool = False
) -> Document:
    return _connection(handler).status(_request(handler), lambda: original(retry))


@HOOKS.replaces(RestApiHandler, RestApiHandler.write_response)
def write_response(
    handler: RestApiHandler,
    original: Callable[[int, str, str, Headers], None],
    status_code: int,
    body: str,
    content_type: str = "text/html",
    headers: Headers | None = None,
) -> None:
    connection = _connection(handler)
    request = _request(handler)
    if request.path == "/metrics":
        body += rest.format_metrics(process.extension)
    headers = dict(headers or {})
    if request.is_health_check and connection.may_stay_open():
        handler.connection.settimeout(rest.IDLE_TIMEOUT)
        headers["Connection"] = "keep-alive"
        headers["Content-Length"] = str(len(body.encode()))
    original(connection.status_code(request, status_code), body, content_type, headers)


@HOOKS.replaces(RestApiHandler, RestApiHandler._write_status_code_only)
def write_status_code(handler: RestApiHandler, original: Callable[[int], None], status_code: int) -> None:
    original(_connection(handler).status_code(_request(handler), status_code))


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
    "do_POST_fence": check_access(_post_fence),
    "do_GET_timeline": _get_timeline,
    "do_GET_site": _get_site,
}
"""Patroni finds the method for a request by these names."""
