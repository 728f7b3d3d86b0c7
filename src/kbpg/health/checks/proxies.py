"""Health checks for HAProxy and PgBouncer: availability, routing and client logins."""

from collections.abc import Iterable
from functools import partial

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.problem import ProblemKind
from kbpg.cluster.assessment.reader import held_databases
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.model import ABSENT, CLUSTER
from kbpg.engine.transport.sql import AUTHENTICATION_FAILED
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.health.check import (
    CONTAINER_FAULT,
    HOST_FAULT,
    NO_SINGLE_PRIMARY,
    NODE_FAULT,
    POOLED_LOGIN_FAULT,
    PRIMARY_BLOCKED,
    Check,
    Observation,
)
from kbpg.health.checks.containers import apply_step_remedy, last_log_lines
from kbpg.health.checks.pools import check_waiting_clients, waits_for_full_pool
from kbpg.health.finding import Action, Repair, Severity, step_repair
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.types import read_only_database_name
from kbpg.services.haproxy import Server
from kbpg.services.layout import HAPROXY, PGBOUNCER
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources.patroni import NoLeftoverPgBouncerPause
from kbpg.steps.resources.roles import AuthQuery

# --- HAProxy ---


HAPROXY_DOWN = (*CONTAINER_FAULT, "haproxy-silent")
OUT_OF_SERVICE_WHY = (
    "the server was taken out of service via HAProxy's admin socket; "
    "health checks and reloads do not undo that"
)
ROUTING_FAULT = (*HAPROXY_DOWN, *NO_SINGLE_PRIMARY, "haproxy-route-wrong", "haproxy-no-leader")


def _check_responding(
    kind: ProblemKind, container: str, service: str, interface: str, snapshot: Snapshot
) -> Iterable[Observation]:
    for problem in snapshot.health.of_kind(kind):
        proxy = problem.host
        if snapshot.is_running(proxy, container):
            will = f"reapply the inventory's configuration to {service} on {proxy}"
            yield Observation(
                proxy,
                f"{service} is running, but its {interface} is not responding: {problem.detail}",
                last_log_lines(snapshot, proxy, container),
                **apply_step_remedy(proxy, container, will, "connected clients must reconnect"),
            )


def _write_servers(snapshot: Snapshot, proxy: str) -> list[Server]:
    return [each for each in snapshot.haproxy_servers(proxy) or () if each.proxy == "primary"]


def _format_server_states(servers: Iterable[Server]) -> tuple[str, ...]:
    return tuple(f"{each.proxy}/{each.name}: {each.status} ({each.check})" for each in servers)


def check_haproxy_has_primary(snapshot: Snapshot) -> Iterable[Observation]:
    for proxy in (problem.host for problem in snapshot.health.of_kind(rules.NO_WRITE_ROUTE)):
        servers = _write_servers(snapshot, proxy)
        leader = snapshot.primary
        about = (leader,) if leader else tuple(snapshot.context.db_names)
        remedy = (
            _format_patroni_probe_command(snapshot, proxy, leader, "/primary") if leader else "{kbpg} status"
        )
        held = next((each for each in servers if each.is_manually_disabled and each.name == leader), None)
        yield Observation(
            proxy,
            f"no server is up for port {snapshot.inventory.ports.primary}"
            + (f", although {leader} is the primary" if leader else ""),
            _format_server_states(servers),
            _format_enable_server_command(snapshot, proxy, held) if held else remedy,
            why=OUT_OF_SERVICE_WHY if held else "",
            about=about,
        )


def _format_patroni_probe_command(snapshot: Snapshot, proxy: str, host: str, path: str) -> str:
    """Return a command that queries Patroni on `host` from the proxy, as HAProxy's health check does.

    With TLS it uses HAProxy's copy of the CA certificate; a db host's certificate is valid for its IP address.
    Read-only requests need no client certificate (verify_client in patroni.yml.j2).
    """
    where = f"{snapshot.inventory.host(host).address}:{snapshot.inventory.ports.patroni}{path}"
    if not snapshot.context.tls.rest_api_uses_tls:
        return snapshot.format_ssh_command(proxy, "curl -sSI -m 3", f"http://{where}")
    ca_file = f"{snapshot.paths.haproxy_dir}/{TLS_DIRECTORY}/{CA_FILE}"
    return snapshot.format_ssh_command(proxy, "curl -sSI -m 3", "--cacert", ca_file, f"https://{where}")


def _format_enable_server_command(snapshot: Snapshot, proxy: str, server: Server) -> str:
    ready = f"set server {server.proxy}/{server.name} state ready"
    spoken = f"echo {ready} | socat - UNIX-CONNECT:/run/haproxy/admin.sock"
    return snapshot.format_ssh_command(proxy, f"docker exec {HAPROXY} sh -c", spoken)


def check_read_write_routing(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose read-write port routes to a node other than the primary."""
    port = snapshot.inventory.ports.primary
    for proxy in snapshot.connected_proxies:
        rows = snapshot.facts.get_or_none(snapshot.ask.views.primary, proxy)
        up = [each for each in _write_servers(snapshot, proxy) if each.is_up]
        where = snapshot.host_names_by_address.get(str(rows[0][1]), str(rows[0][1])) if rows else ""
        evidence = _format_server_states(up)
        if rows and rows[0][0]:
            yield Observation(proxy, f"port {port} routes to {where}, which is read-only", evidence)
        elif rows and snapshot.primary not in (None, where) and not snapshot.health.state.source_nodes:
            yield Observation(
                proxy, f"port {port} routes to {where}, but {snapshot.primary} is the primary", evidence
            )
        else:
            problems = [
                each for each in snapshot.health.of_kind(rules.WRONG_WRITE_ROUTE) if each.host == proxy
            ]
            yield from (Observation(proxy, str(each), evidence) for each in problems)


def check_query_through_haproxy(snapshot: Snapshot) -> Iterable[Observation]:
    port = snapshot.inventory.ports.primary
    for proxy in snapshot.connected_proxies:
        why = snapshot.query_error(snapshot.ask.views.primary, proxy)
        if why and AUTHENTICATION_FAILED not in why and snapshot.is_running(proxy, HAPROXY):
            evidence = _format_server_states(_write_servers(snapshot, proxy))
            yield Observation(proxy, f"a query through port {port} fails: {why}", evidence)


def check_replicas_marked_down(snapshot: Snapshot) -> Iterable[Observation]:
    by_leader = snapshot.inventory.haproxy.read_fallback == "primary"
    instead = "the primary serves reads" if by_leader else "no node serves reads"
    for problem in snapshot.health.of_kind(rules.REPLICA_MARKED_DOWN):
        proxy, name = problem.host, problem.peer
        server = next(
            s for s in snapshot.health.state.servers[proxy] if (s.proxy, s.name) == ("replicas", name)
        )
        alone = "" if _has_replica_up(snapshot, proxy) else f", and no other replica is up: {instead}"
        yield Observation(
            proxy,
            f"{name} is down for the read-only port {snapshot.inventory.ports.replicas}{alone}",
            _format_server_states([server]),
            _format_enable_server_command(snapshot, proxy, server)
            if server.is_manually_disabled
            else _format_patroni_probe_command(snapshot, proxy, name, "/replica"),
            why=OUT_OF_SERVICE_WHY if server.is_manually_disabled else "",
            about=(name,),
            subject=name,
        )


HAPROXY_CHECKS = (
    Check(
        "haproxy-silent",
        "HAProxy is not responding",
        Severity.CRITICAL,
        "clients of this proxy may be unable to reach the database, and the state of its servers is unknown",
        "{kbpg} step 03 --host {host}",
        partial(_check_responding, rules.HAPROXY_UNRESPONSIVE, HAPROXY, "HAProxy", "stats endpoint"),
        explained_by=CONTAINER_FAULT,
        part=HAPROXY,
    ),
    Check(
        "haproxy-no-leader",
        "HAProxy finds no primary",
        Severity.CRITICAL,
        "read-write connections through this proxy wait for one, and then fail",
        "{kbpg} status",
        check_haproxy_has_primary,
        explained_by=(*HAPROXY_DOWN, *NO_SINGLE_PRIMARY, *NODE_FAULT),
    ),
    Check(
        "haproxy-route-wrong",
        "HAProxy routes to the wrong node",
        Severity.CRITICAL,
        "writes are sent to a node that rejects them or will lose them",
        "{kbpg} step 03 --host {host}",
        check_read_write_routing,
        explained_by=(*HAPROXY_DOWN, "two-leaders"),
        part=HAPROXY,
    ),
    Check(
        "haproxy-unusable",
        "queries through HAProxy fail",
        Severity.CRITICAL,
        "clients of this proxy cannot use the database",
        "{kbpg} step 03 --host {host}",
        check_query_through_haproxy,
        explained_by=(*ROUTING_FAULT, "primary-stalled", "connections-full", "direct-connections-full"),
        part=HAPROXY,
    ),
    Check(
        "haproxy-replica-down",
        "HAProxy has marked a replica down",
        Severity.WARNING,
        "read-only clients of this proxy have fewer nodes available, or none",
        "{kbpg} status",
        check_replicas_marked_down,
        explained_by=(*HAPROXY_DOWN, *NO_SINGLE_PRIMARY, *NODE_FAULT, "replica-lag", "replica-replay-paused"),
    ),
)


# --- Interrupted PgBouncer pauses ---


def check_interrupted_pgbouncer_pause(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies on which the pause guard had to resume PgBouncer, or failed to."""
    for _, found in snapshot.drifted_resources(NoLeftoverPgBouncerPause):
        resource, place = found.placed.resource, found.placed.place
        if not isinstance(resource, NoLeftoverPgBouncerPause):
            continue
        left = resource.read_leftover_pause(snapshot.facts.for_place(place))
        if left is None or left.may_still_be_active(snapshot.context, snapshot.taken or 0.0):
            continue
        ended = "it has since been resumed" if left.was_resumed else "it may still be paused"
        yield Observation(
            place,
            f"a kbpg command paused PgBouncer and did not resume it; {ended}",
            left.lines,
            repair=step_repair(
                "04",
                place,
                "remove the pause's state file"
                if left.was_resumed
                else "resume PgBouncer and remove the pause's state file",
            ),
        )


PAUSE_CHECKS = (
    Check(
        "pause-unfinished",
        "an interrupted command did not resume PgBouncer",
        Severity.WARNING,
        "a switchover or restart was interrupted: check which node is the primary, and run the command again",
        "{kbpg} step 04 --host {host}",
        check_interrupted_pgbouncer_pause,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
)


# --- PgBouncer ---


PGBOUNCER_DOWN = (*CONTAINER_FAULT, "pgbouncer-silent", "pgbouncer-paused")
HAPROXY_FAULT = ("haproxy-silent", "haproxy-no-leader", "haproxy-route-wrong", "haproxy-unusable")


def check_pgbouncer_paused(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers that are paused, or have a paused or disabled database."""
    for proxy in (problem.host for problem in snapshot.health.of_kind(rules.PGBOUNCER_PAUSED)):
        pooler = snapshot.facts.get(snapshot.ask.pooler, proxy)
        held = held_databases(pooler)
        waiting = sum(int(row.get("cl_waiting") or 0) for row in pooler.pools)
        yield Observation(
            proxy,
            "paused" + (f": {', '.join(held)}" if held else ""),
            (f"waiting clients: {waiting}",),
            repair=Repair(
                Action.RESUME_POOLER,
                proxy,
                f"run RESUME on {proxy}" + (f", and ENABLE for {', '.join(held)}" if held else ""),
            ),
        )


def check_pgbouncer_points_to_haproxy(snapshot: Snapshot) -> Iterable[Observation]:
    inventory = snapshot.inventory
    proxies = {"127.0.0.1", *(str(host.address) for host in inventory.proxies)}
    reads = {read_only_database_name(name) for name in ("postgres", *inventory.database_names)}
    for proxy in snapshot.connected_proxies:
        rows = pooler.databases if (pooler := snapshot.pgbouncer_status(proxy)) else ()
        for row in (each for each in rows if each.get("name") != "pgbouncer"):
            hosts = [host for host in str(row.get("host") or "").split(",") if host]
            strange = [host for host in hosts if host not in proxies]
            port = inventory.ports.replicas if row["name"] in reads else inventory.ports.primary
            if strange or str(row.get("port")) != str(port):
                will = f"write PgBouncer's configuration on {proxy} and reload it"
                yield Observation(
                    proxy,
                    f"database {row['name']} points to {','.join(hosts)}:{row.get('port')} instead of HAProxy",
                    **apply_step_remedy(proxy, PGBOUNCER, will),
                )
                break


def check_pgbouncer_uses_local_haproxy(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers that have fallen back to another proxy."""
    names = {str(host.address): host.name for host in snapshot.inventory.proxies}
    for proxy in snapshot.connected_proxies:
        status = snapshot.pgbouncer_status(proxy)
        used = {names.get(str(row.get("addr")), proxy) for row in (status.servers if status else ())}
        if others := sorted(used - {proxy}):
            yield Observation(
                proxy,
                f"it has server connections through HAProxy on {', '.join(others)}",
            )


def check_auth_query(snapshot: Snapshot) -> Iterable[Observation]:
    """Report that auth_query does not work: its function is missing or modified, or the login is rejected."""
    repair = step_repair("04", CLUSTER, "recreate pgbouncer.user_lookup with its owner and privileges")
    for _, found in snapshot.drifted_resources(AuthQuery):
        missing = found.change is not None and found.change.have is ABSENT
        state = "does not exist" if missing else "was modified"
        evidence = () if missing else found.lines
        yield Observation(CLUSTER, f"function pgbouncer.user_lookup {state}", evidence, repair=repair)
        return
    for proxy in snapshot.connected_proxies:
        why = snapshot.query_error(snapshot.ask.views.pooled, proxy)
        if not why or snapshot.pgbouncer_status(proxy) is None or not _is_authentication_error(why):
            continue
        user = snapshot.context.credentials.app_user
        yield Observation(
            proxy,
            f"could not log in as {user} through port {snapshot.inventory.ports.pgbouncer}: {why}",
            last_log_lines(snapshot, proxy, PGBOUNCER),
            repair=repair,
        )


def _reconnect_repair(proxy: str) -> Repair:
    return Repair(
        Action.RECONNECT_POOLER, proxy, f"run RECONNECT on {proxy} to open new connections to HAProxy"
    )


def _is_authentication_error(why: str) -> bool:
    texts = (AUTHENTICATION_FAILED, "no such user", "auth_query", "config error")
    return any(text in why for text in texts)


def check_query_through_pgbouncer(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers that respond but do not connect the application to the primary."""
    views = snapshot.ask.views
    port = snapshot.inventory.ports.pgbouncer
    for proxy in snapshot.connected_proxies:
        if snapshot.pgbouncer_status(proxy) is None or waits_for_full_pool(snapshot, views.pooled, proxy):
            continue
        why = snapshot.query_error(views.pooled, proxy)
        rows = snapshot.facts.get_or_none(views.pooled, proxy)
        if why and not _is_authentication_error(why):
            seen = f"a query as the application user through port {port} fails: {why}"
        elif rows and rows[0][0]:
            where = snapshot.host_names_by_address.get(str(rows[0][1]), str(rows[0][1]))
            seen = f"port {port} routes to {where}, which is read-only"
        else:
            continue
        repair = _reconnect_repair(proxy)
        yield Observation(proxy, seen, last_log_lines(snapshot, proxy, PGBOUNCER), repair=repair)


def check_vector_queries(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers through which ordinary queries succeed but vector queries fail."""
    for proxy in snapshot.connected_proxies:
        why = snapshot.query_error(snapshot.ask.views.vector, proxy)
        rows = snapshot.facts.get_or_none(snapshot.ask.views.vector, proxy)
        if snapshot.facts.get_or_none(snapshot.ask.views.pooled, proxy) is None:
            continue
        if why or (rows and rows[0][0] != "1"):
            yield Observation(proxy, f"could not compute the distance between two vectors: {why or rows}")


PGBOUNCER_CHECKS = (
    Check(
        "pgbouncer-silent",
        "PgBouncer is not responding",
        Severity.CRITICAL,
        "applications cannot connect through this proxy",
        "{kbpg} step 04 --host {host}",
        partial(_check_responding, rules.PGBOUNCER_UNRESPONSIVE, PGBOUNCER, "PgBouncer", "admin console"),
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-paused",
        "PgBouncer is paused",
        Severity.CRITICAL,
        "queries wait for RESUME until query_wait_timeout; a disabled database refuses clients",
        "{kbpg} diagnose repair --host {host}",
        check_pgbouncer_paused,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-target",
        "PgBouncer bypasses HAProxy",
        Severity.CRITICAL,
        "it does not follow a failover, so its clients stay connected to the former primary",
        "{kbpg} step 04 --host {host}",
        check_pgbouncer_points_to_haproxy,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-remote",
        "PgBouncer uses another proxy's HAProxy",
        Severity.NOTICE,
        "it moved there when its own HAProxy was unavailable. If that host loses power, clients of both proxies "
        "wait for up to a minute. Once its own HAProxy works, each connection returns when its transaction ends",
        "{kbpg} reconnect",
        check_pgbouncer_uses_local_haproxy,
        explained_by=(*CONTAINER_FAULT, *HAPROXY_FAULT),
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-auth-query",
        "PgBouncer's auth_query fails",
        Severity.CRITICAL,
        "users who are not in PgBouncer's userlist.txt may be unable to log in through it",
        "{kbpg} step 04",
        check_auth_query,
        explained_by=(
            *HOST_FAULT,
            *NO_SINGLE_PRIMARY,
            "role-missing",
            "role-password",
            "database-missing",
            "primary-stalled",
            "connections-full",
        ),
    ),
    Check(
        "pgbouncer-unusable",
        "queries through PgBouncer fail",
        Severity.CRITICAL,
        "PgBouncer responds, but the application's queries do not reach the primary",
        "{kbpg} diagnose repair --host {host}",
        check_query_through_pgbouncer,
        explained_by=(
            *PGBOUNCER_DOWN,
            *NO_SINGLE_PRIMARY,
            *PRIMARY_BLOCKED,
            *HAPROXY_FAULT,
            *POOLED_LOGIN_FAULT,
        ),
    ),
    Check(
        "vector-unusable",
        "vector queries fail",
        Severity.CRITICAL,
        "the application connects, but its vector queries fail",
        "{kbpg} step 05",
        check_vector_queries,
        explained_by=("extension-missing", "extension-version", "extension-differs", *NO_SINGLE_PRIMARY),
    ),
    Check(
        "pgbouncer-waiting",
        "clients are waiting for a PgBouncer connection",
        Severity.WARNING,
        "all server connections in the pool are in use, so queries queue before they run",
        "raise pgbouncer.pool_size in the inventory, then {kbpg} apply-all",
        check_waiting_clients,
        explained_by=(
            *PGBOUNCER_DOWN,
            *NO_SINGLE_PRIMARY,
            *HAPROXY_FAULT,
            *PRIMARY_BLOCKED,
            "pgbouncer-unusable",
            "pgbouncer-target",
        ),
    ),
)


# --- Read-only routes ---


def _read_only_routes(snapshot: Snapshot) -> tuple[tuple[str, RowsFact, str], ...]:
    """Return the label, test query and required container of the read-only routes through HAProxy and PgBouncer."""
    ports = snapshot.inventory.ports
    views = snapshot.ask.views
    name = read_only_database_name(snapshot.inventory.cluster.database)
    return (
        (f"port {ports.replicas}", views.replicas, HAPROXY),
        (f"{name} on port {ports.pgbouncer}", views.reads, PGBOUNCER),
    )


def check_read_only_routes(snapshot: Snapshot) -> Iterable[Observation]:
    for proxy in snapshot.connected_proxies:
        for way, view, part in _read_only_routes(snapshot):
            why = snapshot.query_error(view, proxy)
            if not why or AUTHENTICATION_FAILED in why or not snapshot.is_running(proxy, part):
                continue
            if waits_for_full_pool(snapshot, view, proxy):
                continue
            # `haproxy-replica-down` reports the case in which no node is available for reads
            if (
                snapshot.inventory.haproxy.read_fallback != "none"
                or _has_replica_up(snapshot, proxy) is not False
            ):
                yield Observation(proxy, f"a query through {way} fails: {why}", subject=way, part=part)


def _has_replica_up(snapshot: Snapshot, proxy: str) -> bool | None:
    """Return whether HAProxy has a replica up for reads, or None if HAProxy did not respond."""
    servers = snapshot.haproxy_servers(proxy)
    if servers is None:
        return None
    return any(each.is_up or each.is_coming_up for each in servers if each.proxy == "replicas")


def check_reads_on_primary(snapshot: Snapshot) -> Iterable[Observation]:
    for proxy in snapshot.connected_proxies:
        for way, view, part in _read_only_routes(snapshot):
            rows = snapshot.facts.get_or_none(view, proxy)
            if not rows or rows[0][0] or not _has_replica_up(snapshot, proxy):
                continue
            yield Observation(
                proxy,
                f"{way} routes to the primary, although a replica is up",
                repair=_reconnect_repair(proxy) if part == PGBOUNCER else None,
                subject=way,
                part=part,
            )


READ_CHECKS = (
    Check(
        "reads-unusable",
        "queries through a read-only route fail",
        Severity.CRITICAL,
        "applications cannot read from replicas through this proxy",
        "{kbpg} step 04 --host {host}",
        check_read_only_routes,
        explained_by=(
            *HAPROXY_DOWN,
            *PGBOUNCER_DOWN,
            *NO_SINGLE_PRIMARY,
            *NODE_FAULT,
            *POOLED_LOGIN_FAULT,
        ),
    ),
    Check(
        "reads-on-leader",
        "the primary is serving read-only connections",
        Severity.NOTICE,
        "no replica was available earlier, but one is now: PgBouncer connections return to the replicas within a "
        "minute, and direct connections when their clients reconnect",
        "{kbpg} diagnose",
        check_reads_on_primary,
        explained_by=(*HAPROXY_DOWN, *PGBOUNCER_DOWN, *NO_SINGLE_PRIMARY),
    ),
)
