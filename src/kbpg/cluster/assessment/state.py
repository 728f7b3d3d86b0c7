"""The observed state of the cluster. The fields of its parts are keys of `status --json`."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from kbpg.common.meter import format_bytes
from kbpg.services.haproxy import Server
from kbpg.services.patroni import SYNCHRONOUS_STATES, ProbeReport
from kbpg.services.quorum import Consensus, ConsensusSummary

REPLAYING = "replaying"
"""The state of a delayed replica after a restart or a failover, until it has replayed its local WAL and streams."""


@dataclass(frozen=True)
class MemberStatus:
    """The status of a db host.

    `role` is `leader`, `replica` or `unknown`. `lag_bytes` and `lag_seconds` are the replay lag as seen by the
    primary, None if unknown; `sync` is whether it is a synchronous standby. `answers` is whether PostgreSQL responds,
    None if it was not queried or timed out; `refused` is why kbpg could not query it. `problem` is why Patroni could
    not be queried; after a timeout, `state` is `late`. `replica_only` and `delay_seconds` are the inventory's.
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
    replica_only: bool = False
    delay_seconds: int = 0

    @property
    def is_following(self) -> bool:
        return self.state in ("streaming", REPLAYING)

    @property
    def is_primary(self) -> bool:
        """Return whether it claims to be the primary, or timed out and is reported as the primary by others."""
        return self.role == "leader"

    @property
    def is_unresponsive(self) -> bool:
        """Return whether it timed out or is unreachable, and so could be the primary."""
        return self.role == "unknown" and self.state in ("late", "unreachable") and not self.replica_only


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
    servers_logging_in: int = 0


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
class ClusterState:
    """The cluster at one point in time, and the inventory's limits for it.

    `leader` is the single node that claims to be the primary, or that timed out and is reported as the primary by
    others; `problem` is why there is none. `rpo_zero` is whether every acknowledged commit is also on a replica, and
    `synchronous` whether the inventory requires that. `paused` is Patroni's maintenance mode. `failover` is false
    with only one db host.
    """

    leader: str | None
    problem: str | None
    members: tuple[MemberStatus, ...]
    proxies: tuple[ProxyStatus, ...]
    consensus: ConsensusSummary | None = None
    rpo_zero: bool | None = None
    synchronous: bool = True
    paused: bool | None = None
    failover: bool = True
    virtual_ip: VirtualIpStatus | None = None
    max_lag: int = 16 * 1024**2
    """Bytes of lag up to which a replica serves reads."""
    max_failover_lag: int | None = None
    """Bytes of lag up to which a replica may be promoted; None without a limit."""
    sync_states: Mapping[str, str] = field(default_factory=dict)
    """The `sync_state` of everything that streams from the primary, including hosts outside the inventory."""
    primary_seen_by: Mapping[str, str] = field(default_factory=dict)
    """By node: the primary in its view of the cluster, or ""."""
    store: Consensus = field(default_factory=lambda: Consensus({}, {}))
    """Each member's own view of the consensus store."""
    servers: Mapping[str, tuple[Server, ...]] = field(default_factory=dict)
    """By responding proxy: HAProxy's servers."""
    progress: Mapping[str, ProbeReport] = field(default_factory=dict)
    """By responding node: what its probes report."""
    max_delay: int = 0
    """Seconds by which a replica that serves reads may be out of date; 0 without a limit."""
    connections: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """By node: the connections in use, and their limit."""
    direct: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """By proxy: the result of `DirectUsageFact`."""
    lock_waiters: int = 0
    blocked_sessions: int = 0
    pool_size: int = 1
    missing_volumes: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """By node: the result of `MissingVolumesFact`."""
    damaged_nodes: tuple[str, ...] = ()
    """Those with a data page that is known to be invalid."""
    source_nodes: tuple[str, ...] = ()
    """At a standby site, where `leader` is the standby leader: the db hosts of the source."""
    without_reads: frozenset[str] = frozenset()
    """The nodes that the inventory leaves out of the read-only port."""

    @property
    def primary_stall(self) -> str:
        """Return what keeps the primary from serving clients, or ""."""
        progress = self.progress.get(self.leader or "", ProbeReport())
        return progress.describe_stall() if progress.blocks_writes else ""

    @property
    def primary_member(self) -> MemberStatus | None:
        return next((member for member in self.members if member.name == self.leader), None)

    @property
    def has_synchronous_standby(self) -> bool:
        return any(each in SYNCHRONOUS_STATES for each in self.sync_states.values())

    @property
    def commits_blocked(self) -> bool:
        """Return whether commits wait for a standby, and none is streaming."""
        return bool(self.rpo_zero) and not self.has_synchronous_standby

    @property
    def accepts_writes(self) -> bool:
        """Return whether there is a primary that is not known to be unresponsive, read-only, stalled or blocked."""
        leader = self.primary_member
        return (
            leader is not None
            and leader.answers is not False
            and not (leader.read_only or self.primary_stall or self.commits_blocked)
        )

    @property
    def is_serving(self) -> bool:
        """Return whether it accepts writes, or is a standby site whose leader responds."""
        leader = self.primary_member
        return self.accepts_writes or bool(self.source_nodes and leader and leader.answers)

    @property
    def acting_primaries(self) -> list[str]:
        """Return the nodes on which Patroni or PostgreSQL itself reports a primary."""
        return [m.name for m in self.members if (m.is_primary and not m.problem) or m.read_only is False]


def format_replication_lag(member: MemberStatus) -> str:
    """Return the replication lag in bytes and time, or `-` if unknown."""
    known = (
        "" if member.lag_bytes is None else format_bytes(member.lag_bytes),
        "" if member.lag_seconds is None else _format_duration(member.lag_seconds),
    )
    return ", ".join(text for text in known if text) or "-"


def _format_duration(seconds: float) -> str:
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 60 else f"{seconds / 60:.0f} min"
