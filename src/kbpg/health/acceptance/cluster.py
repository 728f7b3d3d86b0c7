"""Acceptance checks of the cluster's services: PostgreSQL, Patroni, consensus, pgvector, HAProxy and PgBouncer."""

import re
from collections.abc import Callable, Iterable
from typing import Any

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.cluster.assessment.verifications import summarize_promises
from kbpg.common.wait import Poll
from kbpg.engine.transport import sql
from kbpg.engine.transport.sql import AUTHENTICATION_FAILED
from kbpg.health.acceptance.check import (
    NO_REPLICA,
    AcceptanceCheck,
    CheckVerdict,
    failed_verdict,
    verdict_from_problems,
)
from kbpg.health.acceptance.subject import AcceptanceSubject, make_pgbouncer_config_fact
from kbpg.health.checks.layout import check_virtual_ip
from kbpg.health.checks.postgres import check_pgvector_installed, check_pgvector_version
from kbpg.health.checks.proxies import check_read_write_routing
from kbpg.inventory.access_rules import pgbouncer_auth_type
from kbpg.inventory.pooler_processes import (
    clients_per_process,
    servers_per_process,
)
from kbpg.services.consensus import consensus_store
from kbpg.services.haproxy import Server
from kbpg.services.layout import HAPROXY, PGBOUNCER
from kbpg.services.patroni import hosts_by_member
from kbpg.services.virtual_ip import client_errors

REPLICA_CATCH_UP_TIMEOUT = 5.0
"""Seconds for a replica to replay up to the primary's WAL position at the start; measured: milliseconds."""
_REPLICATION_LAG_QUERY = """
select application_name, state, sync_state, greatest(pg_wal_lsn_diff(%s::pg_lsn, replay_lsn), 0)::bigint,
       pg_wal_lsn_diff(pg_current_wal_lsn(), replay_lsn)::bigint
  from pg_catalog.pg_stat_replication order by 1
"""
"""Each replica's replay lag in bytes, behind a given LSN and behind the current one."""


def check_postgresql_nodes(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every db host runs the expected PostgreSQL version, with the same system identifier."""
    problems = []
    evidence = []
    systems = set()
    want = subject.context.inventory.versions.postgresql
    for name in subject.context.db_names:
        postgres, reason = subject.get_fact_or_error(subject.snapshot.ask.postgres, name)
        rows, no_identifier = subject.get_fact_or_error(subject.snapshot.ask.views.identifier, name)
        if subject.context.inventory.topology.delay_of(name) and AUTHENTICATION_FAILED in reason:
            continue  # it gets kbpg's password late
        if not postgres or not rows:
            problems.append(f"{name}: {reason or no_identifier}")
            continue
        system = rows[0][0]
        version = postgres.version
        systems.add(system)
        role = "replica" if postgres.read_only else "primary"
        evidence.append(f"{name}: PostgreSQL {version}, {role}, system identifier {system}")
        if not re.match(rf"{want}(\D|$)", version):  # such as 16.4 or 19rc1
            problems.append(f"{name}: PostgreSQL {version}, expected {want}")
    if len(systems) > 1:
        problems.append(f"{len(systems)} different system identifiers")
    return verdict_from_problems(
        problems, f"{len(evidence)} nodes, PostgreSQL {want}, one system identifier", evidence
    )


def check_single_primary(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that there is exactly one primary, that it accepts writes, and that all nodes agree on it."""
    state = subject.snapshot.health.state
    problems = subject.problems(
        rules.NO_PRIMARY, rules.SPLIT_BRAIN, rules.PRIMARY_READ_ONLY, rules.PRIMARY_DISPUTED
    )
    if (primary := state.primary_member) and (primary.problem or primary.read_only is None):
        problems.append(f"could not confirm that {primary.name} accepts writes")
    summary = f"{state.leader} is the primary and accepts writes, {len(state.primary_seen_by)} nodes agree"
    return verdict_from_problems(problems, summary, _describe_node_states(subject))


def _describe_node_states(subject: AcceptanceSubject) -> list[str]:
    lines = []
    for name in subject.context.db_names:
        node, reason = subject.get_fact_or_error(subject.snapshot.ask.node, name)
        lines.append(f"{name}: {node.role}, {node.state}" if node else f"{name}: {reason}")
    return lines


def check_replicas_streaming(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every replica is streaming and has replayed up to the primary's WAL position at the start."""
    if len(subject.context.inventory.db) == 1:
        return NO_REPLICA
    if problems := subject.problems(*rules.REPLICA_KINDS):
        return verdict_from_problems(problems, "", _describe_node_states(subject))
    name = str(subject.snapshot.primary)
    login = subject.context.superuser_login()
    with sql.connect(subject.hosts[name], login) as connection:
        position = str(sql.fetch_rows(connection, "select pg_current_wal_lsn()")[0][0])
        for _ in Poll(REPLICA_CATCH_UP_TIMEOUT, 0.05):
            rows = connection.execute(_REPLICATION_LAG_QUERY, (position,)).fetchall()
            late = [row for row in rows if row[1] == "streaming" and row[3] is not None and row[3] > 0]
            if all(subject.context.inventory.topology.delay_of(row[0]) for row in late):
                break
    facts = subject.snapshot.facts
    node = subject.snapshot.ask.node
    hosts = hosts_by_member(facts, node, subject.context.db_names)
    found = {hosts.get(row[0]): row for row in rows}
    evidence = []
    for other in (each for each in subject.context.topology.current if each != name):
        _, state, how, lag, now = found.get(other, (other, "disconnected", "async", None, None))
        evidence.append(
            f"{other}: {state} ({how}), {lag} bytes left to replay up to {position}, current lag {now} bytes"
        )
        if state != "streaming":
            problems.append(f"{other} is {state}, not streaming")
        elif lag is None or lag > 0:
            problems.append(f"{other} is {lag} bytes behind after {REPLICA_CATCH_UP_TIMEOUT:g} s")
    return verdict_from_problems(problems, f"{len(evidence)} replicas streaming, lag 0", evidence)


def check_synchronous_replication(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that there is a synchronous standby, if the inventory requires one."""
    if not subject.context.inventory.has_failover:
        return NO_REPLICA
    state = subject.snapshot.health.state
    setting = subject.snapshot.postgres_settings(str(state.leader)).get("synchronous_standby_names")
    evidence = [f"synchronous_standby_names = {setting[0] if setting else 'unknown'}"]
    evidence += [f"{name}: streaming ({how})" for name, how in state.sync_states.items()]
    summary = "asynchronous, as set in the inventory: a failover may lose commits"
    if state.synchronous:
        count = sum(bool(member.sync) for member in state.members)
        summary = f"commits wait for a replica (at least 1 of {count} candidates)"
    problems = subject.problems(rules.NO_SYNCHRONOUS_STANDBY, rules.COMMITS_DO_NOT_WAIT)
    return verdict_from_problems(problems, summary, evidence)


def check_patroni_rest_api(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that Patroni responds on every db host, has the expected version, and is not paused."""
    want = subject.context.inventory.versions.patroni
    nodes, problems = subject.get_fact_on_hosts(subject.snapshot.ask.node, subject.context.db_names)
    evidence = []
    for name, node in nodes.items():
        evidence.append(f"{name}: Patroni {node.version}, {node.role}, {node.state}")
        if node.version != want:
            problems.append(f"{name}: Patroni {node.version}, expected {want}")
    problems += subject.problems(rules.PATRONI_PAUSED)
    return verdict_from_problems(problems, f"all {len(evidence)} nodes respond, Patroni {want}", evidence)


def check_consensus_quorum(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every member has a quorum, is connected to all its peers, and reports the same leader."""
    store = consensus_store(subject.context)
    views = subject.snapshot.health.state.store.responding_members
    problems = subject.problems(*rules.QUORUM_KINDS, *rules.MEMBERSHIP_KINDS, rules.ENDPOINT_UNUSABLE)
    if len(leaders := {view.leader for view in views.values()}) > 1:
        problems.append(f"members report different leaders: {', '.join(map(str, leaders))}")
    evidence = [f"{name}: {view.describe(store.partner_count)}" for name, view in views.items()]
    return verdict_from_problems(problems, f"{len(views)}/{len(views)} {store.healthy_phrase}", evidence)


def check_health(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that the assessment finds no problem, including those that no other check is about."""
    health = subject.snapshot.health
    headline = f"{health.verdict}: {health.summary}"
    if health.verdict is ClusterVerdict.HEALTHY:
        promises = [
            f"{name}: {each.outcome} {each.detail}".strip()
            for name, each in summarize_promises(health).items()
        ]
        return verdict_from_problems([], health.summary, [headline, *promises])
    return failed_verdict(headline, *map(str, health.listed_problems))


def check_application_database(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that the application's database exists, with UTF-8 encoding, on the primary and the replicas."""
    name = subject.context.inventory.cluster.database
    login = subject.context.superuser_login()
    query = "select pg_encoding_to_char(encoding), datcollate, pg_database_size(oid) from pg_database"

    def describe_database(host: str) -> str:
        with sql.connect(subject.hosts[host], login) as connection:
            row = connection.execute(f"{query} where datname = %s".encode(), (name,)).fetchone()
        return f"{row[0]}, {row[1]}, {row[2] / 1e6:.1f} MB" if row else ""

    found, problems = subject.try_on_hosts(subject.context.topology.current, describe_database)
    problems += [f"{host}: database {name} does not exist" for host, text in found.items() if not text]
    problems += [
        f"{host}: encoding {t.split(',')[0]}" for host, t in found.items() if t and not t.startswith("UTF8")
    ]
    evidence = [f"{host}: {text}" for host, text in found.items() if text]
    return verdict_from_problems(problems, f"{name} exists on {len(evidence)} nodes, UTF8", evidence)


def check_pgvector_extension(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every node has the expected pgvector version, and its extension files."""
    want = subject.context.inventory.versions.pgvector
    snapshot = subject.snapshot
    nodes = subject.context.topology.current
    extensions, problems = subject.get_fact_on_hosts(snapshot.ask.extensions, nodes)
    available, unread = subject.get_fact_on_hosts(snapshot.ask.views.available, extensions)
    problems += unread + subject.observations(nodes, check_pgvector_installed, check_pgvector_version)
    evidence = []
    for name, rows in available.items():
        installed = dict(extensions[name]).get("vector", "missing")
        role = "primary" if name == snapshot.primary else "replica"
        files = ", ".join(sorted(row[1] for row in rows))
        evidence.append(f"{name} ({role}): vector {installed}, files {files}")
    return verdict_from_problems(problems, f"vector {want} on {len(evidence)} nodes", evidence)


NODE_CHECKS = (
    AcceptanceCheck("nodes", "{nodes} PostgreSQL nodes configured", "Cluster", check_postgresql_nodes),
    AcceptanceCheck("leader", "primary elected and active", "Cluster", check_single_primary),
    AcceptanceCheck(
        "streaming", "replicas streaming, lag 0", "Cluster", check_replicas_streaming, ("leader",)
    ),
    AcceptanceCheck(
        "synchronous",
        "commits wait for a replica (RPO 0)",
        "Cluster",
        check_synchronous_replication,
        ("leader",),
    ),
    AcceptanceCheck(
        "rest", "Patroni REST API reachable on port {ports.patroni}", "Cluster", check_patroni_rest_api
    ),
    AcceptanceCheck("raft", "{store} quorum {nodes}/{nodes}", "Cluster", check_consensus_quorum),
    AcceptanceCheck("health", "status is healthy", "Cluster", check_health),
    AcceptanceCheck("database", "database {cluster.database}", "Database", check_application_database),
    AcceptanceCheck(
        "extension",
        "extension vector {versions.pgvector} on primary and replicas",
        "Database",
        check_pgvector_extension,
    ),
)


# --- HAProxy and PgBouncer ---


ProxyCheck = Callable[[str], tuple[list[str], str]]
"""Takes a proxy's name; returns its problems and its lines of evidence."""


def _check_each_proxy(subject: AcceptanceSubject, summary: str, check: ProxyCheck) -> CheckVerdict:
    problems, evidence = [], []
    lost = subject.snapshot.unreachable
    for name in subject.context.proxy_names:
        if name in lost:
            problems.append(f"{name}: {lost[name].reason}")
            continue
        wrong, line = check(name)
        problems += [f"{name}: {text}" for text in wrong]
        evidence += [f"{name}: {part}" for part in line.splitlines()]
    return verdict_from_problems(problems, summary, evidence)


def _check_container_running(subject: AcceptanceSubject, name: str, container: str) -> tuple[list[str], str]:
    state = subject.snapshot.container_state(name, container)
    found = (subject.snapshot.containers(name) or {}).get(container)
    if state != "running" or found is None:
        return [f"container {container} is {state or 'in an unknown state: Docker is not responding'}"], ""
    return [], f"running since {str(found['State']['StartedAt'])[:19]}Z, {found['RestartCount']} restarts"


def check_haproxy_running(subject: AcceptanceSubject) -> CheckVerdict:
    summary = f"running on {len(subject.context.proxy_names)} proxies"
    return _check_each_proxy(subject, summary, lambda name: _check_container_running(subject, name, HAPROXY))


def check_haproxy_port(subject: AcceptanceSubject) -> CheckVerdict:
    routes, problems = subject.get_fact_on_hosts(
        subject.snapshot.ask.views.primary, subject.context.proxy_names
    )
    success = f"a query through port {subject.context.inventory.ports.primary} succeeded"
    return verdict_from_problems(
        problems, f"{success} on every proxy", [f"{name}: {success}" for name in routes]
    )


def check_haproxy_routes_to_primary(subject: AcceptanceSubject) -> CheckVerdict:
    snapshot = subject.snapshot
    proxies = subject.context.proxy_names
    routes, problems = subject.get_fact_on_hosts(snapshot.ask.views.primary, proxies)
    problems += subject.observations(proxies, check_read_write_routing)
    evidence = []
    for name, [(is_replica, address)] in routes.items():
        if not is_replica:
            host = snapshot.host_names_by_address.get(str(address), str(address))
            evidence.append(f"{name}: routes to {host} ({address}), which accepts writes")
    return verdict_from_problems(problems, f"every proxy routes to {snapshot.primary}", evidence)


def check_haproxy_health_checks(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that HAProxy runs health checks on every node, and that only the primary is up for writes."""
    snapshot = subject.snapshot
    names = subject.context.db_names

    def check_proxy(name: str) -> tuple[list[str], str]:
        servers, reason = subject.get_fact_or_error(snapshot.ask.haproxy, name)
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
        misrouted = snapshot.health.of_kind(rules.NO_WRITE_ROUTE, rules.WRONG_WRITE_ROUTE)
        wrong += [str(problem) for problem in misrouted if problem.host == name]
        return wrong, "\n".join(_format_backend_servers(servers, proxy) for proxy in ("primary", "replicas"))

    return _check_each_proxy(
        subject, f"{len(names)} nodes checked by every proxy, one up for writes", check_proxy
    )


def _format_backend_servers(servers: Iterable[Server], proxy: str) -> str:
    mine = (f"{server.name} {server.status} ({server.check})" for server in servers if server.proxy == proxy)
    return f"{proxy}: {', '.join(mine)}"


def check_pgbouncer_running(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that PgBouncer is running on every proxy, and that a query as the application user succeeds."""
    port = subject.context.inventory.ports.pgbouncer

    def check_proxy(name: str) -> tuple[list[str], str]:
        wrong, line = _check_container_running(subject, name, PGBOUNCER)
        rows, reason = subject.get_fact_or_error(subject.snapshot.ask.views.pooled, name)
        if rows:
            return wrong, f"{line or PGBOUNCER}, a query through port {port} succeeded"
        return [*wrong, reason], line

    proxies = len(subject.context.proxy_names)
    return _check_each_proxy(
        subject, f"running on {proxies} proxies, a query through port {port} succeeded", check_proxy
    )


def check_pgbouncer_scram(subject: AcceptanceSubject) -> CheckVerdict:
    expected = pgbouncer_auth_type(subject.context.inventory)

    def check_config(name: str, config: Any) -> tuple[list[str], str]:
        kind = config.get("auth_type")
        return [] if kind == expected else [f"auth_type is {kind}"], f"auth_type = {kind}"

    return _check_pgbouncer_config(subject, f"auth_type is {expected}", check_config)


def check_pgbouncer_pool_sizes(subject: AcceptanceSubject) -> CheckVerdict:
    expected = subject.context.inventory.pgbouncer
    sizes = {
        "default_pool_size": servers_per_process(expected.pool_size, expected.processes),
        "reserve_pool_size": servers_per_process(expected.reserve_pool_size, expected.processes),
        "max_client_conn": clients_per_process(expected.required_clients, expected.processes),
        "max_prepared_statements": expected.max_prepared_statements,
    }

    def is_correct(key: str, value: str | None) -> bool:
        if key == "max_client_conn" and expected.max_client_connections is None:  # it depends on the host
            return value is not None and value.isdecimal() and int(value) >= sizes[key]
        return value == str(sizes[key])

    def check_config(name: str, config: Any) -> tuple[list[str], str]:
        wrong = [
            f"{k} is {config.get(k)}, expected {v}"
            for k, v in sizes.items()
            if not is_correct(k, config.get(k))
        ]
        return wrong, ", ".join(f"{key} = {config.get(key)}" for key in sizes)

    bound = "up to" if expected.max_client_connections else "at least"
    summary = f"{expected.pool_size} server connections per pool, {bound} {expected.required_clients} clients"
    return _check_pgbouncer_config(subject, summary, check_config)


def check_pgbouncer_transaction_mode(subject: AcceptanceSubject) -> CheckVerdict:

    def check_config(name: str, config: Any) -> tuple[list[str], str]:
        mode = config.get("pool_mode")
        console, _ = subject.get_fact_or_error(subject.snapshot.ask.pooler, name)
        pools = {
            f"{row['database']}/{row['user']}": row.get("pool_mode")
            for row in (console.pools if console else ())
            if row["database"] != "pgbouncer"
        }
        wrong = [] if mode == "transaction" else [f"pool_mode is {mode}"]
        wrong += [f"pool {each} is in {how} mode" for each, how in pools.items() if how != "transaction"]
        return wrong, f"pool_mode = {mode}; pools {', '.join(pools) or 'none yet'}"

    return _check_pgbouncer_config(subject, "every pool is in transaction mode", check_config)


def _check_pgbouncer_config(
    subject: AcceptanceSubject, summary: str, check: Callable[[str, Any], tuple[list[str], str]]
) -> CheckVerdict:
    def check_proxy(name: str) -> tuple[list[str], str]:
        config, reason = subject.get_fact_or_error(make_pgbouncer_config_fact(subject.context), name)
        return ([reason], "") if config is None else check(name, config)

    return _check_each_proxy(subject, summary, check_proxy)


PROXY_CHECKS = (
    AcceptanceCheck("haproxy", "{proxies} HAProxy active", "HAProxy", check_haproxy_running),
    AcceptanceCheck("haproxy-port", "{ports.primary} listening", "HAProxy", check_haproxy_port),
    AcceptanceCheck(
        "haproxy-route", "routing to the primary", "HAProxy", check_haproxy_routes_to_primary, ("leader",)
    ),
    AcceptanceCheck(
        "haproxy-checks", "health checks active", "HAProxy", check_haproxy_health_checks, ("leader",)
    ),
    AcceptanceCheck(
        "pgbouncer", "{proxies} PgBouncer active on {ports.pgbouncer}", "PgBouncer", check_pgbouncer_running
    ),
    AcceptanceCheck("pgbouncer-scram", "SCRAM", "PgBouncer", check_pgbouncer_scram),
    AcceptanceCheck("pgbouncer-pool", "pool configured", "PgBouncer", check_pgbouncer_pool_sizes),
    AcceptanceCheck("pgbouncer-mode", "transaction mode", "PgBouncer", check_pgbouncer_transaction_mode),
)


def check_clients_reach_virtual_ip(subject: AcceptanceSubject) -> CheckVerdict:
    address = subject.context.inventory.cluster.virtual_ip
    errors = client_errors(subject.context, subject.snapshot.facts)
    problems = [each.seen for each in check_virtual_ip(subject.snapshot)]
    problems += [f"a query from {name} through {address} fails: {why}" for name, why in errors.items()]
    return verdict_from_problems(problems, f"the application's queries work through {address}", [])


VIRTUAL_IP_CHECK = AcceptanceCheck(
    "virtual-ip", "the virtual IP address", "PgBouncer", check_clients_reach_virtual_ip, ("leader",)
)
