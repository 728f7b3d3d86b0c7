"""HAProxy and PgBouncer: they answer, lead to the right node, and let clients in."""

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

# --- HAProxy: it answers, and each port leads where it should ---


HAPROXY_DOWN = (*CONTAINER_FAULT, "haproxy-silent")
HELD = (
    "somebody took the server out of service, through HAProxy's socket; no check and no reload brings it back"
)
ROUTED = (*HAPROXY_DOWN, *LEADERLESS, "haproxy-route-wrong", "haproxy-no-leader")


def _running(snapshot: Snapshot, proxy: str) -> bool:
    return snapshot.state(proxy, HAPROXY) == "running"


def haproxy_silent(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose HAProxy runs and does not answer."""
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.haproxy, proxy)
        if why and _running(snapshot, proxy):
            will = f"bring HAProxy on {proxy} back to what the inventory says"
            yield Observation(
                proxy,
                f"HAProxy runs, but its statistics do not answer: {why}",
                last_lines(snapshot, proxy, HAPROXY),
                **step_for(proxy, HAPROXY, will, "clients that it still serves reconnect"),
            )


def _lines(servers: Iterable[Server]) -> tuple[str, ...]:
    return tuple(f"{each.proxy}/{each.name}: {each.status} ({each.check})" for each in servers)


def no_leader(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies that find no node to send writers to."""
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
            + (f", though {leader} leads" if leader else ""),
            _lines(servers),
            _release(snapshot, proxy, held) if held else remedy,
            why=HELD if held else "",
            about=about,
        )


def _reach(snapshot: Snapshot, proxy: str, host: str, path: str) -> str:
    """Return the command that asks Patroni on `host` from the proxy, as HAProxy does.

    With TLS it verifies by the authority's certificate that the proxy's HAProxy has: a db host's is good for its
    address. Read-only requests need no client certificate (patroni.yml.j2, verify_client).
    """
    where = f"{snapshot.inventory.host(host).address}:{snapshot.inventory.ports.patroni}{path}"
    if not snapshot.context.tls.rest:
        return snapshot.on_host(proxy, "curl -sSI -m 3", f"http://{where}")
    authority = f"{layout(snapshot.context).haproxy}/{DIRECTORY}/{CA_FILE}"
    return snapshot.on_host(proxy, "curl -sSI -m 3", "--cacert", authority, f"https://{where}")


def _release(snapshot: Snapshot, proxy: str, server: Server) -> str:
    """Return the command that gives a server back to HAProxy's checks."""
    ready = f"set server {server.proxy}/{server.name} state ready"
    spoken = f"echo {ready} | socat - UNIX-CONNECT:/run/haproxy/admin.sock"
    return snapshot.on_host(proxy, f"docker exec {HAPROXY} sh -c", spoken)


def wrong_route(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose port for writers leads to another node than the leader."""
    port = snapshot.inventory.ports.primary
    for proxy in snapshot.proxies:
        rows = snapshot.facts.known(snapshot.ask.views.primary, proxy)
        up = [each for each in snapshot.servers(proxy) or () if each.proxy == "primary" and each.up]
        where = snapshot.by_address.get(str(rows[0][1]), str(rows[0][1])) if rows else ""
        if rows and rows[0][0]:
            yield Observation(proxy, f"port {port} leads to {where}, which is read-only", _lines(up))
        elif rows and snapshot.leader and where != snapshot.leader:
            yield Observation(proxy, f"port {port} leads to {where}, but {snapshot.leader} leads", _lines(up))
        elif len(up) > 1:
            yield Observation(proxy, f"{len(up)} servers are up for port {port}", _lines(up))


def haproxy_unusable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies through whose port for writers a query does not come back."""
    port = snapshot.inventory.ports.primary
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.views.primary, proxy)
        if why and REFUSED not in why and _running(snapshot, proxy):
            evidence = _lines(each for each in snapshot.servers(proxy) or () if each.proxy == "primary")
            yield Observation(proxy, f"a query through port {port} fails: {why}", evidence)


def no_replicas(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies with nobody for readers, or without a replica that streams."""
    for proxy in snapshot.proxies:
        servers = {each.name: each for each in snapshot.servers(proxy) or () if each.proxy == "replicas"}
        if not servers:
            continue
        replicas = [name for name in snapshot.context.db_names if name != snapshot.leader and name in servers]
        down = [name for name in replicas if not servers[name].up and not servers[name].rising]
        port = snapshot.inventory.ports.replicas
        by_leader = snapshot.inventory.haproxy.read_fallback == "primary"
        instead = "the leader serves reads" if by_leader else "nobody serves reads"
        for name in down:
            alone = f" and so is every other: {instead}" if len(down) == len(replicas) else ""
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
        "HAProxy does not answer",
        Severity.CRITICAL,
        "clients of this proxy reach nobody, and whether its servers are up cannot be seen",
        "{kbpg} step 03 --limit {host}",
        haproxy_silent,
        explained_by=CONTAINER_FAULT,
        part=HAPROXY,
    ),
    Check(
        "haproxy-no-leader",
        "HAProxy finds no leader",
        Severity.CRITICAL,
        "writers who come through this proxy are refused",
        "{kbpg} status",
        no_leader,
        explained_by=(*HAPROXY_DOWN, *LEADERLESS, *NODE_FAULT),
    ),
    Check(
        "haproxy-route-wrong",
        "HAProxy leads to the wrong node",
        Severity.CRITICAL,
        "writers are sent to a node that does not take writes, or whose writes will be lost",
        "{kbpg} step 03 --limit {host}",
        wrong_route,
        explained_by=(*HAPROXY_DOWN, "two-leaders"),
        part=HAPROXY,
    ),
    Check(
        "haproxy-unusable",
        "nothing comes back through HAProxy",
        Severity.CRITICAL,
        "clients of this proxy cannot work",
        "{kbpg} step 03 --limit {host}",
        haproxy_unusable,
        explained_by=ROUTED,
        part=HAPROXY,
    ),
    Check(
        "haproxy-replica-down",
        "HAProxy does not use a replica",
        Severity.WARNING,
        "readers who come through this proxy have fewer nodes, or none",
        "{kbpg} status",
        no_replicas,
        explained_by=(*HAPROXY_DOWN, *LEADERLESS, *NODE_FAULT, "replica-lag", "replica-replay-paused"),
    ),
)


# --- Pauses of PgBouncer that kbpg made and could not end itself ---


def unfinished(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies where a guard had to let clients go on, or cannot."""
    for _, found in snapshot.differing(PauseEnded):
        resource, place = found.placed.resource, found.placed.place
        left = resource.left(snapshot.facts.at(place)) if isinstance(resource, PauseEnded) else None
        if left is None or left.lasts(snapshot.taken or 0.0):
            continue
        ended = "clients go on since" if left.ended else "whether clients go on is not known"
        yield Observation(
            place,
            f"the kbpg that paused PgBouncer did not end that pause; {ended}",
            left.lines,
            repair=Repair(
                Action.APPLY_STEP,
                place,
                "forget it" if left.ended else "let clients go on, and forget it",
                parameters={"step": "04"},
            ),
        )


PAUSE_CHECKS = (
    Check(
        "pause-unfinished",
        "a pause was not ended by who began it",
        Severity.WARNING,
        "a switchover or restart was broken off: look who leads, and run it again",
        "{kbpg} step 04 --limit {host}",
        unfinished,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
)


# --- PgBouncer: it answers, looks passwords up, has servers to give, and is not paused ---


PATIENCE = 1
"""Seconds a client may wait for a server before it is worth a line; a full pool in passing waits milliseconds."""
PGBOUNCER_DOWN = (*CONTAINER_FAULT, "pgbouncer-silent", "pgbouncer-paused")
HAPROXY_FAULT = ("haproxy-silent", "haproxy-no-leader", "haproxy-route-wrong", "haproxy-unusable")


def pgbouncer_silent(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose PgBouncer runs and whose console does not answer."""
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.pooler, proxy)
        if why and snapshot.state(proxy, PGBOUNCER) == "running":
            will = f"bring PgBouncer on {proxy} back to what the inventory says"
            yield Observation(
                proxy,
                f"PgBouncer runs, but its console does not answer: {why}",
                last_lines(snapshot, proxy, PGBOUNCER),
                **step_for(proxy, PGBOUNCER, will, "clients that it still serves reconnect"),
            )


def _served(snapshot: Snapshot, proxy: str) -> list[Row]:
    """Return the databases that PgBouncer serves, without its console."""
    rows = pooler.databases if (pooler := snapshot.pooler(proxy)) else ()
    return [row for row in rows if row.get("name") != "pgbouncer"]


def paused(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers that somebody paused, or whose database is disabled."""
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
                (f"clients that wait: {waiting}",),
                repair=Repair(
                    Action.RESUME_POOLER,
                    proxy,
                    f"RESUME (and ENABLE {', '.join(held) or 'nothing'}) on {proxy}",
                ),
            )


def _on(row: Row, name: str) -> bool:
    return str(row.get(name, 0)) not in ("0", "", "None", "no")


def target(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers that send their clients elsewhere than to HAProxy."""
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
                    f"database {row['name']} leads to {','.join(hosts)}:{row.get('port')}, which is no HAProxy",
                    **step_for(proxy, PGBOUNCER, will),
                )
                break


def auth_query(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that users cannot be looked up: the function is missing or changed, or the login is refused."""
    for _, found in snapshot.differing(AuthQuery):
        missing = found.change is not None and found.change.have is ABSENT
        seen = "there is no function pgbouncer.{}" if missing else "pgbouncer.{} was changed"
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
            f"the login of {user} through port {snapshot.inventory.ports.pgbouncer} is refused: {why}",
            last_lines(snapshot, proxy, PGBOUNCER),
            repair=_function(),
        )


def _function() -> Repair:
    will = "create pgbouncer.user_lookup anew, with its owner and its grants"
    return Repair(Action.APPLY_STEP, CLUSTER, will, parameters={"step": "04"})


def _about_login(why: str) -> bool:
    texts = (REFUSED, "no such user", "auth_query", "config error")
    return any(text in why for text in texts)


def pgbouncer_unusable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers that answer, and that do not get the application to the leader."""
    views, port = snapshot.ask.views, snapshot.inventory.ports.pgbouncer
    for proxy in snapshot.proxies:
        if snapshot.pooler(proxy) is None:
            continue
        why = snapshot.why_not(views.pooled, proxy)
        rows = snapshot.facts.known(views.pooled, proxy)
        if why and not _about_login(why):
            seen = f"a query as the application through port {port} fails: {why}"
        elif rows and rows[0][0]:
            where = snapshot.by_address.get(str(rows[0][1]), str(rows[0][1]))
            seen = f"port {port} leads to {where}, which is read-only"
        else:
            continue
        repair = Repair(Action.RECONNECT_POOLER, proxy, f"RECONNECT on {proxy}: new connections to HAProxy")
        yield Observation(proxy, seen, last_lines(snapshot, proxy, PGBOUNCER), repair=repair)


def vector(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the PgBouncers through which the application works, but not with vectors."""
    for proxy in snapshot.proxies:
        why = snapshot.why_not(snapshot.ask.views.vector, proxy)
        rows = snapshot.facts.known(snapshot.ask.views.vector, proxy)
        if snapshot.facts.known(snapshot.ask.views.pooled, proxy) is None:
            continue
        if why or (rows and rows[0][0] != "1"):
            yield Observation(proxy, f"a distance of two vectors cannot be computed: {why or rows}")


def waiting(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the pools whose clients wait for a server connection."""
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
                    "list the database in the inventory (databases) with a pool_size, then {kbpg} apply-all"
                )
            yield Observation(
                proxy,
                f"{clients} clients of {pool} wait, the first for {seconds} s",
                (f"{busy} server connections are active, pool size {size}",),
                remedy,
                subject=pool,
            )


def _named(snapshot: Snapshot) -> set[str]:
    """Return the databases that have a line of their own in pgbouncer.ini."""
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
        "PgBouncer does not answer",
        Severity.CRITICAL,
        "applications that come through this proxy cannot connect",
        "{kbpg} step 04 --limit {host}",
        pgbouncer_silent,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-paused",
        "PgBouncer is paused",
        Severity.CRITICAL,
        "every query waits, and fails after query_wait_timeout; somebody forgot RESUME",
        "{kbpg} diagnose --repair --host {host}",
        paused,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-target",
        "PgBouncer leads past HAProxy",
        Severity.CRITICAL,
        "it does not follow a failover: its clients stay with a node that no longer leads",
        "{kbpg} step 04 --limit {host}",
        target,
        explained_by=CONTAINER_FAULT,
        part=PGBOUNCER,
    ),
    Check(
        "pgbouncer-auth-query",
        "PgBouncer cannot look users up",
        Severity.CRITICAL,
        "who is not in PgBouncer's own file cannot log in through it",
        "{kbpg} step 04",
        auth_query,
        explained_by=(*HOST_FAULT, *LEADERLESS, "role-missing", "role-password", "database-missing"),
    ),
    Check(
        "pgbouncer-unusable",
        "nothing comes back through PgBouncer",
        Severity.CRITICAL,
        "it answers, but has no way to the leader: no HAProxy that it knows takes it there",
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
        "vectors cannot be used",
        Severity.CRITICAL,
        "the application connects, but its vector queries fail",
        "{kbpg} step 05",
        vector,
        explained_by=("extension-missing", "extension-version", "extension-differs", *LEADERLESS),
    ),
    Check(
        "pgbouncer-waiting",
        "clients wait for PgBouncer",
        Severity.WARNING,
        "all server connections of the pool are in use: queries are slow before they begin",
        "raise pgbouncer.pool_size in the inventory, then {kbpg} apply-all",
        waiting,
        explained_by=(*PGBOUNCER_DOWN, *LEADERLESS, *HAPROXY_FAULT, "pgbouncer-unusable", "pgbouncer-target"),
    ),
)


# --- The read side: a query comes back through the port for reads and through PgBouncer's name for it ---


def _ways(snapshot: Snapshot) -> tuple[tuple[str, RowsFact, str], ...]:
    """Return the two ways of a reader: what it is called, the question through it, the container it needs."""
    ports, views = snapshot.inventory.ports, snapshot.ask.views
    name = read_name(snapshot.inventory.cluster.database)
    return (
        (f"port {ports.replicas}", views.replicas, HAPROXY),
        (f"{name} on port {ports.pgbouncer}", views.reads, PGBOUNCER),
    )


def reads_unusable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies through which a reader's query does not come back."""
    for proxy in snapshot.proxies:
        for way, view, part in _ways(snapshot):
            why = snapshot.why_not(view, proxy)
            if not why or REFUSED in why or snapshot.state(proxy, part) != "running":
                continue
            # Where nobody is to serve reads, `haproxy-replica-down` says so
            if not _nobody(snapshot, proxy):
                yield Observation(proxy, f"a query through {way} fails: {why}", subject=way, part=part)


def _up(snapshot: Snapshot, proxy: str) -> bool | None:
    """Return whether HAProxy has a replica for readers; None where it does not say."""
    servers = snapshot.servers(proxy)
    if servers is None:
        return None
    return any(each.up or each.rising for each in servers if each.proxy == "replicas")


def _nobody(snapshot: Snapshot, proxy: str) -> bool:
    return snapshot.inventory.haproxy.read_fallback == "none" and _up(snapshot, proxy) is False


def on_leader(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the proxies whose readers the leader serves though a replica is up."""
    for proxy in snapshot.proxies:
        for way, view, part in _ways(snapshot):
            rows = snapshot.facts.known(view, proxy)
            if not rows or rows[0][0] or not _up(snapshot, proxy):
                continue
            yield Observation(
                proxy,
                f"{way} leads to the leader, though a replica is up",
                repair=Repair(
                    Action.RECONNECT_POOLER, proxy, f"RECONNECT on {proxy}: new connections to HAProxy"
                )
                if part == PGBOUNCER
                else None,
                subject=way,
                part=part,
            )


READ_CHECKS = (
    Check(
        "reads-unusable",
        "reads do not come through",
        Severity.CRITICAL,
        "applications that read from replicas through this proxy cannot work",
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
        "the leader serves reads",
        Severity.NOTICE,
        "no replica was fit to, and one is again: connections of PgBouncer go back to replicas within a minute, "
        "direct ones when their clients close them",
        "{kbpg} diagnose",
        on_leader,
        explained_by=(*HAPROXY_DOWN, *PGBOUNCER_DOWN, *LEADERLESS),
    ),
)
