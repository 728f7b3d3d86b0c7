"""Collect the cluster's status for `kbpg status`: query all hosts once, within a deadline, and list the problems."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from enum import StrEnum
from typing import TYPE_CHECKING, Any, TypeVar

from kbpg.backup.services.archiver import ArchiverFact
from kbpg.backup.services.backup_state import ArchiveGap, BackupState, BackupStateFact
from kbpg.backup.services.wal_stream import SafeFact
from kbpg.engine.facts import CallFact, Fact, Facts, FactTimeout, NotKnown, merge_facts
from kbpg.health.batch import query_hosts
from kbpg.hosts import sql
from kbpg.hosts.host import Reader
from kbpg.hosts.sql import Login
from kbpg.inventory.document import format_exact_size
from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.inventory.prediction import predict_recovery_times
from kbpg.inventory.types import read_only_database_name
from kbpg.migration.health.progress import describe_migration, migration_facts
from kbpg.migration.services.state import serving_context
from kbpg.services import pgbouncer as pooler
from kbpg.services.consensus import STORES, member_addresses, member_status_fact
from kbpg.services.consensus_record import record_facts, with_installed_store
from kbpg.services.haproxy import HaproxyFact, Server
from kbpg.services.patroni import (
    LEADER_ROLES,
    ClusterFact,
    NodeFact,
    NodeStatus,
    member_name,
    streaming_replicas,
)
from kbpg.services.pgbouncer import PgBouncerStatus, PoolerFact
from kbpg.services.quorum import Consensus, ConsensusMember, MemberFact
from kbpg.services.virtual_ip import AddressesFact, client_errors, foreign_holder, holders, virtual_ip_queries

if TYPE_CHECKING:
    from kbpg.engine.context import Context
    from kbpg.errors import HostError
    from kbpg.inventory.model import Host

T = TypeVar("T")


# --- Queries ---


PORT_CONNECT_TIMEOUT = 1.5
"""Seconds for a proxy port to accept a connection; must be less than the deadline for all queries."""
MEMBER_SETTLE_SECONDS = 0.5
"""Seconds for which disconnected Raft members are polled again, since an election disconnects them for 25 ms. The
default of `kbpg.services.raft` would exceed the deadline, leaving Raft's state unknown when a member is down."""

_NODE_QUERY = """
select pg_is_in_recovery(), current_setting('server_version'), current_setting('synchronous_standby_names'),
       current_setting('synchronous_commit'), case when pg_is_in_recovery() then pg_is_wal_replay_paused() end
"""
_REPLICAS_QUERY = """
select application_name, state, sync_state,
       case when not pg_is_in_recovery() then pg_wal_lsn_diff(pg_current_wal_lsn(), replay_lsn)::bigint end,
       extract(epoch from replay_lag)::float8
  from pg_catalog.pg_stat_replication
"""


@dataclass(frozen=True)
class PortFact(CallFact[bool]):
    """Whether a port on the host's cluster address accepts connections."""

    port: int
    live = True

    def fetch(self, reader: Reader) -> bool:
        """Connect and disconnect. Raises `Late` if the connection is neither accepted nor refused in time."""
        try:
            reader.open_tcp(self.port, timeout=PORT_CONNECT_TIMEOUT).close()
        except ConnectionRefusedError:
            return False
        except TimeoutError:
            raise FactTimeout(f"no response within {PORT_CONNECT_TIMEOUT:g} s") from None
        return True


@dataclass(frozen=True)
class ReplicationConnection:
    """A row of the primary's `pg_stat_replication`. The lags are replay lags, None if unknown."""

    name: str
    state: str
    sync_state: str
    lag_bytes: int | None
    lag_seconds: float | None

    @property
    def is_synchronous(self) -> bool:
        """Return whether this is a streaming synchronous standby, by priority or quorum."""
        return self.state == "streaming" and self.sync_state in ("sync", "quorum")


@dataclass(frozen=True)
class PostgresStatus:
    """The status that PostgreSQL reports. If it rejected the login, only `refused` is set, to the reason."""

    read_only: bool | None = None
    version: str | None = None
    commits_wait: bool | None = None
    replay_paused: bool = False
    followers: tuple[ReplicationConnection, ...] = ()
    refused: str | None = None


@dataclass(frozen=True)
class PostgresFact(CallFact[PostgresStatus]):
    """PostgreSQL's status and replication connections, queried in one session."""

    login: Login
    live = True

    def fetch(self, reader: Reader) -> PostgresStatus:
        """Run the queries. Raises `NotKnown` if the server is not responding, starting up or shutting down."""
        import psycopg

        try:
            with sql.connect(reader, self.login) as connection:
                ((read_only, version, names, commit, paused),) = sql.fetch_rows(connection, _NODE_QUERY)
                rows = sql.fetch_rows(connection, _REPLICAS_QUERY)
        except psycopg.Error as error:
            reason = sql.short_error_message(error)
            if "FATAL:" in str(error) and not reason.startswith("the database system is"):
                return PostgresStatus(refused=reason)
            raise NotKnown(f"port {self.login.port}: {reason}") from None
        # A commit is only guaranteed to be on a standby if it waits for one (PostgreSQL manual, 20.6.2 and 20.5.1)
        waits = bool(names) and commit not in ("off", "local")
        followers = tuple(ReplicationConnection(*row) for row in rows)
        return PostgresStatus(read_only, str(version).split()[0], waits, bool(paused), followers)


@dataclass(frozen=True)
class StatusQueries:
    """The facts to collect; None for one that does not apply, or whose password is not in the credentials file."""

    node: NodeFact
    cluster: ClusterFact
    postgres: PostgresFact | None
    member: MemberFact | None
    primary: PortFact
    pgbouncer: PortFact
    haproxy: HaproxyFact
    pooler: PoolerFact | None
    backups: BackupStateFact | None = None
    safe: SafeFact | None = None
    archiver: ArchiverFact | None = None
    addresses: AddressesFact | None = None

    @classmethod
    def from_context(cls, context: Context, missing: Collection[str]) -> StatusQueries:
        """Return the queries for this inventory, except those that need a `missing` credentials file entry."""
        ports = context.inventory.ports
        postgres, member = PostgresFact(context.superuser_login()), member_status_fact(context)
        archives = context.inventory.backup or "archive_mode" in context.inventory.postgresql.parameters
        return cls(
            NodeFact(ports.patroni),
            ClusterFact(ports.patroni),
            None if "POSTGRES_SUPERPASS" in missing else postgres,
            None if "RAFT_PASS" in missing else replace(member, settling=MEMBER_SETTLE_SECONDS),
            PortFact(ports.primary),
            PortFact(ports.pgbouncer),
            HaproxyFact(ports.stats),
            None if "PGBOUNCER_AUTH_PASS" in missing else PoolerFact(pooler.console_login(context)),
            BackupStateFact(context.inventory.cluster.base_dir) if context.inventory.backup else None,
            None
            if context.inventory.backup is None or "POSTGRES_SUPERPASS" in missing
            else SafeFact(context.superuser_login()),
            ArchiverFact(context.superuser_login())
            if archives and "POSTGRES_SUPERPASS" not in missing
            else None,
            AddressesFact() if context.inventory.cluster.virtual_ip else None,
        )

    def db_host_facts(self) -> list[Fact[Any]]:
        asked = (self.node, self.cluster, self.postgres, self.member, self.backups, self.safe, self.archiver)
        return [fact for fact in asked if fact]

    def proxy_facts(self) -> list[Fact[Any]]:
        return [
            fact for fact in (self.primary, self.pgbouncer, self.haproxy, self.pooler, self.addresses) if fact
        ]


# --- Status of individual components ---


@dataclass(frozen=True)
class StatusProblem:
    """A problem: a short title that names the host, and the details."""

    title: str
    detail: str = ""


@dataclass(frozen=True)
class MemberStatus:
    """The status of a db host.

    `role` is `leader`, `replica` or `unknown`. `lag_bytes` and `lag_seconds` are the replay lag as seen by the
    primary, None if unknown; `sync` is whether it is a synchronous standby. `answers` is whether PostgreSQL responds,
    None if it was not queried or timed out; `refused` is why kbpg could not query it. `problem` is why Patroni could
    not be queried; after a timeout, `state` is `late`.
    """

    name: str
    address: str
    role: str
    state: str
    timeline: int | None = None
    lag_bytes: int | None = None
    lag_seconds: float | None = None
    sync: bool | None = None
    postgresql: str | None = None
    patroni: str | None = None
    answers: bool | None = None
    refused: str | None = None
    read_only: bool | None = None
    replay_paused: bool = False
    pending_restart: bool = False
    problem: str | None = None

    @property
    def is_primary(self) -> bool:
        """Return whether it claims to be the primary, or timed out and is reported as the primary by others."""
        return self.role == "leader"

    @property
    def is_unresponsive(self) -> bool:
        """Return whether it timed out or is unreachable, and so could be the primary."""
        return self.role == "unknown" and self.state in ("late", "unreachable")


@dataclass(frozen=True)
class PoolStatus:
    """A PgBouncer pool: active and waiting clients, server connections, and the longest wait."""

    database: str
    user: str
    clients_active: int
    clients_waiting: int
    servers_active: int
    servers_idle: int
    max_wait_seconds: float


@dataclass(frozen=True)
class ProxyStatus:
    """The status of a proxy.

    `haproxy` and `pgbouncer` are whether their ports accept connections, None if unknown. `routes_to` are the nodes
    that HAProxy sends writes to, `reads_from` the replicas it sends reads to, and `pools` come from PgBouncer's admin
    console. Each is None if the service did not respond, with the reason in `haproxy_problem` or `pgbouncer_problem`.
    `problem` is why the host is unreachable.
    """

    name: str
    address: str
    haproxy: bool | None
    pgbouncer: bool | None
    routes_to: tuple[str, ...] | None = None
    reads_from: tuple[str, ...] | None = None
    paused: bool | None = None
    pools: tuple[PoolStatus, ...] | None = None
    pgbouncer_version: str | None = None
    haproxy_problem: str | None = None
    pgbouncer_problem: str | None = None
    problem: str | None = None

    @property
    def longest_client_wait(self) -> float:
        """Return the longest current wait of any client for a server connection."""
        return max((pool.max_wait_seconds for pool in self.pools or () if pool.clients_waiting), default=0.0)


@dataclass(frozen=True)
class ConsensusSummary:
    """The consensus `store` as seen by its leader, or else by the member with the highest term.

    `members` counts all members, `connected` that member and those it is connected to. `missing` names the rest, by
    host name, or by "address:port" if not in the inventory. `isolated` are the hosts that report having no quorum.
    """

    leader: str | None
    quorum: bool
    term: int
    members: int
    connected: int
    missing: tuple[str, ...] = ()
    isolated: tuple[str, ...] = ()
    store: str = "raft"


def _summarize_external_etcd(views: Mapping[str, ConsensusMember]) -> ConsensusSummary:
    """The members are the endpoints. One is missing if any db host that can use etcd cannot use it."""
    usable = [view for view in views.values() if view.has_quorum]
    endpoints = next(iter(views.values())).endpoints
    missing = tuple(each for each in endpoints if not usable or any(view.endpoints[each] for view in usable))
    isolated = tuple(name for name, view in views.items() if not view.has_quorum)
    term, count = max(view.term for view in views.values()), len(endpoints)
    return ConsensusSummary(
        None, bool(usable), term, count, count - len(missing), missing, isolated, EXTERNAL_ETCD
    )


@dataclass(frozen=True)
class Endpoints:
    """Where clients connect: the load balancer or every proxy, and the ports.

    `read_database` is PgBouncer's read-only database. `fallback` is what serves reads when no replica is available:
    `primary` or `none`.
    """

    addresses: tuple[str, ...]
    pooled: int
    direct: int
    read_only: int
    read_database: str = ""
    fallback: str = "primary"


@dataclass(frozen=True)
class VirtualIpStatus:
    """The virtual IP address, the proxies that have it, and those that could not be checked.

    `also_on` is another machine that has it too, and `problem` is why a query through it fails.
    """

    address: str
    holders: tuple[str, ...]
    unchecked: tuple[str, ...] = ()
    also_on: str | None = None
    problem: str | None = None


@dataclass(frozen=True)
class DowntimePrediction:
    """The predicted write downtime after a fault: best case, worst case and typical."""

    fault: str
    title: str
    low_seconds: float
    high_seconds: float
    usual_seconds: float


@dataclass(frozen=True)
class BackupSummary:
    """The available backups, as last seen by the primary's host. Times are ISO 8601, None without a backup.

    `earliest` starts the recovery window that no gap interrupts; None without one. `recovery_seconds` is how long
    the last restore test took. `surviving` is the latest recovery target if all db hosts were lost now.
    """

    newest: str | None = None
    earliest: str | None = None
    proven: str | None = None
    recovery_seconds: float | None = None
    problem: str | None = None
    surviving: str | None = None
    gaps: tuple[ArchiveGap, ...] = ()

    @classmethod
    def from_backup_state(cls, state: BackupState) -> BackupSummary:
        own = state.own_stanza
        good = [each for each in own.backups if each.usable] if own else []
        problem = state.error or "; ".join(own.problems if own else ()) or None
        if not good:
            return cls(problem=problem, gaps=state.gaps)
        continuous = [each for each in good if state.is_wal_continuous_since(each)]
        proven = [each for each in good if each.proven]
        return cls(
            good[-1].ended.isoformat(),
            min(each.earliest_recovery_target for each in continuous).isoformat() if continuous else None,
            proven[-1].proven.isoformat() if proven and proven[-1].proven else None,
            proven[-1].proof_seconds if proven else None,
            problem,
            gaps=state.gaps,
        )


def format_replication_lag(member: MemberStatus) -> str:
    """Return the replication lag in bytes and time, or `-` if unknown."""
    known = (
        "" if member.lag_bytes is None else format_bytes(member.lag_bytes),
        "" if member.lag_seconds is None else _format_duration(member.lag_seconds),
    )
    return ", ".join(text for text in known if text) or "-"


def format_bytes(count: int) -> str:
    """Return a size in a unit that needs at most four integer digits: 20.0 MB."""
    size = float(count)
    for unit in ("B", "kB", "MB", "GB"):
        if size < 1024:
            return f"{size:.0f} B" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TB"


def _format_duration(seconds: float) -> str:
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 60 else f"{seconds / 60:.0f} min"


# --- Problems: within each component, the worst for clients comes first ---


MAX_REPLAY_LAG_SECONDS = 10.0
"""Replay lag, in seconds, above which a replica is reported as lagging; a healthy one is milliseconds behind."""
MAX_CLIENT_WAIT_SECONDS = 1.0
"""Seconds that a client may wait for a server connection; with a large enough pool it waits milliseconds."""


def find_problems(status: ClusterStatus) -> Iterable[StatusProblem]:
    """Yield the problems of every host and of the cluster as a whole."""
    for member in status.members:
        yield from _find_member_problems(member, status)
    yield from _find_sync_replication_problems(status)
    if status.paused:
        yield StatusProblem("Patroni is paused", "no automatic failover in maintenance mode; run kbpg resume")
    if status.raft:
        yield from _find_consensus_problems(
            status.raft, {member.name for member in status.members if member.problem}
        )
    unreachable = {member.name for member in status.members if member.state == "unreachable"}
    for proxy in (each for each in status.proxies if each.name not in unreachable):
        yield from _find_haproxy_problems(proxy, status.leader)
        yield from _find_pgbouncer_problems(proxy)
    if status.virtual_ip:
        yield from _find_virtual_ip_problems(status.virtual_ip)
    if status.archive_problem:
        yield StatusProblem("WAL archiving is stuck", status.archive_problem)
    if status.backups and (gaps := [str(gap) for gap in status.backups.gaps if not gap.covered]):
        yield StatusProblem("WAL archive has a gap", "; ".join(gaps))


def _find_virtual_ip_problems(found: VirtualIpStatus) -> Iterable[StatusProblem]:
    if len(found.holders) > 1:
        yield StatusProblem(f"{found.address} is on several proxies", ", ".join(found.holders))
    elif not found.holders and not found.unchecked:
        yield StatusProblem(
            f"no proxy has {found.address}", "clients cannot connect to the virtual IP address"
        )
    elif found.also_on:
        yield StatusProblem(f"another machine has {found.address} too", f"{found.also_on}; run kbpg diagnose")
    elif found.problem:
        yield StatusProblem(f"queries through {found.address} fail", found.problem)


def _find_member_problems(member: MemberStatus, status: ClusterStatus) -> Iterable[StatusProblem]:
    if member.problem:
        words = "unreachable" if member.state == "unreachable" else "is not responding"
        yield StatusProblem(f"{member.name} {words}", member.problem)
        return
    leader = status.primary_member
    if member.answers is False:
        yield StatusProblem(
            f"PostgreSQL on {member.name} is not responding", f"Patroni reports {member.state}"
        )
    elif leader and not member.is_primary and member.state != "streaming":
        yield StatusProblem(f"{member.name} is not streaming", f"its state is {member.state}")
    if member.refused:
        words = "rejects kbpg's login" if member.answers else "is not responding"
        yield StatusProblem(f"PostgreSQL on {member.name} {words}", member.refused)
    if leader and member.timeline and leader.timeline and member.timeline != leader.timeline:
        yield StatusProblem(
            f"{member.name} is on timeline {member.timeline}", f"the primary is on timeline {leader.timeline}"
        )
    if member.replay_paused:
        yield StatusProblem(
            f"WAL replay is paused on {member.name}", "run select pg_wal_replay_resume() there"
        )
    elif _is_lagging(member, status.max_lag):
        limits = f"limits {format_exact_size(status.max_lag)}, {MAX_REPLAY_LAG_SECONDS:g} s"
        yield StatusProblem(
            f"{member.name} is lagging", f"{format_replication_lag(member)} behind the primary; {limits}"
        )


def _is_lagging(member: MemberStatus, limit: int) -> bool:
    # Ignore replay_lag when there is nothing left to replay: it then keeps its last measured value
    late = bool(member.lag_bytes) and (member.lag_seconds or 0.0) > MAX_REPLAY_LAG_SECONDS
    return late or (member.lag_bytes or 0) > limit


def _find_sync_replication_problems(status: ClusterStatus) -> Iterable[StatusProblem]:
    if not status.accepts_writes or not status.synchronous:
        return
    if status.rpo_zero is False:
        yield StatusProblem(
            "RPO is not 0", "replication is asynchronous, so the latest commits may be only on the primary"
        )
    elif status.rpo_zero and not any(member.sync for member in status.members):
        yield StatusProblem("commits are blocked", "no synchronous standby is streaming")


def _find_consensus_problems(summary: ConsensusSummary, silent: set[str]) -> Iterable[StatusProblem]:
    """Yield the store's problems. The `silent` hosts are already reported as down, and are not repeated."""
    missing = [name for name in summary.missing if name not in silent]
    title = STORES[summary.store].title
    if summary.store == EXTERNAL_ETCD:
        if summary.isolated:
            yield StatusProblem("etcd cannot be used", f"no endpoint works for {', '.join(summary.isolated)}")
        if summary.quorum and missing:
            yield StatusProblem("etcd is degraded", f"cannot use {', '.join(missing)}")
        return
    if not summary.quorum:
        yield StatusProblem(
            f"{title} has no quorum", f"{summary.connected} of {summary.members} members are connected"
        )
    elif missing:
        text = f"{', '.join(missing)} not connected to {summary.leader or 'the others'}"
        yield StatusProblem(f"{title} has {summary.connected} of {summary.members} members", text)
    elif summary.isolated:
        yield StatusProblem(
            f"{title} on {', '.join(summary.isolated)} has no quorum", "it is cut off from the other members"
        )


_PORT_TIMEOUT_MESSAGE = f"connecting to its port timed out after {PORT_CONNECT_TIMEOUT:g} s"


def _find_haproxy_problems(proxy: ProxyStatus, leader: str | None) -> Iterable[StatusProblem]:
    if proxy.problem:
        yield StatusProblem(f"{proxy.name} unreachable", proxy.problem)
    elif proxy.haproxy is False:
        yield StatusProblem(f"HAProxy on {proxy.name} is down", "its port refuses connections")
    elif proxy.haproxy_problem or proxy.haproxy is None:
        yield StatusProblem(
            f"HAProxy on {proxy.name} is not responding", proxy.haproxy_problem or _PORT_TIMEOUT_MESSAGE
        )
    elif leader and proxy.routes_to == ():
        yield StatusProblem(
            f"HAProxy on {proxy.name} finds no primary", "no node passes its health check for the primary"
        )
    elif proxy.routes_to and len(proxy.routes_to) > 1:
        yield StatusProblem(f"HAProxy on {proxy.name} finds several primaries", ", ".join(proxy.routes_to))
    elif proxy.routes_to and leader and proxy.routes_to != (leader,):
        yield StatusProblem(f"HAProxy on {proxy.name} routes to {', '.join(proxy.routes_to)}")


def _find_pgbouncer_problems(proxy: ProxyStatus) -> Iterable[StatusProblem]:
    if proxy.problem:
        return
    if proxy.pgbouncer is False:
        yield StatusProblem(f"PgBouncer on {proxy.name} is down", "its port refuses connections")
    elif proxy.pgbouncer_problem or proxy.pgbouncer is None:
        yield StatusProblem(
            f"PgBouncer on {proxy.name} is not responding", proxy.pgbouncer_problem or _PORT_TIMEOUT_MESSAGE
        )
    elif proxy.paused:
        yield StatusProblem(
            f"PgBouncer on {proxy.name} is paused", "clients wait until RESUME is run on its admin console"
        )
    elif proxy.longest_client_wait >= MAX_CLIENT_WAIT_SECONDS:
        waiting = sum(pool.clients_waiting for pool in proxy.pools or ())
        yield StatusProblem(
            f"PgBouncer clients are waiting on {proxy.name}",
            f"{waiting} waiting, for up to {proxy.longest_client_wait:.0f} s",
        )


# --- Overall status ---


class ClusterVerdict(StrEnum):
    """Overall health: `degraded` accepts writes but has problems; `down` has no primary that accepts writes.

    `unknown`: no primary was found, but a node that could be the primary did not respond, nor did any HAProxy.
    """

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    DOWN = "down"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class ClusterStatus:
    """The cluster's status at one point in time.

    `leader` is the single node that claims to be the primary, or that timed out and is reported as the primary by
    others; `problem` is why there is none. `rpo_zero` is whether every acknowledged commit is also on a replica, and
    `synchronous` whether the inventory requires that. `paused` is Patroni's maintenance mode, `max_lag` the allowed
    replication lag in bytes; `notes` are informational. `archive_problem` is why WAL archiving is stuck.
    `migration` is the progress of an upgrade or an import. `failover` is false with only one db host.
    """

    cluster: str
    at: datetime
    leader: str | None
    problem: str | None
    members: tuple[MemberStatus, ...]
    proxies: tuple[ProxyStatus, ...]
    raft: ConsensusSummary | None = None
    """Either store; `status --json` has this key."""
    rpo_zero: bool | None = None
    synchronous: bool = True
    paused: bool | None = None
    max_lag: int = 16 * 1024**2
    endpoints: Endpoints | None = None
    predicted: tuple[DowntimePrediction, ...] = ()
    notes: tuple[str, ...] = ()
    backups: BackupSummary | None = None
    archive_problem: str | None = None
    migration: str | None = None
    failover: bool = True
    virtual_ip: VirtualIpStatus | None = None
    problems: tuple[StatusProblem, ...] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "problems", tuple(find_problems(self)))

    @property
    def primary_member(self) -> MemberStatus | None:
        return next((member for member in self.members if member.name == self.leader), None)

    @property
    def accepts_writes(self) -> bool:
        """Return whether there is a primary that is not known to be unresponsive or read-only."""
        leader = self.primary_member
        return leader is not None and leader.answers is not False and not leader.read_only

    @property
    def verdict(self) -> ClusterVerdict:
        if not self.accepts_writes:
            led = any(member.is_primary for member in self.members)
            told = any(proxy.routes_to is not None for proxy in self.proxies)
            unseen = any(member.is_unresponsive for member in self.members)
            return ClusterVerdict.UNKNOWN if unseen and not led and not told else ClusterVerdict.DOWN
        return ClusterVerdict.DEGRADED if self.problems else ClusterVerdict.HEALTHY

    @property
    def summary(self) -> str:
        """Return the headline: the primary, the number of streaming replicas, and the RPO."""
        leader, replicas = self.primary_member, [member for member in self.members if not member.is_primary]
        if self.verdict is ClusterVerdict.UNKNOWN:
            answered = any(member.role == "replica" for member in replicas)
            return "none of the responding nodes is the primary" if answered else str(self.problem)
        if leader is None:
            return _describe_primary_problem(self.members, self.problem)
        if not self.accepts_writes:
            return f"{leader.name} is the primary but does not accept writes, {_describe_why_not_writable(leader)}"
        streaming = sum(member.state == "streaming" for member in replicas)
        primary = f"{'reported ' if leader.problem else ''}primary {leader.name}"
        if not self.failover:
            return f"{primary}, no replica, no failover"
        parts = [primary, f"{streaming}/{len(replicas)} replicas streaming"]
        parts += {True: ["RPO 0"], False: ["RPO not 0"], None: []}[self.rpo_zero]
        return ", ".join(parts)


def _describe_primary_problem(members: Iterable[MemberStatus], problem: str | None) -> str:
    roles = [member.role for member in members]
    count = roles.count("leader")
    if not count and "replica" in roles:
        return "there is no primary"  # `problem` would only repeat this
    leaders = {0: "no primary", 2: "two primaries"}.get(count, f"{count} primaries")
    return f"{leaders}, {problem}"


def _describe_why_not_writable(leader: MemberStatus) -> str:
    return "PostgreSQL is still read-only" if leader.read_only else "PostgreSQL is not responding"


# --- Building a `ClusterStatus` from query results ---


def build_status(
    context: Context, facts: Facts, ask: StatusQueries, lost: Mapping[str, HostError]
) -> ClusterStatus:
    """Build the status from the results of `ask`; `lost` are the unreachable hosts with their errors."""
    return _StatusBuilder(context, facts, ask, {name: error.reason for name, error in lost.items()}).build()


class _StatusBuilder:
    """Builds a `ClusterStatus` from facts that are already collected; it does not contact any host."""

    def __init__(self, context: Context, facts: Facts, ask: StatusQueries, lost: Mapping[str, str]) -> None:
        self._context, self._facts, self._ask, self._lost = context, facts, ask, lost
        self._nodes = self._values_by_db_host(ask.node)
        self._postgres: Mapping[str, PostgresStatus] = (
            self._values_by_db_host(ask.postgres) if ask.postgres else {}
        )
        self._leaders = [name for name, node in self._nodes.items() if node.is_primary]
        self._leader = self._leaders[0] if len(self._leaders) == 1 else None
        self._told = None if self._leaders else self._primary_reported_by_others()
        names = context.db_names
        self._streaming = streaming_replicas(facts, ask.node, self._leader, names) if self._leader else {}

    def build(self) -> ClusterStatus:
        inventory = self._context.inventory
        balancer = inventory.client_address
        addresses = [balancer] if balancer else [host.address for host in inventory.proxies]
        ports = inventory.ports
        asked = self._ask.postgres and self._ask.member and self._ask.pooler
        notes = () if asked else ("some checks were skipped because the credentials file lacks passwords",)
        agent = self._fact_from_primary(self._ask.backups)
        return ClusterStatus(
            inventory.cluster.name,
            datetime.now(UTC),
            self._leader or self._told,
            None if self._leader or self._told else self._describe_why_no_primary(),
            tuple(
                self._with_replication_lag(self._build_member_status(host)) for host in self._context.db_hosts
            ),
            tuple(self._build_proxy_status(host) for host in inventory.proxies),
            self._build_consensus_summary(),
            self._is_rpo_zero(),
            inventory.has_synchronous_standby,
            any(node.paused for node in self._nodes.values()) if self._nodes else None,
            inventory.haproxy.replica_max_lag,
            Endpoints(
                tuple(map(str, addresses)),
                ports.pgbouncer,
                ports.primary,
                ports.replicas,
                read_only_database_name(inventory.cluster.database),
                inventory.haproxy.read_fallback,
            ),
            tuple(
                DowntimePrediction(
                    each.fault.value,
                    each.title,
                    each.best_case_seconds,
                    each.worst_case_seconds,
                    each.typical_seconds,
                )
                for each in predict_recovery_times(inventory)
                if inventory.has_failover
            ),
            notes,
            self._build_backup_summary(agent) if agent else None,
            self._describe_archive_problem(agent) or None,
            failover=inventory.has_failover,
            virtual_ip=self._build_virtual_ip_status(),
        )

    def _build_virtual_ip_status(self) -> VirtualIpStatus | None:
        if not (address := self._context.inventory.cluster.virtual_ip):
            return None
        unchecked = (name for name in self._context.proxy_names if self._fact_error(AddressesFact(), name))
        other = foreign_holder(self._context, self._facts)
        errors = (
            f"from {name}: {why}"
            for name, why in client_errors(self._context, self._facts).items()
            if self._leader and not self._fact_error(self._ask.node, name)
        )
        found = tuple(holders(self._context, self._facts))
        return VirtualIpStatus(
            address, found, tuple(unchecked), str(other) if other else None, next(errors, None)
        )

    def _fact_from_primary(self, fact: Fact[T] | None) -> T | None:
        return self._facts.get_or_none(fact, self._leader) if fact and self._leader else None

    def _build_backup_summary(self, state: BackupState) -> BackupSummary:
        summary, safe = BackupSummary.from_backup_state(state), self._fact_from_primary(self._ask.safe)
        if safe is None or (summary.gaps and not summary.earliest) or state.archive.is_discarding_wal:
            return summary
        if state.archive.spooled:  # PostgreSQL counts these segments as archived
            safe = replace(safe, archived=None)
        until = safe.recoverable_until(datetime.now(UTC))
        return replace(summary, surviving=until.isoformat() if until else None)

    def _describe_archive_problem(self, state: BackupState | None) -> str:
        if state and state.archive.conflicts:
            return str(state.archive.conflicts[0])
        archiver = self._fact_from_primary(self._ask.archiver)
        return archiver.stuck_reason(state) if archiver else ""

    # --- db hosts ---

    def _primary_reported_by_others(self) -> str | None:
        """Return the primary as reported by others, if that node itself did not respond in time.

        HAProxy takes precedence: it polls every node constantly, while Patroni members remember a dead leader for
        `ttl` seconds. Their view is used only if no HAProxy responds and kbpg is connected to the primary's host.
        """
        routes = [self._facts.get_or_none(self._ask.haproxy, name) for name in self._context.proxy_names]
        known = [
            _servers_up_in_backend(servers, "primary") or () for servers in routes if servers is not None
        ]
        named = {name for up in known for name in up}
        if not known:
            views = self._values_by_db_host(self._ask.cluster).values()
            named = {
                m.name for view in views for m in view if m.role in LEADER_ROLES and m.state == "running"
            }
        silent = {
            n for n in self._context.db_names if isinstance(self._fact_error(self._ask.node, n), FactTimeout)
        }
        silent |= self._lost.keys() if known else set()
        return named.pop() if len(named) == 1 and named <= silent else None

    def _describe_why_no_primary(self) -> str:
        if self._leaders:
            return f"{' and '.join(self._leaders)} each claim to be the primary"
        return "no node claims to be the primary" if self._nodes else "Patroni is not responding on any host"

    def _build_member_status(self, host: Host) -> MemberStatus:
        name, address = host.name, str(host.address)
        role = "leader" if name == self._told else "unknown"
        if name in self._lost:
            return MemberStatus(name, address, role, "unreachable", problem=self._lost[name])
        node, postgres = self._nodes.get(name), self._postgres.get(name)
        if node is None:
            state = "late" if isinstance(self._fact_error(self._ask.node, name), FactTimeout) else "no answer"
            member = MemberStatus(
                name, address, role, state, problem=self._fact_error_message(self._ask.node, name)
            )
        else:
            member = MemberStatus(
                name,
                address,
                _role_of_node(node),
                "streaming" if self._is_streaming(name, node) else node.state,
                node.timeline or None,
                patroni=node.version,
                pending_restart=node.pending_restart,
            )
        if postgres is None:
            why = self._fact_error(self._ask.postgres, name) if self._ask.postgres else None
            if isinstance(why, FactTimeout):
                return replace(member, refused=why.reason)
            return replace(member, answers=False if why else None)
        return replace(
            member,
            answers=True,
            refused=postgres.refused,
            read_only=postgres.read_only,
            postgresql=postgres.version,
            replay_paused=postgres.replay_paused,
        )

    def _is_streaming(self, name: str, node: NodeStatus) -> bool:
        """Return whether a node is streaming according to the primary or, without a primary, to the node itself."""
        return name in self._streaming if self._leader else node.receiving

    def _with_replication_lag(self, member: MemberStatus) -> MemberStatus:
        """Add the lag and synchronous state, taken from the primary because only its view is current."""
        if self._leader is None or member.is_primary:
            return member
        leader = self._postgres.get(self._leader)
        called = member_name(self._facts, self._ask.node, member.name)
        for follower in leader.followers if leader else ():
            if follower.name == called:
                seconds = follower.lag_seconds
                if seconds is None and follower.lag_bytes == 0:
                    seconds = 0.0  # replay_lag becomes NULL when nothing has been written for a while
                lag = follower.lag_bytes
                return replace(member, sync=follower.is_synchronous, lag_bytes=lag, lag_seconds=seconds)
        lags = {m.name: m.lag for m in self._facts.get_or_none(self._ask.cluster, self._leader) or ()}
        return replace(member, sync=member.name in self._synchronous_standbys(), lag_bytes=lags.get(called))

    def _is_rpo_zero(self) -> bool | None:
        if self._leader is None:
            return None
        leader = self._postgres.get(self._leader)
        if leader and leader.commits_wait is not None:
            return leader.commits_wait
        return bool(self._synchronous_standbys())

    def _synchronous_standbys(self) -> set[str]:
        """Return the synchronous standbys according to the primary's Patroni."""
        return {name for name, each in self._streaming.items() if each.sync_state in ("sync", "quorum")}

    def _build_consensus_summary(self) -> ConsensusSummary | None:
        statuses = self._values_by_db_host(self._ask.member) if self._ask.member else {}
        if not statuses:  # Raft is down only with Patroni, which is reported anyway
            names, down = self._context.db_names, self._nodes and self._context.inventory.consensus == "etcd"
            return (
                ConsensusSummary(None, False, 0, len(names), 0, tuple(names), store="etcd") if down else None
            )
        if self._context.inventory.consensus == EXTERNAL_ETCD:
            return _summarize_external_etcd(statuses)
        members = member_addresses(self._context)
        hosts = {address: name for name, address in members.items()}
        quorate = Consensus(members, statuses).hosts_with_quorum
        newest = max(statuses.items(), key=lambda each: (each[0] in quorate, each[1].term))[1]
        leader = hosts.get(newest.leader or "", newest.leader)
        view = statuses.get(leader or "", newest)
        return ConsensusSummary(
            leader,
            bool(quorate),
            newest.term,
            1 + len(view.partners),
            1 + sum(view.partners.values()),
            tuple(hosts.get(each, each) for each in view.disconnected_partners),
            tuple(name for name in statuses if name not in quorate),
            self._context.inventory.consensus,
        )

    # --- Proxies ---

    def _build_proxy_status(self, host: Host) -> ProxyStatus:
        name, address, ask = host.name, str(host.address), self._ask
        if name in self._lost:
            return ProxyStatus(name, address, None, None, problem=self._lost[name])
        servers = self._facts.get_or_none(ask.haproxy, name)
        console = self._facts.get_or_none(ask.pooler, name) if ask.pooler else None
        return ProxyStatus(
            name,
            address,
            self._facts.get_or_none(ask.primary, name),
            self._facts.get_or_none(ask.pgbouncer, name),
            _servers_up_in_backend(servers, "primary"),
            _servers_up_in_backend(servers, "replicas"),
            None if console is None else _is_pgbouncer_paused(console),
            None if console is None else _parse_pools(console),
            console.version.removeprefix("PgBouncer ") if console else None,
            self._fact_error_message(ask.haproxy, name),
            self._fact_error_message(ask.pooler, name) if ask.pooler else None,
        )

    def _values_by_db_host(self, fact: Fact[T]) -> dict[str, T]:
        answers = {name: self._facts.get_or_none(fact, name) for name in self._context.db_names}
        return {name: answer for name, answer in answers.items() if answer is not None}

    def _fact_error_message(self, fact: Fact[Any], host: str) -> str | None:
        """Return why a fact is unknown, or None if it is known."""
        reason = self._fact_error(fact, host)
        return reason.reason if reason else None

    def _fact_error(self, fact: Fact[Any], host: str) -> NotKnown | None:
        try:
            self._facts.get(fact, host)
        except NotKnown as reason:
            return reason
        return None


def _role_of_node(node: NodeStatus) -> str:
    """Return a node's role; a Patroni leader whose PostgreSQL is not running is `unknown`."""
    if node.is_primary:
        return "leader"
    return "unknown" if node.role in LEADER_ROLES else "replica"


def _servers_up_in_backend(servers: Sequence[Server] | None, proxy: str) -> tuple[str, ...] | None:
    """Return the nodes that are up in the HAProxy backend `proxy`, or None if HAProxy did not respond."""
    return None if servers is None else tuple(s.name for s in servers if s.proxy == proxy and s.is_up)


def _is_pgbouncer_paused(console: PgBouncerStatus) -> bool:
    """Return whether PgBouncer is paused, globally or for any database."""
    return console.state.get("paused") == "yes" or any(row.get("paused") for row in console.databases)


def _parse_pools(console: PgBouncerStatus) -> tuple[PoolStatus, ...]:
    """Return the pools except that of the admin console (PgBouncer usage documentation, SHOW POOLS)."""
    return tuple(
        PoolStatus(
            str(row["database"]),
            str(row["user"]),
            int(row["cl_active"]),
            int(row["cl_waiting"]),
            sum(int(row.get(name) or 0) for name in ("sv_active", "sv_active_cancel", "sv_being_canceled")),
            sum(int(row.get(name) or 0) for name in ("sv_idle", "sv_used", "sv_tested", "sv_login")),
            int(row["maxwait"]) + int(row["maxwait_us"]) / 1e6,
        )
        for row in console.pools
        if row["database"] != "pgbouncer"
    )


# --- Querying the hosts ---


QUERY_DEADLINE = 2.0
"""Seconds for all queries together; anything slower counts as not responding. A healthy cluster takes 0.2 s."""


def collect_status(
    context: Context,
    hosts: Mapping[str, Reader],
    lost: Mapping[str, HostError],
    *,
    missing: Collection[str] = (),
    deadline: float | None = None,
) -> ClusterStatus:
    """Query all connected hosts in parallel, for at most `deadline` seconds, and return the cluster's status.

    The default is `QUERY_DEADLINE`, or the longest `ssh.connect_timeout` that the inventory sets. `lost` are the
    unreachable hosts with their errors. Queries that need a password `missing` from the credentials file are skipped.
    """
    ask = StatusQueries.from_context(context, missing)
    wanted = {
        name: [*ask.db_host_facts(), *migration_facts(context), *record_facts(context)]
        for name in context.db_names
        if name in hosts
    }
    on_proxies = {name: ask.proxy_facts() for name in context.proxy_names if name in hosts}
    login = "POSTGRES_APP_PASS" not in missing
    as_client = {name: virtual_ip_queries(context, name, login=login) for name in {**wanted, **on_proxies}}
    inventory = context.inventory
    timeouts = [
        inventory.ssh_settings_for(h).connect_timeout
        for h in inventory.hosts
        if inventory.has_explicit_connect_timeout(h)
    ]
    facts = query_hosts(
        hosts,
        merge_facts(wanted, on_proxies, as_client),
        deadline=deadline or max([QUERY_DEADLINE, *timeouts]),
    )
    if (installed := with_installed_store(context, facts)) is not context:
        return collect_status(installed, hosts, lost, missing=missing, deadline=deadline)
    if not context.split and (serving := serving_context(context, facts)).split:
        return collect_status(serving, hosts, lost, missing=missing, deadline=deadline)
    status = build_status(context, facts, ask, lost)
    return replace(status, migration=describe_migration(context, facts, hosts, status.leader))
