"""Health checks for HAProxy and PgBouncer: availability, routing and client logins."""

from __future__ import annotations

from collections.abc import Iterable

from kbpg.engine.model import ABSENT, CLUSTER
from kbpg.health.check import (
    CONTAINER_FAULT,
    HOST_FAULT,
    LEADERLESS,
    NODE_FAULT,
    POOLED_FAULT,
    Check,
    Observation,
)
from kbpg.health.checks.containers import last_lines, step_for
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.queries import OutdatedPgbouncerFact, Row
from kbpg.health.snapshot import Snapshot
from kbpg.hosts.sql import REFUSED
from kbpg.hosts.trust import CA_FILE, DIRECTORY
from kbpg.inventory.types import read_name
from kbpg.resources.patroni import PauseEnded
from kbpg.resources.roles import AuthQuery
from kbpg.services.haproxy import Server
from kbpg.services.layout import HAPROXY, PGBOUNCER, layout
from kbpg.services.postgres import UNLISTED_CONNECTIONS
from kbpg.services.sql_facts import RowsFact

# --- HAProxy ---


HAPROXY_DOWN = (*CONTAINER_FAULT, "haproxy-silent")
HELD = "the server was taken out of service via HAProxy's admin socket; health checks and reloads do not undo that"
ROUTED = (*HAPROXY_DOWN, *LEADERLESS, "haproxy-route-wrong", "haproxy-no-leader")


def _running(snapshot: Snapshot, proxy: str) -> bool:
    return snapshot.state(proxy, HAPROXY) == "running"


def haproxy_silent(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose HAProxy is running but not responding."""
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.haproxy, proxy)
        if why and _running(snapshot, proxy):
            will = f"reapply the inventory's configuration to HAProxy on {proxy}"
            yield Observation(
                proxy,
                f"HAProxy is running, but its stats endpoint is not responding: {why}",
                last_lines(snapshot, proxy, HAPROXY),
                **step_for(proxy, HAPROXY, will, "connected clients must reconnect"),
            )


def _lines(servers: Iterable[Server]) -> tuple[str, ...]:
    return tuple(f"{each.proxy}/{each.name}: {each.status} ({each.check})" for each in servers)


def no_leader(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies that have no server up for the read-write port."""
    for proxy in snapshot.proxies:
        servers = [each for each in snapshot.servers(proxy) or () if each.proxy == "primary"]
        if snapshot.servers(proxy) is None or any(each.up for each in servers):
            continue
        if any(each.rising for each in servers):
            continue
        leader = snapshot.leader
        about = (leader,) if leader else tuple(snapshot.context.db_names)
        remedy = _reach(snapshot, proxy, leader, "/primary") if leader else "{kbpg} status"
        held = next((each for each in servers if each.held and each.name == leader), None)
        yield Observation(
            proxy,
            f"no server is up for port {snapshot.inventory.ports.primary}"
            + (f", although {leader} is the primary" if leader else ""),
            _lines(servers),
            _release(snapshot, proxy, held) if held else remedy,
            why=HELD if held else "",
            about=about,
        )


def _reach(snapshot: Snapshot, proxy: str, host: str, path: str) -> str:
    """Return a command that queries Patroni on `host` from the proxy, as HAProxy's health check does.

    With TLS it uses HAProxy's copy of the CA certificate; a db host's certificate is valid for its IP address.
    Read-only requests need no client certificate (verify_client in patroni.yml.j2).
    """
    where = f"{snapshot.inventory.host(host).address}:{snapshot.inventory.ports.patroni}{path}"
    if not snapshot.context.tls.rest:
        return snapshot.on_host(proxy, "curl -sSI -m 3", f"http://{where}")
    authority = f"{layout(snapshot.context).haproxy}/{DIRECTORY}/{CA_FILE}"
    return snapshot.on_host(proxy, "curl -sSI -m 3", "--cacert", authority, f"https://{where}")


def _release(snapshot: Snapshot, proxy: str, server: Server) -> str:
    """Return a command that returns a server to service, under HAProxy's health checks."""
    ready = f"set server {server.proxy}/{server.name} state ready"
    spoken = f"echo {ready} | socat - UNIX-CONNECT:/run/haproxy/admin.sock"
    return snapshot.on_host(proxy, f"docker exec {HAPROXY} sh -c", spoken)


def wrong_route(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose read-write port routes to a node other than the primary."""
    port = snapshot.inventory.ports.primary
    for proxy in snapshot.proxies:
        rows = snapshot.facts.known(snapshot.ask.views.primary, proxy)
        up = [each for each in snapshot.servers(proxy) or () if each.proxy == "primary" and each.up]
        where = snapshot.by_address.get(str(rows[0][1]), str(rows[0][1])) if rows else ""
        if rows and rows[0][0]:
            yield Observation(proxy, f"port {port} routes to {where}, which is read-only", _lines(up))
        elif rows and snapshot.leader and where != snapshot.leader:
            yield Observation(
                proxy, f"port {port} routes to {where}, but {snapshot.leader} is the primary", _lines(up)
            )
        elif len(up) > 1:
            yield Observation(proxy, f"{len(up)} servers are up for port {port}", _lines(up))


def haproxy_unusable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies on which a query through the read-write port fails."""
    port = snapshot.inventory.ports.primary
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.views.primary, proxy)
        if why and REFUSED not in why and _running(snapshot, proxy):
            evidence = _lines(each for each in snapshot.servers(proxy) or () if each.proxy == "primary")
            yield Observation(proxy, f"a query through port {port} fails: {why}", evidence)


def no_replicas(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the replicas that each proxy has marked down for the read-only port."""
    for proxy in snapshot.proxies:
        servers = {each.name: each for each in snapshot.servers(proxy) or () if each.proxy == "replicas"}
        if not servers:
            continue
        replicas = [name for name in snapshot.context.db_names if name != snapshot.leader and name in servers]
        down = [name for name in replicas if not servers[name].up and not servers[name].rising]
        port = snapshot.inventory.ports.replicas
        by_leader = snapshot.inventory.haproxy.read_fallback == "primary"
        instead = "the primary serves reads" if by_leader else "no node serves reads"
        for name in down:
            alone = f", and no other replica is up: {instead}" if len(down) == len(replicas) else ""
            yield Observation(
                proxy,
                f"{name} is down for the read-only port {port}{alone}",
                _lines([servers[name]]),
                _release(snapshot, proxy, servers[name])
                if servers[name].held
                else _reach(snapshot, proxy, name, "/replica"),
                why=HELD if servers[name].held else "",
                about=(name,),
                subject=name,
            )


HAPROXY_CHECKS = (
    Check(
        "haproxy-silent",
        "HAProxy is not responding",
        Severity.CRITICAL,
        "clients of this proxy cannot reach the database, and the state of its servers is unknown",
        "{kbpg} step 03 --limit {host}",
        haproxy_silent,
        explained_by=CONTAINER_FAULT,
        part=HAPROXY,
    ),
    Check(
        "haproxy-no-leader",
        "HAProxy finds no primary",
        Severity.CRITICAL,
        "read-write connections through this proxy are refused",
        "{kbpg} status",
        no_leader,
        explained_by=(*HAPROXY_DOWN, *LEADERLESS, *NODE_FAULT),
    ),
    Check(
        "haproxy-route-wrong",
        "HAProxy routes to the wrong node",
        Severity.CRITICAL,
        "writes are sent to a node that rejects them or will lose them",
        "{kbpg} step 03 --limit {host}",
        wrong_route,
        explained_by=(*HAPROXY_DOWN, "two-leaders"),
        part=HAPROXY,
    ),
    Check(
        "haproxy-unusable",
        "queries through HAProxy fail",
        Severity.CRITICAL,
        "clients of this proxy cannot use the database",
        "{kbpg} step 03 --limit {host}",
        haproxy_unusable,
        explained_by=ROUTED,
        part=HAPROXY,
    ),
    Check(
        "haproxy-replica-down",
        "HAProxy has marked a replica down",
        Severity.WARNING,
        "read-only clients of this proxy have fewer nodes available, or none",
        "{kbpg} status",
        no_replicas,
        explained_by=(*HAPROXY_DOWN, *LEADERLESS, *NODE_FAULT, "replica-lag", "replica-replay-paused"),
    ),
)


# --- Interrupted PgBouncer pauses ---


def unfinished(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies on which the pause guard had to resume PgBouncer, or failed to."""
    for _, found in snapshot.differing(PauseEnded):
        resource, place = found.placed.resource, found.placed.place
        left = resource.left(snapshot.facts.at(place)) if isinstance(resource, PauseEnded) else None
        if left is None or left.lasts(snapshot.taken or 0.0):
            continue
        ended = "it has since been resumed" if left.ended else "it may still be paused"
        yield Observation(
            place,
            f"a kbpg command paused PgBouncer and did not resume it; {ended}",
            left.lines,
            repair=Repair(
                Action.APPLY_STEP,
                place,
                "remove the pause's state file"
                if left.ended
                else "resume PgBouncer and remove the pause's state file",
                parameters={"step": "04"},
            ),
        )


PAUSE_CHECKS = (
    Check(
        "pause-unfinished",
        "an interrupted command did not resume PgBouncer",
        Severity.WARNING,
        "a switchover or restart was interrupted: check which node is the primary, and run the command again",
        "{kbpg} step 04 --limit {host}",
        unfinished,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
)


# --- PgBouncer ---


PATIENCE = 1
"""Seconds that a client must wait for a server connection to be reported; brief saturation lasts milliseconds."""
PGBOUNCER_DOWN = (*CONTAINER_FAULT, "pgbouncer-silent", "pgbouncer-paused")
HAPROXY_FAULT = ("haproxy-silent", "haproxy-no-leader", "haproxy-route-wrong", "haproxy-unusable")


def pgbouncer_silent(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose PgBouncer is running but whose admin console is not responding."""
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.pooler, proxy)
        if why and snapshot.state(proxy, PGBOUNCER) == "running":
            will = f"reapply the inventory's configuration to PgBouncer on {proxy}"
            yield Observation(
                proxy,
                f"PgBouncer is running, but its admin console is not responding: {why}",
                last_lines(snapshot, proxy, PGBOUNCER),
                **step_for(proxy, PGBOUNCER, will, "connected clients must reconnect"),
            )


def _served(snapshot: Snapshot, proxy: str) -> list[Row]:
    """Return the databases that PgBouncer serves, excluding its admin console."""
    rows = pooler.databases if (pooler := snapshot.pooler(proxy)) else ()
    return [row for row in rows if row.get("name") != "pgbouncer"]


def paused(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers that are paused, or have a paused or disabled database."""
    for proxy in snapshot.proxies:
        held = [
            str(row["name"]) for row in _served(snapshot, proxy) if _on(row, "paused") or _on(row, "disabled")
        ]
        pooler = snapshot.pooler(proxy)
        whole = pooler is not None and pooler.state.get("paused") == "yes"
        if held or whole:
            waiting = sum(int(row.get("cl_waiting") or 0) for row in pooler.pools) if pooler else 0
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


def _on(row: Row, name: str) -> bool:
    return str(row.get(name, 0)) not in ("0", "", "None", "no")


def target(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers whose databases do not point to HAProxy."""
    inventory = snapshot.inventory
    proxies = {"127.0.0.1", *(str(host.address) for host in inventory.proxies)}
    reads = {read_name(name) for name in ("postgres", *inventory.database_names)}
    for proxy in snapshot.proxies:
        for row in _served(snapshot, proxy):
            hosts = [host for host in str(row.get("host") or "").split(",") if host]
            strange = [host for host in hosts if host not in proxies]
            port = inventory.ports.replicas if row["name"] in reads else inventory.ports.primary
            if strange or str(row.get("port")) != str(port):
                will = f"write PgBouncer's configuration on {proxy} and reload it"
                yield Observation(
                    proxy,
                    f"database {row['name']} points to {','.join(hosts)}:{row.get('port')} instead of HAProxy",
                    **step_for(proxy, PGBOUNCER, will),
                )
                break


def auth_query(snapshot: Snapshot) -> Iterable[Observation]:
    """Report that auth_query does not work: its function is missing or modified, or the login is rejected."""
    for _, found in snapshot.differing(AuthQuery):
        missing = found.change is not None and found.change.have is ABSENT
        seen = "function pgbouncer.{} does not exist" if missing else "function pgbouncer.{} was modified"
        evidence = () if missing else found.lines
        yield Observation(CLUSTER, seen.format("user_lookup"), evidence, repair=_function())
        return
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.views.pooled, proxy)
        if not why or snapshot.pooler(proxy) is None or not _about_login(why):
            continue
        user = snapshot.context.credentials.app_user
        yield Observation(
            proxy,
            f"could not log in as {user} through port {snapshot.inventory.ports.pgbouncer}: {why}",
            last_lines(snapshot, proxy, PGBOUNCER),
            repair=_function(),
        )


def _function() -> Repair:
    will = "recreate pgbouncer.user_lookup with its owner and privileges"
    return Repair(Action.APPLY_STEP, CLUSTER, will, parameters={"step": "04"})


def _about_login(why: str) -> bool:
    texts = (REFUSED, "no such user", "auth_query", "config error")
    return any(text in why for text in texts)


def pgbouncer_unusable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers that respond but do not connect the application to the primary."""
    views, port = snapshot.ask.views, snapshot.inventory.ports.pgbouncer
    for proxy in snapshot.proxies:
        if snapshot.pooler(proxy) is None:
            continue
        why = snapshot.why_not(views.pooled, proxy)
        rows = snapshot.facts.known(views.pooled, proxy)
        if why and not _about_login(why):
            seen = f"a query as the application user through port {port} fails: {why}"
        elif rows and rows[0][0]:
            where = snapshot.by_address.get(str(rows[0][1]), str(rows[0][1]))
            seen = f"port {port} routes to {where}, which is read-only"
        else:
            continue
        repair = Repair(
            Action.RECONNECT_POOLER, proxy, f"run RECONNECT on {proxy} to open new connections to HAProxy"
        )
        yield Observation(proxy, seen, last_lines(snapshot, proxy, PGBOUNCER), repair=repair)


def vector(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers through which ordinary queries succeed but vector queries fail."""
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.views.vector, proxy)
        rows = snapshot.facts.known(snapshot.ask.views.vector, proxy)
        if snapshot.facts.known(snapshot.ask.views.pooled, proxy) is None:
            continue
        if why or (rows and rows[0][0] != "1"):
            yield Observation(proxy, f"could not compute the distance between two vectors: {why or rows}")


def waiting(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the pools whose clients are waiting for a server connection."""
    for proxy in snapshot.proxies:
        pooler = snapshot.pooler(proxy)
        for row in pooler.pools if pooler else ():
            clients, seconds = _number(row, "cl_waiting"), _number(row, "maxwait")
            if row.get("database") == "pgbouncer" or not clients or seconds < PATIENCE:
                continue
            busy, database = _number(row, "sv_active"), str(row.get("database"))
            pool = f"{row.get('user')}@{database}"
            size, remedy = snapshot.inventory.pgbouncer.pool_size, ""
            if database not in _named(snapshot):
                size = UNLISTED_CONNECTIONS
                remedy = (
                    "add the database to databases: in the inventory with a pool_size, then {kbpg} apply-all"
                )
            yield Observation(
                proxy,
                f"{clients} clients of {pool} are waiting, the oldest for {seconds} s",
                (f"{busy} server connections are active, pool size {size}",),
                remedy,
                subject=pool,
            )


def _named(snapshot: Snapshot) -> set[str]:
    """Return the databases that have their own entry in pgbouncer.ini."""
    inventory = snapshot.inventory
    names = {inventory.cluster.database, "postgres", *(each.name for each in inventory.databases)}
    return names | {read_name(name) for name in names}


def _number(row: Row, name: str) -> int:
    return int(row.get(name) or 0)


def pgbouncer_vulnerable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose PgBouncer package may lack the fix for CVE-2026-107350."""
    fact = OutdatedPgbouncerFact()
    for name in snapshot.proxies:
        if version := snapshot.facts.known(fact, name):
            seen = f"the package version is {version}; {fact.fixed} fixes CVE-2026-107350"
            yield Observation(name, seen, remedy="{kbpg} apply-all" if version == "unknown" else "")


PGBOUNCER_CHECKS = (
    Check(
        "pgbouncer-vulnerable",
        "PgBouncer has a known vulnerability",
        Severity.WARNING,
        "older packages allow an authentication bypass",
        "{kbpg} images update",
        pgbouncer_vulnerable,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-silent",
        "PgBouncer is not responding",
        Severity.CRITICAL,
        "applications cannot connect through this proxy",
        "{kbpg} step 04 --limit {host}",
        pgbouncer_silent,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-paused",
        "PgBouncer is paused",
        Severity.CRITICAL,
        "all queries wait, and fail after query_wait_timeout; PAUSE was not followed by RESUME",
        "{kbpg} diagnose --repair --host {host}",
        paused,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-target",
        "PgBouncer bypasses HAProxy",
        Severity.CRITICAL,
        "it does not follow a failover, so its clients stay connected to the former primary",
        "{kbpg} step 04 --limit {host}",
        target,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-auth-query",
        "PgBouncer's auth_query fails",
        Severity.CRITICAL,
        "users who are not in PgBouncer's userlist.txt cannot log in through it",
        "{kbpg} step 04",
        auth_query,
        explained_by=(*HOST_FAULT, *LEADERLESS, "role-missing", "role-password", "database-missing"),
    ),
    Check(
        "pgbouncer-unusable",
        "queries through PgBouncer fail",
        Severity.CRITICAL,
        "PgBouncer responds, but cannot reach the primary through any configured HAProxy",
        "{kbpg} diagnose --repair --host {host}",
        pgbouncer_unusable,
        explained_by=(
            *PGBOUNCER_DOWN,
            *LEADERLESS,
            *HAPROXY_FAULT,
            *POOLED_FAULT,
        ),
    ),
    Check(
        "vector-unusable",
        "vector queries fail",
        Severity.CRITICAL,
        "the application connects, but its vector queries fail",
        "{kbpg} step 05",
        vector,
        explained_by=("extension-missing", "extension-version", "extension-differs", *LEADERLESS),
    ),
    Check(
        "pgbouncer-waiting",
        "clients are waiting for a PgBouncer connection",
        Severity.WARNING,
        "all server connections in the pool are in use, so queries queue before they run",
        "raise pgbouncer.pool_size in the inventory, then {kbpg} apply-all",
        waiting,
        explained_by=(*PGBOUNCER_DOWN, *LEADERLESS, *HAPROXY_FAULT, "pgbouncer-unusable", "pgbouncer-target"),
    ),
)


# --- Read-only routes ---


def _ways(snapshot: Snapshot) -> tuple[tuple[str, RowsFact, str], ...]:
    """Return the label, test query and required container of the read-only routes through HAProxy and PgBouncer."""
    ports, views = snapshot.inventory.ports, snapshot.ask.views
    name = read_name(snapshot.inventory.cluster.database)
    return (
        (f"port {ports.replicas}", views.replicas, HAPROXY),
        (f"{name} on port {ports.pgbouncer}", views.reads, PGBOUNCER),
    )


def reads_unusable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies on which a query through a read-only route fails."""
    for proxy in snapshot.proxies:
        for way, view, part in _ways(snapshot):
            why = snapshot.why_not(view, proxy)
            if not why or REFUSED in why or snapshot.state(proxy, part) != "running":
                continue
            # `haproxy-replica-down` reports the case in which no node is available for reads
            if not _nobody(snapshot, proxy):
                yield Observation(proxy, f"a query through {way} fails: {why}", subject=way, part=part)


def _up(snapshot: Snapshot, proxy: str) -> bool | None:
    """Return whether HAProxy has a replica up for reads, or None if HAProxy did not respond."""
    servers = snapshot.servers(proxy)
    if servers is None:
        return None
    return any(each.up or each.rising for each in servers if each.proxy == "replicas")


def _nobody(snapshot: Snapshot, proxy: str) -> bool:
    return snapshot.inventory.haproxy.read_fallback == "none" and _up(snapshot, proxy) is False


def on_leader(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies that route reads to the primary although a replica is up."""
    for proxy in snapshot.proxies:
        for way, view, part in _ways(snapshot):
            rows = snapshot.facts.known(view, proxy)
            if not rows or rows[0][0] or not _up(snapshot, proxy):
                continue
            yield Observation(
                proxy,
                f"{way} routes to the primary, although a replica is up",
                repair=Repair(
                    Action.RECONNECT_POOLER,
                    proxy,
                    f"run RECONNECT on {proxy} to open new connections to HAProxy",
                )
                if part == PGBOUNCER
                else None,
                subject=way,
                part=part,
            )


READ_CHECKS = (
    Check(
        "reads-unusable",
        "queries through a read-only route fail",
        Severity.CRITICAL,
        "applications cannot read from replicas through this proxy",
        "{kbpg} step 04 --limit {host}",
        reads_unusable,
        explained_by=(
            *HAPROXY_DOWN,
            *PGBOUNCER_DOWN,
            *LEADERLESS,
            *NODE_FAULT,
            *POOLED_FAULT,
        ),
    ),
    Check(
        "reads-on-leader",
        "the primary is serving read-only connections",
        Severity.NOTICE,
        "no replica was available earlier, but one is now: PgBouncer connections return to the replicas within a "
        "minute, and direct connections when their clients reconnect",
        "{kbpg} diagnose",
        on_leader,
        explained_by=(*HAPROXY_DOWN, *PGBOUNCER_DOWN, *LEADERLESS),
    ),
)
