"""Health checks for sessions that block others: lock queues and exhausted connections.

They have no automatic repair: only the operator decides to terminate a session.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.queries import LOCK_WAIT_SECONDS
from kbpg.health.activity import queue_behind
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.services.prepared_transactions import PREPARED_ADVICE, Prepared, rollback_command
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.sessions import Backend, terminate_command
from kbpg.services.templates import sql_literal

LISTED = 5


def sessions_on(snapshot: Snapshot, host: str) -> list[Backend]:
    return [Backend(*row) for row in snapshot.facts.get_or_none(snapshot.ask.views.sessions, host) or ()]


def prepared_on(snapshot: Snapshot, host: str) -> list[Prepared]:
    return [Prepared(*row) for row in snapshot.facts.get_or_none(snapshot.ask.views.prepared, host) or ()]


def _literal(text: str) -> str:
    return sql_literal(text).strip()


def _pooled_clients_wait(snapshot: Snapshot) -> bool:
    return bool(snapshot.health.of_kind(rules.CLIENTS_WAITING)) or any(
        snapshot.pgbouncer_status(name) and snapshot.query_error(snapshot.ask.views.pooled, name)
        for name in snapshot.connected_proxies
    )


def check_lock_queues(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the head of each queue. `pg_blocking_pids` reports any prepared transaction as pid 0."""
    host = snapshot.primary or ""
    sessions = sessions_on(snapshot, host) if host else []
    blockers = {pid for each in sessions for pid in each.blocked_by}
    heads = [
        (each.pid, str(each), terminate_command(host, each), "terminating it rolls its transaction back")
        for each in sorted(sessions, key=lambda each: -each.open_seconds)
        if each.pid in blockers and not each.blocked_by
    ]
    heads += [
        (0, f"prepared transaction {each.literal}", rollback_command(each), PREPARED_ADVICE)
        for each in (prepared_on(snapshot, host) if 0 in blockers else ())
        if each.blocks
    ]
    is_pool_full = _pooled_clients_wait(snapshot) or rules.locks_fill_a_pool(snapshot.health.state)
    for pid, who, remedy, advice in heads:
        queue = queue_behind(pid, sessions)
        fills_pool = is_pool_full and len(queue) >= min(10, snapshot.inventory.pgbouncer.pool_size)
        waiters = [each for each in queue if each.is_client and each.waited > LOCK_WAIT_SECONDS]
        lasting = len(waiters) >= rules.MIN_LOCK_QUEUE
        if fills_pool or lasting:
            first = [each for each in queue if pid in each.blocked_by][:LISTED]
            yield Observation(
                host,
                f"{who} blocks {len(queue)} sessions",
                (*(f"waiting for it: {each}" for each in first), advice),
                remedy,
                severity=Severity.CRITICAL if _pooled_clients_wait(snapshot) else None,
                subject=f"pid {pid}" if pid else who,
            )


def _pooled_pids(snapshot: Snapshot, host: str) -> set[int]:
    ports = snapshot.inventory.ports
    port = ports.primary if host == snapshot.primary else ports.replicas
    consoles = filter(None, map(snapshot.pgbouncer_status, snapshot.connected_proxies))
    return {int(row["remote_pid"]) for each in consoles for row in each.servers if int(row["port"]) == port}


def _largest_consumers(snapshot: Snapshot, hosts: Sequence[str]) -> tuple[str, tuple[str, ...], str]:
    """Return who has the most direct connections, the evidence, and a command that terminates the idle ones."""
    groups: dict[tuple[str, str], list[Backend]] = {}
    pooled = {host: _pooled_pids(snapshot, host) for host in hosts}
    for host in hosts:
        for each in sessions_on(snapshot, host):
            if (
                each.is_client
                and each.pid not in pooled[host]
                and not each.application.startswith(("Patroni", "kbpg"))
            ):
                groups.setdefault((each.role, each.application), []).append(each)
    if not groups:
        return "", (), ""
    ranked = sorted(groups, key=lambda key: -len(groups[key]))
    names = {key: f"role {key[0]}, application {key[1] or '(no name)'}" for key in ranked}
    evidence = tuple(
        f"{names[key]}: "
        + ", ".join(f"{n} {state}" for state, n in Counter(s.state for s in groups[key]).items())
        for key in ranked[:LISTED]
    )
    top = ranked[0]
    commands = []
    idle = Counter(each.state for each in groups[top] if each.state.startswith("idle")).most_common(1)
    for host in hosts if idle else ():
        where = "usename = {} and application_name = {} and state = {}".format(
            *map(_literal, (*top, idle[0][0]))
        )
        spared = [
            s.pid
            for s in sessions_on(snapshot, host)
            if s.pid in pooled[host] and (s.role, s.application) == top
        ]
        where += f" and pid not in ({', '.join(map(str, spared))})" if spared else ""
        query = f"select count(pg_terminate_backend(pid)) from pg_stat_activity where {where}"  # noqa: S608
        commands.append(kbpg_psql_command(query, host=host))
    return f"; {names[top]} has {len(groups[top])}", evidence, " && ".join(commands)


def check_connection_usage(snapshot: Snapshot) -> Iterable[Observation]:
    for problem in snapshot.health.of_kind(rules.CONNECTIONS_FULL):
        who, evidence, remedy = _largest_consumers(snapshot, [problem.host])
        used, most = snapshot.health.state.connections[problem.host]
        severity = Severity.CRITICAL if used >= most and problem.host == snapshot.primary else None
        yield Observation(problem.host, f"{problem.detail}{who}", evidence, remedy, severity=severity)


def check_direct_connections(snapshot: Snapshot) -> Iterable[Observation]:
    for problem in snapshot.health.of_kind(rules.DIRECT_LIMIT_REACHED):
        hosts = [
            n for n in snapshot.connected_db_hosts if (n == snapshot.primary) == (problem.peer == "primary")
        ]
        who, evidence, remedy = _largest_consumers(snapshot, hosts)
        yield Observation(problem.host, f"{problem.detail}{who}", evidence, remedy, subject=problem.peer)


CHECKS = (
    Check(
        "lock-queue",
        "sessions are queued behind a lock",
        Severity.WARNING,
        "they hold their connections while they wait, so clients that need other tables soon wait too",
        "{kbpg} top",
        check_lock_queues,
        explained_by=("primary-stalled",),
    ),
    Check(
        "connections-full",
        "nearly all connections are in use",
        Severity.WARNING,
        "PostgreSQL refuses new connections, including PgBouncer's, once all are in use",
        "{kbpg} top",
        check_connection_usage,
        explained_by=("primary-stalled", "lock-queue"),
    ),
    Check(
        "direct-connections-full",
        "direct clients have used nearly all of their connections",
        Severity.WARNING,
        "at haproxy.max_direct_connections this proxy refuses clients that bypass PgBouncer, but no pooled ones",
        "{kbpg} top",
        check_direct_connections,
        explained_by=("primary-stalled", "lock-queue", "no-leader"),
    ),
)
