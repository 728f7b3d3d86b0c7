"""The db hosts: PostgreSQL, Patroni, Raft, the database and its extension."""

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
"""Seconds a replica has to replay what the leader had written when it was asked; measured: milliseconds."""
_LAG = """
select application_name, state, sync_state, greatest(pg_wal_lsn_diff(%s::pg_lsn, replay_lsn), 0)::bigint,
       pg_wal_lsn_diff(pg_current_wal_lsn(), replay_lsn)::bigint
  from pg_catalog.pg_stat_replication order by 1
"""
"""Bytes not replayed of what was written at a position, and of all that is written now."""
SYNCHRONOUS = ("sync", "quorum")


def configured(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether every db host runs the wanted PostgreSQL, all of one cluster."""
    problems, evidence, systems = [], [], set()
    want = subject.context.inventory.versions.postgresql
    for name in subject.context.db_names:
        rows, reason = subject.known(subject.snapshot.ask.views.node, name)
        if not rows:
            problems.append(f"{name}: {reason}")
            continue
        replica, _, system, version = rows[0][:4]
        systems.add(system)
        role = "replica" if replica else "leader"
        evidence.append(f"{name}: PostgreSQL {version}, {role}, system identifier {system}")
        if int(str(version).split(".")[0]) != want:
            problems.append(f"{name}: PostgreSQL {version}, wanted {want}")
    if len(systems) > 1:
        problems.append(f"{len(systems)} different system identifiers")
    return judged(problems, f"{len(evidence)} nodes, PostgreSQL {want}, one system identifier", evidence)


def leader(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether exactly one node leads, takes writes, and every node knows it."""
    snapshot = subject.snapshot
    name = snapshot.leader
    if name is None:
        who = " and ".join(snapshot.leaders)
        return failed(f"{who} say that they lead" if who else "no node says that it leads", *_states(subject))
    problems: list[str] = []
    agreed = 0
    for other in subject.context.db_names:
        members = snapshot.members(other)
        if members is None:
            continue  # that a node does not answer is what other checks are about
        seen = next((m.name for m in members if m.role in LEADER_ROLES), "nobody")
        if seen != name:
            problems.append(f"{other} thinks that {seen} leads")
        agreed += 1
    rows, _ = subject.known(snapshot.ask.views.node, name)
    if not rows or rows[0][0]:
        problems.append(f"PostgreSQL on {name} does not take writes")
    return judged(problems, f"{name} leads and takes writes, {agreed} nodes agree", _states(subject))


def _states(subject: AcceptanceSubject) -> list[str]:
    lines = []
    for name in subject.context.db_names:
        node, reason = subject.known(subject.snapshot.ask.node, name)
        lines.append(f"{name}: {node.role}, {node.state}" if node else f"{name}: {reason}")
    return lines


def streaming(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether every replica streams from the leader and has replayed what the leader had written."""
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
            problems.append(f"{other} does not stream")
            continue
        _, state, how, lag, now = found[other]
        evidence.append(
            f"{other}: {state} ({how}), {lag} bytes of {position} to replay, {now} bytes behind now"
        )
        if state != "streaming":
            problems.append(f"{other} is {state}, not streaming")
        elif lag is None or lag > 0:
            problems.append(f"{other} is {lag} bytes behind after {CATCH_UP:g} s")
    return judged(problems, f"{len(evidence)} replicas streaming, lag 0", evidence)


def synchronous(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether commits wait for a replica, where the inventory wants that."""
    mode = subject.context.inventory.cluster.synchronous
    rows, reason = subject.known(subject.snapshot.ask.views.streaming, str(subject.snapshot.leader))
    if rows is None:
        return failed(reason)
    setting = subject.snapshot.settings(str(subject.snapshot.leader)).get("synchronous_standby_names")
    evidence = [f"synchronous_standby_names = {setting[0] if setting else 'unknown'}"]
    evidence += [f"{row[0]}: {row[1]} ({row[2]})" for row in rows]
    count = sum(row[1] == "streaming" and row[2] in SYNCHRONOUS for row in rows)
    if mode == "off":
        return judged([], "asynchronous, as the inventory wants it: a failover may lose commits", evidence)
    problems = [] if count else ["no replica acknowledges commits: an RPO of 0 does not hold now"]
    return judged(problems, f"commits wait for a replica (1 of {count} candidates at least)", evidence)


def rest(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether Patroni answers on every db host, in the wanted version."""
    problems, evidence = [], []
    want = subject.context.inventory.versions.patroni
    for name in subject.context.db_names:
        node, reason = subject.known(subject.snapshot.ask.node, name)
        if node is None:
            problems.append(f"{name}: {reason}")
            continue
        evidence.append(f"{name}: Patroni {node.version}, {node.role}, {node.state}")
        if node.version != want:
            problems.append(f"{name}: Patroni {node.version}, wanted {want}")
        if node.paused:
            problems.append(f"{name}: Patroni is paused, it would not fail over")
    return judged(problems, f"all {len(evidence)} answer, Patroni {want}", evidence)


def raft(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether every member of Raft sees a quorum, every partner, and the same leader."""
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
            f"{len(status.partners) - len(away)} of {len(names) - 1} partners, leader {status.leader},"
            f" term {status.term}, commit index {status.commit_index}"
        )
        if not status.has_quorum:
            problems.append(f"{name} sees no quorum")
        if away:
            problems.append(f"{name} does not reach {', '.join(away)}")
        if len(status.partners) != len(names) - 1:
            problems.append(f"{name} knows {len(status.partners)} partners, not {len(names) - 1}")
        whole += status.has_quorum and not away
    if len(leaders) > 1:
        problems.append(f"members name different leaders of Raft: {', '.join(map(str, leaders))}")
    return judged(problems, f"{whole}/{len(names)} members see all others", evidence)


def database(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether the application's database is there, in UTF-8, on the leader and its replicas."""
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
    problems += [f"{host}: no database {name}" for host, text in found.items() if not text]
    problems += [
        f"{host}: encoding {t.split(',')[0]}" for host, t in found.items() if t and not t.startswith("UTF8")
    ]
    evidence = [f"{host}: {text}" for host, text in found.items() if text]
    return judged(problems, f"{name} is on {len(evidence)} nodes, UTF8", evidence)


def extension(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether every node has the extension at the wanted version, and its files."""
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
            problems.append(f"{name}: vector {installed or 'missing'}, wanted {want}")
        elif want not in files:
            problems.append(f"{name}: the files of vector {want} are missing")
    return judged(problems, f"vector {want} on {len(evidence)} nodes", evidence)


def _available(subject: AcceptanceSubject) -> RowsFact:
    return subject.snapshot.ask.views.available


NODE_CHECKS = (
    Acceptance("nodes", "{nodes} PostgreSQL nodes configured", "Cluster", configured),
    Acceptance("leader", "leader elected and active", "Cluster", leader),
    Acceptance("streaming", "replicas streaming, lag 0", "Cluster", streaming, ("leader",)),
    Acceptance("synchronous", "commits wait for a replica (RPO 0)", "Cluster", synchronous, ("leader",)),
    Acceptance("rest", "Patroni REST reachable on {ports.patroni} on each", "Cluster", rest),
    Acceptance("raft", "Raft quorum {nodes}/{nodes}", "Cluster", raft),
    Acceptance("database", "database {cluster.database}", "Database", database),
    Acceptance(
        "extension",
        "extension vector {versions.pgvector} on primary and replicas",
        "Database",
        extension,
    ),
)


# --- The proxies: HAProxy's port, route and health checks; PgBouncer's port, authentication and pools ---


Look = Callable[[str], tuple[list[str], str]]
"""From a proxy to what is wrong there and the lines of evidence."""


def _everywhere(subject: AcceptanceSubject, summary: str, look: Look) -> CheckVerdict:
    """Judge every proxy alike."""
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
        return [f"container {container} is {state or 'unknown: Docker does not answer'}"], ""
    return [], f"running since {str(found['State']['StartedAt'])[:19]}Z, {found['RestartCount']} restarts"


def haproxy_active(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether HAProxy runs on every proxy."""
    summary = f"running on {len(subject.context.proxy_names)} proxies"
    return _everywhere(subject, summary, lambda name: _container(subject, name, HAPROXY))


def listening(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether a query comes through HAProxy's port to the leader."""
    port = subject.context.inventory.ports.primary

    def look(name: str) -> tuple[list[str], str]:
        rows, reason = subject.known(subject.snapshot.ask.views.primary, name)
        return ([reason], "") if not rows else ([], f"a query through port {port} answers")

    return _everywhere(subject, f"port {port} answers a query on every proxy", look)


def routing(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether HAProxy's port leads to the leader, and to no other."""
    snapshot = subject.snapshot

    def look(name: str) -> tuple[list[str], str]:
        rows, reason = subject.known(snapshot.ask.views.primary, name)
        if not rows:
            return [reason], ""
        replica, address = rows[0]
        host = snapshot.by_address.get(str(address), str(address))
        wrong = [f"leads to {host}, which is a replica"] if replica else []
        if snapshot.leader and host != snapshot.leader:
            wrong.append(f"leads to {host}, but {snapshot.leader} leads")
        return wrong, f"leads to {host} ({address}), which takes writes" if not replica else ""

    return _everywhere(subject, f"every proxy routes to {snapshot.leader}", look)


def health_checks(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether HAProxy checks every node, and finds just the leader fit for writes."""
    snapshot, names = subject.snapshot, subject.context.db_names

    def look(name: str) -> tuple[list[str], str]:
        servers, reason = subject.known(snapshot.ask.haproxy, name)
        if servers is None:
            return [reason], ""
        wrong = [
            f"{s.name} of {s.proxy} is not checked" for s in servers if not s.check or "no check" in s.status
        ]
        for proxy in ("primary", "replicas"):
            mine = {s.name for s in servers if s.proxy == proxy}
            wrong += [
                f"{missing} is not among the servers of {proxy}" for missing in names if missing not in mine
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
    """Judge whether PgBouncer runs and answers a query of the application's on every proxy."""
    port = subject.context.inventory.ports.pgbouncer

    def look(name: str) -> tuple[list[str], str]:
        wrong, line = _container(subject, name, PGBOUNCER)
        rows, reason = subject.known(subject.snapshot.ask.views.pooled, name)
        if rows:
            return wrong, f"{line or PGBOUNCER}, a query through port {port} answers"
        return [*wrong, reason], line

    proxies = len(subject.context.proxy_names)
    return _everywhere(subject, f"running on {proxies} proxies, port {port} answers a query", look)


def scram(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether PgBouncer lets clients in by SCRAM alone."""

    def look(name: str, config: Any) -> tuple[list[str], str]:
        kind = config.get("auth_type")
        return [] if kind == "scram-sha-256" else [f"auth_type is {kind}"], f"auth_type = {kind}"

    return _configured(subject, "auth_type is scram-sha-256", look)


def pool(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether the pools are as large as the inventory says."""
    wanted = subject.context.inventory.pgbouncer
    sizes = {
        "default_pool_size": wanted.pool_size,
        "reserve_pool_size": wanted.reserve_pool_size,
        "max_client_conn": wanted.max_client_connections,
        "max_prepared_statements": wanted.max_prepared_statements,
    }

    def look(name: str, config: Any) -> tuple[list[str], str]:
        wrong = [f"{k} is {config.get(k)}, wanted {v}" for k, v in sizes.items() if config.get(k) != str(v)]
        return wrong, ", ".join(f"{key} = {config.get(key)}" for key in sizes)

    summary = f"{wanted.pool_size} server connections a pool, {wanted.max_client_connections} clients"
    return _configured(subject, summary, look)


def transaction_mode(subject: AcceptanceSubject) -> CheckVerdict:
    """Judge whether connections are pooled by transaction, in every pool."""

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
