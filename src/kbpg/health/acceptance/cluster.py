"""Acceptance checks of the cluster's services: PostgreSQL, Patroni, Raft, pgvector, HAProxy and PgBouncer."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from kbpg.health.acceptance.attempts import DEADLINE, run_concurrently
from kbpg.health.acceptance.check import Acceptance, CheckVerdict, failed, judged
from kbpg.hosts import sql
from kbpg.local import poll
from kbpg.services.layout import HAPROXY, PGBOUNCER
from kbpg.services.patroni import LEADER_ROLES, hosts_by_member
from kbpg.services.sql_facts import RowsFact

if TYPE_CHECKING:
    from kbpg.health.acceptance.subject import AcceptanceSubject
    from kbpg.services.haproxy import Server

CATCH_UP = 5.0
"""Seconds for a replica to replay up to the primary's WAL position at the start; measured: milliseconds."""
_LAG = """
select application_name, state, sync_state, greatest(pg_wal_lsn_diff(%s::pg_lsn, replay_lsn), 0)::bigint,
       pg_wal_lsn_diff(pg_current_wal_lsn(), replay_lsn)::bigint
  from pg_catalog.pg_stat_replication order by 1
"""
"""Each replica's replay lag in bytes, behind a given LSN and behind the current one."""
SYNCHRONOUS = ("sync", "quorum")


def configured(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every db host runs the expected PostgreSQL version, with the same system identifier."""
    problems, evidence, systems = [], [], set()
    want = subject.context.inventory.versions.postgresql
    for name in subject.context.db_names:
        rows, reason = subject.known(subject.snapshot.ask.views.node, name)
        if not rows:
            problems.append(f"{name}: {reason}")
            continue
        replica, _, system, version = rows[0][:4]
        systems.add(system)
        role = "replica" if replica else "primary"
        evidence.append(f"{name}: PostgreSQL {version}, {role}, system identifier {system}")
        if int(str(version).split(".")[0]) != want:
            problems.append(f"{name}: PostgreSQL {version}, expected {want}")
    if len(systems) > 1:
        problems.append(f"{len(systems)} different system identifiers")
    return judged(problems, f"{len(evidence)} nodes, PostgreSQL {want}, one system identifier", evidence)


def leader(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that there is exactly one primary, that it accepts writes, and that all nodes agree on it."""
    snapshot = subject.snapshot
    name = snapshot.leader
    if name is None:
        who = " and ".join(snapshot.leaders)
        return failed(
            f"{who} each claim to be the primary" if who else "there is no primary", *_states(subject)
        )
    problems: list[str] = []
    agreed = 0
    for other in subject.context.db_names:
        members = snapshot.members(other)
        if members is None:
            continue  # other checks report an unresponsive node
        seen = next((m.name for m in members if m.role in LEADER_ROLES), "no node")
        if seen != name:
            problems.append(f"{other} reports {seen} as the primary")
        agreed += 1
    rows, _ = subject.known(snapshot.ask.views.node, name)
    if not rows or rows[0][0]:
        problems.append(f"PostgreSQL on {name} does not accept writes")
    return judged(
        problems, f"{name} is the primary and accepts writes, {agreed} nodes agree", _states(subject)
    )


def _states(subject: AcceptanceSubject) -> list[str]:
    lines = []
    for name in subject.context.db_names:
        node, reason = subject.known(subject.snapshot.ask.node, name)
        lines.append(f"{name}: {node.role}, {node.state}" if node else f"{name}: {reason}")
    return lines


def streaming(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every replica is streaming and has replayed up to the primary's WAL position at the start."""
    name = str(subject.snapshot.leader)
    login = subject.login(subject.context.inventory.ports.postgresql, admin=True, database="postgres")
    with sql.connect(subject.hosts[name], login) as connection:
        position = str(sql.ask(connection, "select pg_current_wal_lsn()")[0][0])
        for _ in poll(CATCH_UP, 0.05):
            rows = connection.execute(_LAG, (position,)).fetchall()
            late = [row for row in rows if row[1] == "streaming" and row[3] is not None and row[3] > 0]
            if not late:
                break
    facts, node = subject.snapshot.facts, subject.snapshot.ask.node
    hosts = hosts_by_member(facts, node, subject.context.db_names)
    found = {hosts.get(row[0]): row for row in rows}
    problems, evidence = [], []
    for other in subject.context.db_names:
        if other == name:
            continue
        if other not in found:
            problems.append(f"{other} is not streaming")
            continue
        _, state, how, lag, now = found[other]
        evidence.append(
            f"{other}: {state} ({how}), {lag} bytes left to replay up to {position}, current lag {now} bytes"
        )
        if state != "streaming":
            problems.append(f"{other} is {state}, not streaming")
        elif lag is None or lag > 0:
            problems.append(f"{other} is {lag} bytes behind after {CATCH_UP:g} s")
    return judged(problems, f"{len(evidence)} replicas streaming, lag 0", evidence)


def synchronous(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that there is a synchronous standby, if the inventory requires one."""
    mode = subject.context.inventory.cluster.synchronous
    rows, reason = subject.known(subject.snapshot.ask.views.streaming, str(subject.snapshot.leader))
    if rows is None:
        return failed(reason)
    setting = subject.snapshot.settings(str(subject.snapshot.leader)).get("synchronous_standby_names")
    evidence = [f"synchronous_standby_names = {setting[0] if setting else 'unknown'}"]
    evidence += [f"{row[0]}: {row[1]} ({row[2]})" for row in rows]
    count = sum(row[1] == "streaming" and row[2] in SYNCHRONOUS for row in rows)
    if mode == "off":
        return judged([], "asynchronous, as set in the inventory: a failover may lose commits", evidence)
    problems = [] if count else ["there is no synchronous standby: RPO is currently not 0"]
    return judged(problems, f"commits wait for a replica (at least 1 of {count} candidates)", evidence)


def rest(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that Patroni responds on every db host, has the expected version, and is not paused."""
    problems, evidence = [], []
    want = subject.context.inventory.versions.patroni
    for name in subject.context.db_names:
        node, reason = subject.known(subject.snapshot.ask.node, name)
        if node is None:
            problems.append(f"{name}: {reason}")
            continue
        evidence.append(f"{name}: Patroni {node.version}, {node.role}, {node.state}")
        if node.version != want:
            problems.append(f"{name}: Patroni {node.version}, expected {want}")
        if node.paused:
            problems.append(f"{name}: Patroni is paused, so there is no automatic failover")
    return judged(problems, f"all {len(evidence)} nodes respond, Patroni {want}", evidence)


def raft(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every Raft member has a quorum, is connected to all its peers, and reports the same leader."""
    snapshot, names = subject.snapshot, subject.context.db_names
    problems, evidence, leaders, whole = [], [], set(), 0
    for name in names:
        status, reason = subject.known(snapshot.ask.raft, name)
        if status is None:
            problems.append(f"{name}: {reason}")
            continue
        away = status.away
        leaders.add(status.leader)
        evidence.append(
            f"{name}: quorum {'yes' if status.has_quorum else 'no'}, "
            f"{len(status.partners) - len(away)} of {len(names) - 1} peers, leader {status.leader},"
            f" term {status.term}, commit index {status.commit_index}"
        )
        if not status.has_quorum:
            problems.append(f"{name} has no quorum")
        if away:
            problems.append(f"{name} is not connected to {', '.join(away)}")
        if len(status.partners) != len(names) - 1:
            problems.append(f"{name} has {len(status.partners)} peers, expected {len(names) - 1}")
        whole += status.has_quorum and not away
    if len(leaders) > 1:
        problems.append(f"members report different Raft leaders: {', '.join(map(str, leaders))}")
    return judged(problems, f"{whole}/{len(names)} members are connected to all others", evidence)


def database(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that the application's database exists, with UTF-8 encoding, on the primary and the replicas."""
    name = subject.context.inventory.cluster.database
    login = subject.login(subject.context.inventory.ports.postgresql, admin=True, database="postgres")
    query = "select pg_encoding_to_char(encoding), datcollate, pg_database_size(oid) from pg_database"

    def look(host: str) -> str:
        with sql.connect(subject.hosts[host], login) as connection:
            row = connection.execute(f"{query} where datname = %s".encode(), (name,)).fetchone()
        return f"{row[0]}, {row[1]}, {row[2] / 1e6:.1f} MB" if row else ""

    lost = subject.without(subject.context.db_names)
    found, reasons = run_concurrently(
        [n for n in subject.context.db_names if n not in lost], look, deadline=DEADLINE
    )
    problems = [f"{host}: {reason}" for host, reason in {**lost, **reasons}.items()]
    problems += [f"{host}: database {name} does not exist" for host, text in found.items() if not text]
    problems += [
        f"{host}: encoding {t.split(',')[0]}" for host, t in found.items() if t and not t.startswith("UTF8")
    ]
    evidence = [f"{host}: {text}" for host, text in found.items() if text]
    return judged(problems, f"{name} exists on {len(evidence)} nodes, UTF8", evidence)


def extension(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every node has the expected pgvector version, and its extension files."""
    want, snapshot = subject.context.inventory.versions.pgvector, subject.snapshot
    problems, evidence = [], []
    for name in subject.context.db_names:
        rows, reason = subject.known(snapshot.ask.extensions, name)
        if rows is None:
            problems.append(f"{name}: {reason}")
            continue
        installed = dict(rows).get("vector")
        role = "primary" if name == snapshot.leader else "replica"
        files = {row[1] for row in subject.known(_available(subject), name)[0] or ()}
        evidence.append(f"{name} ({role}): vector {installed or 'missing'}, files {', '.join(sorted(files))}")
        if installed != want:
            problems.append(f"{name}: vector {installed or 'missing'}, expected {want}")
        elif want not in files:
            problems.append(f"{name}: the extension files for vector {want} are missing")
    return judged(problems, f"vector {want} on {len(evidence)} nodes", evidence)


def _available(subject: AcceptanceSubject) -> RowsFact:
    return subject.snapshot.ask.views.available


NODE_CHECKS = (
    Acceptance("nodes", "{nodes} PostgreSQL nodes configured", "Cluster", configured),
    Acceptance("leader", "primary elected and active", "Cluster", leader),
    Acceptance("streaming", "replicas streaming, lag 0", "Cluster", streaming, ("leader",)),
    Acceptance("synchronous", "commits wait for a replica (RPO 0)", "Cluster", synchronous, ("leader",)),
    Acceptance("rest", "Patroni REST API reachable on port {ports.patroni}", "Cluster", rest),
    Acceptance("raft", "Raft quorum {nodes}/{nodes}", "Cluster", raft),
    Acceptance("database", "database {cluster.database}", "Database", database),
    Acceptance(
        "extension",
        "extension vector {versions.pgvector} on primary and replicas",
        "Database",
        extension,
    ),
)


# --- HAProxy and PgBouncer ---


Look = Callable[[str], tuple[list[str], str]]
"""Takes a proxy's name; returns its problems and its lines of evidence."""


def _everywhere(subject: AcceptanceSubject, summary: str, look: Look) -> CheckVerdict:
    """Run `look` for every proxy and combine the results."""
    problems, evidence = [], []
    lost = subject.snapshot.unreachable
    for name in subject.context.proxy_names:
        if name in lost:
            problems.append(f"{name}: {lost[name].reason}")
            continue
        wrong, line = look(name)
        problems += [f"{name}: {text}" for text in wrong]
        evidence += [f"{name}: {part}" for part in line.splitlines()]
    return judged(problems, summary, evidence)


def _container(subject: AcceptanceSubject, name: str, container: str) -> tuple[list[str], str]:
    state = subject.snapshot.state(name, container)
    found = (subject.snapshot.containers(name) or {}).get(container)
    if state != "running" or found is None:
        return [f"container {container} is {state or 'in an unknown state: Docker is not responding'}"], ""
    return [], f"running since {str(found['State']['StartedAt'])[:19]}Z, {found['RestartCount']} restarts"


def haproxy_active(subject: AcceptanceSubject) -> CheckVerdict:
    summary = f"running on {len(subject.context.proxy_names)} proxies"
    return _everywhere(subject, summary, lambda name: _container(subject, name, HAPROXY))


def listening(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a query succeeds through HAProxy's port for the primary."""
    port = subject.context.inventory.ports.primary

    def look(name: str) -> tuple[list[str], str]:
        rows, reason = subject.known(subject.snapshot.ask.views.primary, name)
        return ([reason], "") if not rows else ([], f"a query through port {port} succeeded")

    return _everywhere(subject, f"a query through port {port} succeeded on every proxy", look)


def routing(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that HAProxy's write port routes to the primary."""
    snapshot = subject.snapshot

    def look(name: str) -> tuple[list[str], str]:
        rows, reason = subject.known(snapshot.ask.views.primary, name)
        if not rows:
            return [reason], ""
        replica, address = rows[0]
        host = snapshot.by_address.get(str(address), str(address))
        wrong = [f"routes to {host}, which is a replica"] if replica else []
        if snapshot.leader and host != snapshot.leader:
            wrong.append(f"routes to {host}, but {snapshot.leader} is the primary")
        return wrong, f"routes to {host} ({address}), which accepts writes" if not replica else ""

    return _everywhere(subject, f"every proxy routes to {snapshot.leader}", look)


def health_checks(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that HAProxy runs health checks on every node, and that only the primary is up for writes."""
    snapshot, names = subject.snapshot, subject.context.db_names

    def look(name: str) -> tuple[list[str], str]:
        servers, reason = subject.known(snapshot.ask.haproxy, name)
        if servers is None:
            return [reason], ""
        wrong = [
            f"server {s.name} in backend {s.proxy} has no health check"
            for s in servers
            if not s.check or "no check" in s.status
        ]
        for proxy in ("primary", "replicas"):
            mine = {s.name for s in servers if s.proxy == proxy}
            wrong += [
                f"{missing} is missing from backend {proxy}" for missing in names if missing not in mine
            ]
        up = [s.name for s in servers if s.proxy == "primary" and s.up]
        if up != [snapshot.leader]:
            wrong.append(f"up for writes: {', '.join(up) or 'none'}")
        return wrong, "\n".join(_shown(servers, proxy) for proxy in ("primary", "replicas"))

    return _everywhere(subject, f"{len(names)} nodes checked by every proxy, one up for writes", look)


def _shown(servers: Iterable[Server], proxy: str) -> str:
    mine = (f"{server.name} {server.status} ({server.check})" for server in servers if server.proxy == proxy)
    return f"{proxy}: {', '.join(mine)}"


def pgbouncer_active(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that PgBouncer is running on every proxy, and that a query as the application user succeeds."""
    port = subject.context.inventory.ports.pgbouncer

    def look(name: str) -> tuple[list[str], str]:
        wrong, line = _container(subject, name, PGBOUNCER)
        rows, reason = subject.known(subject.snapshot.ask.views.pooled, name)
        if rows:
            return wrong, f"{line or PGBOUNCER}, a query through port {port} succeeded"
        return [*wrong, reason], line

    proxies = len(subject.context.proxy_names)
    return _everywhere(subject, f"running on {proxies} proxies, a query through port {port} succeeded", look)


def scram(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that PgBouncer authenticates clients only with SCRAM."""

    def look(name: str, config: Any) -> tuple[list[str], str]:
        kind = config.get("auth_type")
        return [] if kind == "scram-sha-256" else [f"auth_type is {kind}"], f"auth_type = {kind}"

    return _configured(subject, "auth_type is scram-sha-256", look)


def pool(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that the pool sizes and limits match the inventory."""
    wanted = subject.context.inventory.pgbouncer
    sizes = {
        "default_pool_size": wanted.pool_size,
        "reserve_pool_size": wanted.reserve_pool_size,
        "max_client_conn": wanted.max_client_connections,
        "max_prepared_statements": wanted.max_prepared_statements,
    }

    def look(name: str, config: Any) -> tuple[list[str], str]:
        wrong = [f"{k} is {config.get(k)}, expected {v}" for k, v in sizes.items() if config.get(k) != str(v)]
        return wrong, ", ".join(f"{key} = {config.get(key)}" for key in sizes)

    summary = f"{wanted.pool_size} server connections per pool, up to {wanted.max_client_connections} clients"
    return _configured(subject, summary, look)


def transaction_mode(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every pool uses transaction pooling."""

    def look(name: str, config: Any) -> tuple[list[str], str]:
        mode = config.get("pool_mode")
        console, _ = subject.known(subject.snapshot.ask.pooler, name)
        pools = {
            f"{row['database']}/{row['user']}": row.get("pool_mode")
            for row in (console.pools if console else ())
            if row["database"] != "pgbouncer"
        }
        wrong = [] if mode == "transaction" else [f"pool_mode is {mode}"]
        wrong += [f"pool {each} is in {how} mode" for each, how in pools.items() if how != "transaction"]
        return wrong, f"pool_mode = {mode}; pools {', '.join(pools) or 'none yet'}"

    return _configured(subject, "every pool is in transaction mode", look)


def _configured(
    subject: AcceptanceSubject, summary: str, look: Callable[[str, Any], tuple[list[str], str]]
) -> CheckVerdict:
    def configured(name: str) -> tuple[list[str], str]:
        config, reason = subject.known(subject.pooler_config, name)
        return ([reason], "") if config is None else look(name, config)

    return _everywhere(subject, summary, configured)


PROXY_CHECKS = (
    Acceptance("haproxy", "{proxies} HAProxy active", "HAProxy", haproxy_active),
    Acceptance("haproxy-port", "{ports.primary} listening", "HAProxy", listening),
    Acceptance("haproxy-route", "routing to the primary", "HAProxy", routing, ("leader",)),
    Acceptance("haproxy-checks", "health checks active", "HAProxy", health_checks, ("leader",)),
    Acceptance("pgbouncer", "{proxies} PgBouncer active on {ports.pgbouncer}", "PgBouncer", pgbouncer_active),
    Acceptance("pgbouncer-scram", "SCRAM", "PgBouncer", scram),
    Acceptance("pgbouncer-pool", "pool configured", "PgBouncer", pool),
    Acceptance("pgbouncer-mode", "transaction mode", "PgBouncer", transaction_mode),
)
