"""Every kind of problem, next to the rule that finds it. Within a component, the worst for clients comes first."""

import shlex
from collections.abc import Iterable

from kbpg.cluster.assessment.problem import Advice, Blocks, Problem, ProblemKind
from kbpg.cluster.assessment.queries import PORT_CONNECT_TIMEOUT
from kbpg.cluster.assessment.state import (
    ClusterState,
    MemberStatus,
    PoolStatus,
    ProxyStatus,
    VirtualIpStatus,
    format_replication_lag,
)
from kbpg.engine.model import CLUSTER
from kbpg.inventory.document import format_exact_size
from kbpg.services.consensus_record import RESERVED_LEADER
from kbpg.services.patroni import ProbeReport


def find_problems(state: ClusterState) -> Iterable[Problem]:
    yield from _primary_problems(state)
    yield from _stall_problems(state)
    yield from _data_problems(state)
    yield from _session_problems(state)
    for member in state.members:
        yield from _node_problems(member)
        yield from _thread_problems(member.name, state)
        yield from _replica_problems(member, state)
    yield from _synchronous_problems(state)
    yield from _patroni_problems(state)
    yield from _quorum_problems(state)
    yield from _membership_problems(state)
    for proxy in state.proxies:
        if not proxy.problem:
            yield from _haproxy_problems(proxy, state)
            yield from _read_routing_problems(proxy, state)
            yield from _pgbouncer_problems(proxy)
        elif all(member.name != proxy.name for member in state.members):
            yield Problem(HOST_UNREACHABLE, proxy.name, f"{proxy.name} unreachable", proxy.problem)
    if state.virtual_ip:
        yield from _virtual_ip_problems(state.virtual_ip)


# --- The primary ---


NO_PRIMARY = ProblemKind(("no-leader",), Blocks.OTHER_NODES)
SPLIT_BRAIN = ProblemKind(("two-leaders",), Blocks.OTHER_NODES)
PRIMARY_READ_ONLY = ProblemKind(("no-leader",))
PRIMARY_DISPUTED = ProblemKind(("leader-disagreement",))
ON_NEW_STORE = ProblemKind(("consensus-migration",))
PATRONI_PAUSED = ProblemKind(("patroni-paused",))


def _primary_problems(state: ClusterState) -> Iterable[Problem]:
    leader = state.primary_member
    if len(state.acting_primaries) > 1:
        title = f"{' and '.join(state.acting_primaries)} each claim to be the primary"
        yield Problem(SPLIT_BRAIN, CLUSTER, title, implied=leader is None)
    elif leader is None:
        yield Problem(NO_PRIMARY, CLUSTER, "there is no primary", implied=True)
    elif leader.read_only and not state.source_nodes:
        title = f"PostgreSQL on {leader.name} does not accept writes"
        yield Problem(PRIMARY_READ_ONLY, CLUSTER, title, implied=True)


def _patroni_problems(state: ClusterState) -> Iterable[Problem]:
    if state.paused:
        command = "resume" if state.primary_member else "diagnose"
        detail = f"no automatic failover in maintenance mode; run kbpg {command}"
        yield Problem(PATRONI_PAUSED, CLUSTER, "Patroni is paused", detail)
    leader = state.primary_member
    for name, seen in state.primary_seen_by.items():
        if seen == RESERVED_LEADER:
            detail = "the migration has not finished; run kbpg apply-all"
            yield Problem(ON_NEW_STORE, name, f"{name} has moved to the new consensus store", detail)
        elif leader and not leader.problem and seen != leader.name:
            yield Problem(PRIMARY_DISPUTED, name, f"{name} reports {seen or 'no node'} as the primary")


# --- Data ---


VOLUME_UNMOUNTED = ProblemKind(("volume-unmounted",))
PAGES_DAMAGED = ProblemKind(("checksum-failure",))
"""It blocks no restart, because the repair may need a switchover."""


def _data_problems(state: ClusterState) -> Iterable[Problem]:
    for name, missing in state.missing_volumes.items():
        for point in sorted(set(missing.values())):
            yield Problem(VOLUME_UNMOUNTED, name, f"{point} is not mounted on {name}")
    for name in state.damaged_nodes:
        yield Problem(PAGES_DAMAGED, name, f"{name} has damaged data pages")


# --- Stalls and queues ---


MIN_LOCK_QUEUE = 2
CONNECTION_WARNING_FRACTION = 0.9

PRIMARY_STALLED = ProblemKind(("primary-stalled",), Blocks.OTHER_NODES, 20.0)
NODE_STALLED = ProblemKind(("node-stalled",), Blocks.CURRENT_REPLICAS, 20.0)
LOCK_QUEUE = ProblemKind(("lock-queue",))
CONNECTIONS_FULL = ProblemKind(("connections-full",))
DIRECT_LIMIT_REACHED = ProblemKind(("direct-connections-full",))


def _stall_problems(state: ClusterState) -> Iterable[Problem]:
    for name, progress in state.progress.items():
        if name == state.leader and progress.blocks_writes:
            yield Problem(
                PRIMARY_STALLED, name, f"{name} is stalled", progress.describe_stall(), implied=True
            )
        elif progress.stall and not (progress.stall == "receiver" and state.primary_stall):
            yield Problem(NODE_STALLED, name, f"{name} is stalled", progress.describe_stall())
        elif progress.fenced:
            yield Problem(
                NODE_STALLED, name, f"{name} is fenced", f"PostgreSQL was killed: {progress.fenced}"
            )


def locks_fill_a_pool(state: ClusterState) -> bool:
    """Return whether the next client would wait. Then advisory locks count too, and so do shorter waits."""
    pools = [pool for proxy in state.proxies for pool in proxy.pools or ()]
    is_full = any(pool.servers_active >= state.pool_size and not pool.servers_idle for pool in pools)
    return is_full and state.blocked_sessions >= max(
        state.pool_size - 1, MIN_LOCK_QUEUE
    )  # one may hold the lock


def _session_problems(state: ClusterState) -> Iterable[Problem]:
    queued = state.blocked_sessions if locks_fill_a_pool(state) else state.lock_waiters
    if state.leader and queued >= MIN_LOCK_QUEUE:
        yield Problem(LOCK_QUEUE, state.leader, f"{queued} sessions are queued behind locks")
    for name, (used, most) in state.connections.items():
        if used > CONNECTION_WARNING_FRACTION * most:
            detail = f"{used} connections are in use, and applications are refused at {most}"
            yield Problem(CONNECTIONS_FULL, name, f"{name} is running out of connections", detail)
    for name, usage in state.direct.items():
        for target in ("primary", "replicas"):
            if usage.get("limit") and usage[target] > CONNECTION_WARNING_FRACTION * usage["limit"]:
                detail = f"{usage[target]} of {usage['limit']} direct connections to the {target} are in use"
                yield Problem(
                    DIRECT_LIMIT_REACHED, name, f"{name} is running out of connections", detail, target
                )


# --- Replication ---


MAX_REPLAY_LAG_SECONDS = 10.0
"""Replay lag, in seconds, above which a replica is reported as lagging; a healthy one is milliseconds behind."""
CATCH_UP_DEADLINE = 120.0
"""Seconds within which a replica's lag must shrink, such as after its own restart."""
SYNCHRONOUS_DEADLINE = 20.0
"""Seconds for a streaming replica to become synchronous again: a few Patroni loops."""
STREAMING_FAILURES = (
    "replica-rejoining",
    "replica-awaits-transaction",
    "replica-no-checkpoint",
    "replica-wal-removed",
    "replica-diverged",
    "replica-foreign",
    "replica-password",
    "replica-slot-missing",
)
"""The findings for the causes that `diagnose` recognizes."""

NOT_STREAMING = ProblemKind(("replica-not-streaming", *STREAMING_FAILURES), Blocks.OTHER_NODES)
REPLAY_PAUSED = ProblemKind(("replica-replay-paused",), Blocks.CURRENT_REPLICAS)
LAGGING = ProblemKind(("replica-lag",), Blocks.CURRENT_REPLICAS, CATCH_UP_DEADLINE)
DELAYED = ProblemKind(("replica-lag",), Blocks.CURRENT_REPLICAS, CATCH_UP_DEADLINE)
"""Lag within `max_lag`. Load or a long query on the replica can cause it, so it does not fail an installation."""
WRONG_TIMELINE = ProblemKind(
    ("replica-timeline",),
    advice=Advice(
        "a replica is not on the primary's timeline",
        "Patroni does not promote it until it has replayed the last promotion",
        "{kbpg} logs --host {host} patroni",
    ),
)
REPLICA_ISOLATED = ProblemKind(
    ("replica-isolated",),
    advice=Advice(
        "a replica-only node cannot use the consensus store",
        "it would not follow the next primary, and gets no changes of the configuration",
        "{kbpg} logs --host {host} patroni",
    ),
)
REPLICA_KINDS = (NOT_STREAMING, REPLAY_PAUSED, LAGGING, WRONG_TIMELINE)
NO_SYNCHRONOUS_STANDBY = ProblemKind(("synchronous-missing",), Blocks.OTHER_NODES, SYNCHRONOUS_DEADLINE)
COMMITS_DO_NOT_WAIT = ProblemKind(("synchronous-missing",))
NOT_SYNCHRONOUS_YET = ProblemKind((), Blocks.OTHER_NODES, SYNCHRONOUS_DEADLINE)
"""A returning replica streams for some seconds before Patroni counts it (`Ha._process_quorum_replication`). If the
other one stopped meanwhile, commits would wait for no replica, or for the one that is down."""


def _replica_problems(member: MemberStatus, state: ClusterState) -> Iterable[Problem]:
    name = member.name
    leader = state.primary_member
    limit = state.max_lag if state.max_failover_lag is None else min(state.max_lag, state.max_failover_lag)
    seconds = min(MAX_REPLAY_LAG_SECONDS, state.max_delay or MAX_REPLAY_LAG_SECONDS)
    if member.replay_paused:
        detail = "run select pg_wal_replay_resume() there"
        yield Problem(REPLAY_PAUSED, name, f"WAL replay is paused on {name}", detail)
    if leader is None or member.is_primary:
        return
    progress = state.progress.get(name, ProbeReport())
    if progress.isolated and state.store.hosts_with_quorum:
        yield Problem(REPLICA_ISOLATED, name, f"{name} cannot use {state.store.title}")
    if not member.is_following:
        down = bool(member.problem) or member.answers is False
        yield Problem(
            NOT_STREAMING, name, f"{name} is not streaming", f"its state is {member.state}", implied=down
        )
    elif member.delay_seconds:
        if progress.delay > MAX_REPLAY_LAG_SECONDS:
            detail = f"{progress.delay:.0f} s more than its delay of {member.delay_seconds} s"
            yield Problem(DELAYED, name, f"{name} is lagging", detail, implied=member.replay_paused)
    elif _is_lagging(member, limit, seconds):
        limits = f"limits {format_exact_size(limit)}, {seconds:g} s"
        detail = f"{format_replication_lag(member)} behind the primary; {limits}"
        kind = LAGGING if (member.lag_bytes or 0) > state.max_lag else DELAYED
        yield Problem(kind, name, f"{name} is lagging", detail, implied=member.replay_paused)
    elif member.timeline and leader.timeline and member.timeline != leader.timeline:
        detail = f"the primary is on timeline {leader.timeline}"
        yield Problem(WRONG_TIMELINE, name, f"{name} is on timeline {member.timeline}", detail)


def _is_lagging(member: MemberStatus, limit: int, seconds: float) -> bool:
    # Ignore replay_lag when there is nothing left to replay: it then keeps its last measured value
    late = bool(member.lag_bytes) and (member.lag_seconds or 0.0) > seconds
    return late or (member.lag_bytes or 0) > limit


def _synchronous_problems(state: ClusterState) -> Iterable[Problem]:
    if not state.synchronous or state.rpo_zero is None:
        return
    if not state.has_synchronous_standby:
        title = "commits are blocked" if state.rpo_zero else "RPO is not 0"
        yield Problem(NO_SYNCHRONOUS_STANDBY, CLUSTER, title, "no synchronous standby is streaming")
    elif not state.rpo_zero:
        detail = "synchronous_commit lets commits return before a replica has them"
        yield Problem(COMMITS_DO_NOT_WAIT, CLUSTER, "RPO is not 0", detail)
    if "quorum" in state.sync_states.values():
        for name in (
            m.name for m in state.members if m.state == "streaming" and not (m.sync or m.replica_only)
        ):
            yield Problem(NOT_SYNCHRONOUS_YET, name, f"{name} is not synchronous yet")


# --- Hosts and their services ---


HOST_UNREACHABLE = ProblemKind(("host-unreachable", "ssh-refused"))
HOST_SLOW = ProblemKind(("host-slow",))
"""Found by `unchecked.py`, in place of the problems that would rest on missing answers."""
PATRONI_UNRESPONSIVE = ProblemKind(("patroni-silent",))
POSTGRES_UNRESPONSIVE = ProblemKind(("postgres-silent", "postgres-down", *NOT_STREAMING.findings))
LOGIN_REJECTED = ProblemKind(("postgres-silent", "role-password"))
THREAD_FAILING = ProblemKind(
    ("patroni-thread-failing",),
    advice=Advice(
        "a thread in Patroni keeps failing",
        "it is restarted each time, but its work, such as detecting a stall, is not done",
        "{kbpg} logs --host {host} patroni",
    ),
)


def _node_problems(member: MemberStatus) -> Iterable[Problem]:
    name = member.name
    if member.problem and member.state == "unreachable":
        yield Problem(HOST_UNREACHABLE, name, f"{name} unreachable", member.problem)
    elif member.problem:
        yield Problem(PATRONI_UNRESPONSIVE, name, f"{name} is not responding", member.problem)
    elif member.refused and member.answers:
        yield Problem(LOGIN_REJECTED, name, f"PostgreSQL on {name} rejects kbpg's login", member.refused)
    elif member.refused or member.answers is False:
        detail = member.refused or f"Patroni reports {member.state}"
        yield Problem(POSTGRES_UNRESPONSIVE, name, f"PostgreSQL on {name} is not responding", detail)


def _thread_problems(name: str, state: ClusterState) -> Iterable[Problem]:
    if failing := state.progress.get(name, ProbeReport()).failing_threads:
        detail = ", ".join(f"{thread} ({error})" for thread, error in failing.items())
        yield Problem(THREAD_FAILING, name, f"a thread in Patroni on {name} keeps failing", detail)


# --- The consensus store ---


NO_QUORUM = ProblemKind(("raft-no-quorum", "etcd-no-quorum", "external-etcd-unusable"), Blocks.OTHER_NODES)
MEMBER_UNRESPONSIVE = ProblemKind(
    ("raft-silent", "raft-password", "etcd-down", "external-etcd-unusable"), Blocks.OTHER_NODES
)
MEMBER_ISOLATED = ProblemKind(
    ("raft-isolated", "etcd-unreachable", "external-etcd-unusable"), Blocks.OTHER_NODES
)
MEMBER_UNREACHABLE = ProblemKind(("raft-unreachable", "etcd-unreachable"), Blocks.OTHER_NODES)
MEMBER_NOT_STORING = ProblemKind(("consensus-log-failing",), Blocks.OTHER_NODES, 10.0)
"""A member that has just started may still be catching up."""
MEMBER_NOT_IN_INVENTORY = ProblemKind(("raft-ghost", "etcd-ghost"))
MEMBER_LIST_INCOMPLETE = ProblemKind(("raft-member-missing", "etcd-unreachable"))
QUORUM_KINDS = (NO_QUORUM, MEMBER_UNRESPONSIVE, MEMBER_ISOLATED, MEMBER_UNREACHABLE, MEMBER_NOT_STORING)
MEMBERSHIP_KINDS = (MEMBER_NOT_IN_INVENTORY, MEMBER_LIST_INCOMPLETE)
ENDPOINT_UNUSABLE = ProblemKind(("external-etcd-endpoint",))
STORE_ALARM = ProblemKind(("etcd-alarm",), Blocks.OTHER_NODES)
"""etcd then grants no lease, so a restarted node could not register again."""


def _quorum_problems(state: ClusterState) -> Iterable[Problem]:
    summary = state.consensus
    store = state.store
    title = state.store.title
    down = {member.name for member in state.members if member.problem}
    views = store.responding_members.values()
    if summary and not summary.quorum:
        error = next((error for view in views for error in view.endpoint_errors), "")
        detail = error or f"{summary.connected} of {summary.members} members are connected"
        yield Problem(NO_QUORUM, CLUSTER, f"{title} {'cannot be used' if error else 'has no quorum'}", detail)
    elif failing := {
        each for view in views if view.has_quorum for each, why in view.endpoints.items() if why
    }:
        yield Problem(
            ENDPOINT_UNUSABLE, CLUSTER, f"{title} is degraded", f"cannot use {', '.join(sorted(failing))}"
        )
    for name, view in store.seen.items():
        if isinstance(view, str):
            yield Problem(
                MEMBER_UNRESPONSIVE, name, f"{title} on {name} is not responding", view, implied=name in down
            )
        elif store.hosts_with_quorum and not view.has_quorum:
            detail = "; ".join(view.endpoint_errors) or "it is cut off from the other members"
            yield Problem(MEMBER_ISOLATED, name, f"{title} on {name} has no quorum", detail)
    for name, why in store.log_failures.items():
        yield Problem(MEMBER_NOT_STORING, name, f"{title} on {name} does not store the log", why)
    if store.alarms:
        yield Problem(STORE_ALARM, CLUSTER, f"{title} has raised the alarm {', '.join(store.alarms)}")


def _membership_problems(state: ClusterState) -> Iterable[Problem]:
    store = state.store
    hosts = {address: name for name, address in store.members.items()}
    reported = store.seen.keys() - set(store.hosts_with_quorum)
    remedies = {
        address: f"kbpg consensus remove-member {shlex.quote(address)}"
        for address in store.members_not_in_inventory
    }
    for address, remedy in remedies.items():
        title = f"{address} is a member of {store.title}, but is not in the inventory"
        yield Problem(MEMBER_NOT_IN_INVENTORY, CLUSTER, title, remedy, peer=address)
    for name, view in store.responding_members.items():
        if view.endpoints:  # only a client
            continue
        for address in view.disconnected_partners:
            peer = hosts.get(address, address)
            title = f"{name} cannot reach {store.title} member {address}"
            if address in remedies:
                title += f", which is not in the inventory ({remedies[address]})"
            implied = address in remedies or name in reported or peer in reported
            yield Problem(MEMBER_UNREACHABLE, name, title, peer=peer, implied=implied)
        for peer in (
            host for address, host in hosts.items() if host != name and address not in view.partners
        ):
            title = f"{store.title} on {name} does not list {peer} as a member"
            yield Problem(MEMBER_LIST_INCOMPLETE, name, title, peer=peer)


# --- Proxies ---


MAX_CLIENT_WAIT_SECONDS = 1.0
"""Seconds that a client may wait for a server connection; with a large enough pool it waits milliseconds."""
MAX_LOGIN_WAIT_SECONDS = 5.0
"""The same while the pool opens a connection. On busy hosts, kbpg's own probes wait seconds for that."""
_PORT_REFUSES = "its port refuses connections"
_PORT_TIMED_OUT = f"connecting to its port timed out after {PORT_CONNECT_TIMEOUT:g} s"

HAPROXY_UNRESPONSIVE = ProblemKind(("haproxy-silent",))
NO_WRITE_ROUTE = ProblemKind(("haproxy-no-leader",))
WRONG_WRITE_ROUTE = ProblemKind(("haproxy-route-wrong",))
REPLICA_MARKED_DOWN = ProblemKind(("haproxy-replica-down",))
PGBOUNCER_UNRESPONSIVE = ProblemKind(("pgbouncer-silent",))
PGBOUNCER_PAUSED = ProblemKind(("pgbouncer-paused",))
CLIENTS_WAITING = ProblemKind(("pgbouncer-waiting",))
VIRTUAL_IP_MISPLACED = ProblemKind(("virtual-ip",))
VIRTUAL_IP_UNUSABLE = ProblemKind(
    ("virtual-ip", "pgbouncer-silent", "pgbouncer-unusable", "pgbouncer-waiting", "pgbouncer-auth-query")
)


def _haproxy_problems(proxy: ProxyStatus, state: ClusterState) -> Iterable[Problem]:
    name = proxy.name
    routes = proxy.routes_to
    subject = f"HAProxy on {proxy.name}"
    if proxy.haproxy is False:
        yield Problem(HAPROXY_UNRESPONSIVE, name, f"{subject} is down", _PORT_REFUSES)
    elif proxy.haproxy_problem or proxy.haproxy is None:
        detail = proxy.haproxy_problem or _PORT_TIMED_OUT
        yield Problem(HAPROXY_UNRESPONSIVE, name, f"{subject} is not responding", detail)
    elif not routes:
        detail = "no node passes its health check for the primary"
        yield Problem(NO_WRITE_ROUTE, name, f"{subject} finds no primary", detail, implied=not state.leader)
    elif len(routes) > 1:
        yield Problem(WRONG_WRITE_ROUTE, name, f"{subject} finds several primaries", ", ".join(routes))
    elif state.leader and routes[0] not in (state.source_nodes or (state.leader,)):
        yield Problem(WRONG_WRITE_ROUTE, name, f"{subject} routes to {routes[0]}")


def _read_routing_problems(proxy: ProxyStatus, state: ClusterState) -> Iterable[Problem]:
    servers = (each for each in state.servers.get(proxy.name, ()) if each.proxy == "replicas")
    down = {each.name for each in servers if not each.is_up and not each.is_coming_up}
    for member in (
        each for each in state.members if each.name in down - {state.leader} - state.without_reads
    ):
        title = f"HAProxy on {proxy.name} sends no reads to {member.name}"
        implied = not state.leader or any(_replica_problems(member, state))
        yield Problem(REPLICA_MARKED_DOWN, proxy.name, title, peer=member.name, implied=implied)


def _pgbouncer_problems(proxy: ProxyStatus) -> Iterable[Problem]:
    name = proxy.name
    subject = f"PgBouncer on {proxy.name}"
    if proxy.pgbouncer is False:
        yield Problem(PGBOUNCER_UNRESPONSIVE, name, f"{subject} is down", _PORT_REFUSES)
    elif proxy.pgbouncer_problem or proxy.pgbouncer is None:
        detail = proxy.pgbouncer_problem or _PORT_TIMED_OUT
        yield Problem(PGBOUNCER_UNRESPONSIVE, name, f"{subject} is not responding", detail)
    elif proxy.paused:
        detail = "clients wait until RESUME or ENABLE is run on its admin console"
        yield Problem(PGBOUNCER_PAUSED, name, f"{subject} is paused", detail)
    elif saturated_pools(proxy):
        waiting = sum(pool.clients_waiting for pool in proxy.pools or ())
        detail = f"{waiting} waiting, for up to {proxy.longest_client_wait:.0f} s"
        yield Problem(CLIENTS_WAITING, name, f"PgBouncer clients are waiting on {name}", detail)


def saturated_pools(proxy: ProxyStatus) -> list[PoolStatus]:
    return [pool for pool in proxy.pools or () if _waits_too_long(pool)]


def _waits_too_long(pool: PoolStatus) -> bool:
    limit = MAX_LOGIN_WAIT_SECONDS if pool.servers_logging_in else MAX_CLIENT_WAIT_SECONDS
    return pool.clients_waiting > 0 and pool.max_wait_seconds >= limit


def _virtual_ip_problems(found: VirtualIpStatus) -> Iterable[Problem]:
    address = found.address
    if len(found.holders) > 1:
        yield Problem(
            VIRTUAL_IP_MISPLACED, CLUSTER, f"{address} is on several proxies", ", ".join(found.holders)
        )
    elif not found.holders and not found.unchecked:
        detail = "clients cannot connect to the virtual IP address"
        yield Problem(VIRTUAL_IP_MISPLACED, CLUSTER, f"no proxy has {address}", detail)
    elif found.also_on:
        detail = f"{found.also_on}; run kbpg diagnose"
        yield Problem(VIRTUAL_IP_MISPLACED, CLUSTER, f"another machine has {address} too", detail)
    elif found.problem:
        yield Problem(VIRTUAL_IP_UNUSABLE, CLUSTER, f"queries through {address} fail", found.problem)


def all_kinds() -> list[ProblemKind]:
    return [value for value in globals().values() if isinstance(value, ProblemKind)]
