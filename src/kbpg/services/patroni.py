"""Patroni's dynamic configuration, and the node and cluster status from its REST API."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kbpg.engine.facts import Facts, NotKnown, RestFact
from kbpg.inventory.document import is_patroni_4_or_newer
from kbpg.inventory.services import Parameter
from kbpg.inventory.types import STREAM_ROLE
lazy from kbpg.engine.model import Runtime
lazy from kbpg.inventory.model import Inventory

# --- Dynamic configuration: shared by all nodes, stored in the DCS, changed with PATCH /config ---


UNLIMITED_LAG = 1 << 50
"""A lag in bytes that no replica ever reaches (1024 TB). Patroni has no value for "unlimited"."""
HOT_STANDBY_LIMITS = {
    "max_connections": (25, 100),
    "max_wal_senders": (3, 10),
    "max_prepared_transactions": (0, 0),
    "max_locks_per_transaction": (32, 64),
    "max_worker_processes": (2, 8),
}
"""What must be at least as high on a replica as on the primary, with Patroni's minimum and default (CMDLINE_OPTIONS
in patroni/postgresql/config.py)."""
STRICT_KEY = "synchronous_mode_strict"
SUSPENDED_KEY = "kbpg_strict_suspended"
STRICT_SUSPENDED = {STRICT_KEY: False, SUSPENDED_KEY: True}
"""Strict mode is off until a replica follows. The primary then turns it on (on_host/node/single_copy.py)."""


def build_dynamic_config(inventory: Inventory, parameters: Mapping[str, Parameter]) -> dict[str, Any]:
    """Return the complete dynamic configuration, for `bootstrap.dcs` and as the expected result of GET /config.

    `parameters` are PostgreSQL's, from `postgres.compute_parameters`. Every setting that kbpg manages is explicit,
    even if it is Patroni's default, so that a manual change shows up as drift. Times are in seconds, lags in bytes.
    The keys were checked against patroni/validator.py and patroni/global_config.py of 3.3.11 and 4.1.5.
    """
    timers = inventory.timers
    return {
        "ttl": timers.ttl,
        "loop_wait": timers.loop_wait,
        "retry_timeout": timers.retry_timeout,
        "maximum_lag_on_failover": UNLIMITED_LAG
        if (limit := max_lag_on_failover(inventory)) is None
        else limit,
        "primary_start_timeout": timers.primary_start_timeout,
        "stall_timeout": timers.stall_timeout,  # for on_host/node/monitor.py
        "check_timeline": True,  # a replica on an older timeline is not promoted
        "failsafe_mode": inventory.cluster.failsafe_mode,
        "synchronous_mode": synchronous_mode(inventory),
        STRICT_KEY: inventory.cluster.synchronous == "strict",
        "synchronous_node_count": synchronous_node_count(len(inventory.topology.voters)),
        **(
            {"member_slots_ttl": timers.member_slots_ttl}
            if is_patroni_4_or_newer(inventory.versions.patroni)
            else {}
        ),
        "postgresql": {"use_pg_rewind": True, "use_slots": True, "parameters": dict(parameters)},
    }


def parameters_of(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of PostgreSQL's parameters in a dynamic configuration, or in a patch to one."""
    return dict((config.get("postgresql") or {}).get("parameters") or {})


def max_lag_on_failover(inventory: Inventory) -> int | None:
    """Return the maximum replication lag in bytes of a failover candidate; None if there is no limit.

    Patroni checks the lag in every mode (`Ha.is_lagging`, patroni/ha.py). With synchronous replication, the quorum
    or the list of synchronous standbys determines who has every acknowledged commit. Such a replica may still be far
    behind the primary's unacknowledged WAL, as during a bulk load, so a limit could prevent any failover.
    """
    if inventory.cluster.synchronous == "off":
        return inventory.timers.maximum_lag_on_failover
    return None


def synchronous_mode(inventory: Inventory) -> str | bool:
    """Return Patroni's synchronous_mode: `quorum` if supported (since 4.0), otherwise true; false for off."""
    if inventory.cluster.synchronous == "off":
        return False
    return "quorum" if is_patroni_4_or_newer(inventory.versions.patroni) else True


def synchronous_node_count(nodes: int) -> int:
    """Return how many replicas must acknowledge a commit in a cluster of `nodes` members.

    That is as many nodes as the consensus store can do without: (nodes - 1) / 2. With fewer, the loss of the primary
    and one replica out of five nodes would leave Patroni unable to tell whether a survivor has every commit.
    """
    return max(1, (nodes - 1) // 2)


# --- Node and cluster status ---


REST_USER = "kbpg"
"""The user for write requests to Patroni's REST API; also used by templates/patroni/secrets.yml.j2."""
SYNCHRONOUS_STATES = ("sync", "quorum")
"""The sync_state values of a synchronous standby."""
LEADER_ROLES = frozenset({"primary", "master", "standby_leader", "leader"})
"""The primary's role: `/patroni` reports master (3.3) or primary, and `/cluster` reports leader."""
CLONING_STATE = "creating replica"
"""The state of a node that is being cloned (`create_replica`, patroni/postgresql/bootstrap.py)."""

UNCONFIRMED_PAUSE_KEY = "kbpg_unconfirmed_pause"
"""The dynamic configuration key that holds the time (UTC) of a `kbpg pause` that is in progress or has failed.
Patroni stores unknown keys and ignores them."""


@dataclass(frozen=True)
class StreamingReplica:
    """A row of the primary's `pg_stat_replication`, as `/patroni` lists it."""

    name: str
    state: str
    sync_state: str
    user: str = ""


STALLS = {
    "full": "the data disk has been full or out of inodes",
    "disk": "the data disk has not completed a write",
    "wal": "PostgreSQL has been unable to flush WAL",
    "postmaster": "the postmaster has not accepted a connection",
    "replay": "the startup process has not replayed the WAL that it has",
    "receiver": "the WAL receiver has not received the primary's new WAL",
    "probe": "the test write next to the data directory has been rejected",
}


@dataclass(frozen=True)
class ProbeReport:
    """What a node's probes report (on_host/node/monitor.py). `stall` is a key of `STALLS`, or "".

    `no_failover` is why a stalled primary does not fence itself, and `fenced` why it has. `delay` is the seconds by
    which a replica's data is out of date, beyond its `apply_delay`. `later_timeline` is why it does not become the
    primary (on_host/node/timeline.py).

    Only a `replica_only` node reports the rest. It is `isolated` while it cannot use the consensus
    store. A delayed one is `replaying` while it has WAL that it has not applied yet.
    """

    stall: str = ""
    stall_seconds: float = 0.0
    disk_error: str = ""
    no_failover: str = ""
    fenced: str = ""
    fencings: int = 0
    delay: float = 0.0
    replica_only: bool = False
    isolated: bool = False
    apply_delay: int = 0
    replaying: bool = False
    later_timeline: str | None = None
    failing_threads: Mapping[str, str] = field(default_factory=dict)
    """By name: the last error of each thread that keeps failing (on_host/node/threads.py)."""
    features: Sequence[str] = ()
    """Those whose hooks are installed (on_host/node/adapter/launch.py)."""

    @property
    def blocks_writes(self) -> bool:
        return self.stall in ("full", "disk", "wal", "postmaster")

    def describe_stall(self) -> str:
        text = f"{STALLS.get(self.stall, self.stall)} for {self.stall_seconds:.0f} s"
        return f"{text}: {self.disk_error}" if self.disk_error else text


@dataclass(frozen=True)
class SyncKey:
    """Patroni's /sync key. `members` are the former primary and its synchronous standbys."""

    members: frozenset[str]
    quorum: int


@dataclass(frozen=True)
class NodeStatus:
    """A node's own status (`GET /patroni`). It does not include the lag; only the primary has `replicas`.

    `started` is the postmaster's start time in PostgreSQL's format; "" while PostgreSQL is not responding.
    """

    state: str
    role: str
    timeline: int
    version: str
    system_identifier: str
    pending_restart: bool
    paused: bool
    receiving: bool
    replicas: tuple[StreamingReplica, ...]
    scope: str = ""
    name: str = ""
    started: str = ""
    failsafe: bool = False
    progress: ProbeReport = ProbeReport()
    replay_paused: bool = False
    received_lsn: int = 0
    current_lsn: int = 0
    """What a primary has written, or a replica has replayed."""
    sees_leader_lock: bool = False
    sync: SyncKey | None = None
    """Reported only while no node holds the leader lock."""

    @property
    def is_replaying_backlog(self) -> bool:
        """Return whether it is a delayed replica that streams again only when it has replayed its local WAL."""
        return self.is_running and self.progress.replaying and not self.receiving

    @property
    def is_primary(self) -> bool:
        return self.role in LEADER_ROLES and self.state == "running"

    @property
    def has_synchronous_standby(self) -> bool:
        return any(each.sync_state in SYNCHRONOUS_STATES for each in self.replicas)

    @property
    def is_standby_leader(self) -> bool:
        """Return whether it streams from the other site. Within its own site it counts as the primary."""
        return self.role == "standby_leader"

    @property
    def is_running(self) -> bool:
        """Return whether PostgreSQL just responded to Patroni; if not, the state is `unknown` (patroni/api.py)."""
        return self.state in ("running", "streaming", "in archive recovery")


@dataclass(frozen=True)
class Member:
    """A member in `GET /cluster`. `lag` is in bytes, None if unknown."""

    name: str
    role: str
    state: str
    host: str
    lag: int | None

    @property
    def holds_leader_lock(self) -> bool:
        """Since Patroni 5, the holder's role is `promoted` until PostgreSQL has left recovery."""
        return self.role in (*LEADER_ROLES, "promoted")


@dataclass(frozen=True)
class NodeFact(RestFact[NodeStatus]):
    """The node's own status. While PostgreSQL is not running, Patroni returns it with HTTP 503."""

    port: int
    path: str = "/patroni"
    live = True

    def parse(self, status: int, body: Any) -> NodeStatus:
        if not isinstance(body, dict) or "state" not in body:
            raise NotKnown(f"Patroni returned HTTP {status} without a node status")
        wal = body.get("xlog", {})
        sync = body.get("kbpg", {}).get("sync")
        return NodeStatus(
            state=str(body["state"]),
            role=str(body.get("role", "unknown")),
            timeline=int(body.get("timeline") or 0),
            version=str(body.get("patroni", {}).get("version", "unknown")),
            system_identifier=str(body.get("database_system_identifier") or ""),
            pending_restart=bool(body.get("pending_restart")) and not _awaits_lower_limits(body),
            paused=bool(body.get("pause")),
            receiving=body.get("replication_state") == "streaming",
            replicas=tuple(_parse_replicas(body.get("replication") or ())),
            scope=str(body.get("patroni", {}).get("scope", "")),
            name=str(body.get("patroni", {}).get("name", "")),
            started=str(body.get("postmaster_start_time") or ""),
            failsafe=bool(body.get("failsafe_mode_is_active")),
            replay_paused=bool(wal.get("paused")),
            received_lsn=int(wal.get("received_location") or 0),
            current_lsn=int(wal.get("location") or wal.get("replayed_location") or 0),
            sees_leader_lock=not body.get("cluster_unlocked"),
            sync=SyncKey(frozenset(map(str, sync["members"])), int(sync["quorum"])) if sync else None,
            progress=ProbeReport(
                **{k: v for k, v in body.get("kbpg", {}).items() if k in ProbeReport.__annotations__}
            ),
        )


def _awaits_lower_limits(body: Mapping[str, Any]) -> bool:
    """A restart cannot lower a delayed replica's limits until it has replayed that change. Higher ones do no harm."""
    reasons = body.get("pending_restart_reason")
    return bool(reasons and body.get("kbpg", {}).get("apply_delay")) and all(
        name in HOT_STANDBY_LIMITS and int(each["new_value"]) < int(each["old_value"])
        for name, each in body["pending_restart_reason"].items()
    )


def _parse_replicas(rows: Iterable[Mapping[str, Any]]) -> Iterable[StreamingReplica]:
    """Yield the replicas, skipping the WAL receiver on a proxy, which is listed with them."""
    for row in rows:
        user = str(row.get("usename") or "")
        if user != STREAM_ROLE:
            name, state, sync_state = (str(row[key]) for key in ("application_name", "state", "sync_state"))
            yield StreamingReplica(name, state, sync_state, user)


@dataclass(frozen=True)
class ClusterFact(RestFact[tuple[Member, ...]]):
    """The cluster as this node last saw it: stale on a node that was cut off or has just restarted."""

    port: int
    path: str = "/cluster"
    live = True

    def parse(self, status: int, body: Any) -> tuple[Member, ...]:
        if status != 200 or not isinstance(body, dict):
            raise NotKnown(f"Patroni returned HTTP {status} for /cluster")
        return tuple(_parse_member(row) for row in body.get("members", ()))


def _parse_member(row: Mapping[str, Any]) -> Member:
    lag = row.get("lag")
    return Member(
        name=str(row["name"]),
        role=str(row["role"]),
        state=str(row["state"]),
        host=str(row.get("host", "")),
        lag=lag if isinstance(lag, int) else None,
    )


class NoConfiguration(NotKnown):
    """Patroni responds, but finds no dynamic configuration in the consensus store."""


@dataclass(frozen=True)
class ConfigFact(RestFact[Mapping[str, Any]]):
    port: int
    path: str = "/config"
    live = True

    def parse(self, status: int, body: Any) -> Mapping[str, Any]:
        if status == 502:
            raise NoConfiguration("Patroni returned HTTP 502 for /config: the consensus store has none")
        if status != 200 or not isinstance(body, dict):
            raise NotKnown(f"Patroni returned HTTP {status} for /config")
        return body


def read_node(runtime: Runtime, host: str) -> NodeStatus | None:
    """Query this node now. Return None if it does not respond."""
    return runtime.read(NodeFact(runtime.context.inventory.ports.patroni), host)


def read_nodes(runtime: Runtime, hosts: Collection[str]) -> dict[str, NodeStatus]:
    """Query these nodes now, and return those that respond."""
    fact = NodeFact(runtime.context.inventory.ports.patroni)
    facts = runtime.refresh_facts(dict.fromkeys(hosts, (fact,)))
    return {name: status for name in hosts if (status := facts.get_or_none(fact, name))}


class NoPrimary(NotKnown):
    """No host reports itself as the primary."""


def primary_from_facts(facts: Facts, fact: NodeFact, hosts: Iterable[str]) -> str:
    """Return the host that reports itself as the primary.

    A node's own status is current, while its view of the others may be stale. Raises `NotKnown` unless exactly one
    host reports that role.
    """
    leaders = [host for host in hosts if (node := facts.get_or_none(fact, host)) and node.is_primary]
    if not leaders:
        raise NoPrimary("there is no primary")
    if len(leaders) > 1:
        raise NotKnown(f"{' and '.join(leaders)} both claim to be the primary")
    return leaders[0]


def member_name(facts: Facts, fact: NodeFact, host: str) -> str:
    """Return the Patroni member name of `host`. A renamed host keeps its old one until Patroni restarts."""
    status = facts.get_or_none(fact, host)
    return (status.name if status else "") or host


def hosts_by_member(facts: Facts, fact: NodeFact, hosts: Iterable[str]) -> dict[str, str]:
    return {member_name(facts, fact, host): host for host in hosts}


def streaming_replicas(
    facts: Facts, fact: NodeFact, leader: str, hosts: Iterable[str]
) -> dict[str, StreamingReplica]:
    """Return the replicas that stream from `leader`, by host. Raises `NotKnown`."""
    by_member = hosts_by_member(facts, fact, hosts)
    replicas = facts.get(fact, leader).replicas
    return {by_member.get(s.name, s.name): s for s in replicas if s.state == "streaming"}


def is_receiving_wal(facts: Facts, fact: NodeFact, host: str) -> bool:
    """Return whether `host` itself reports that it streams.

    The primary lists a replica that vanished without closing its connection until `wal_sender_timeout` has passed.
    """
    status = facts.get_or_none(fact, host)
    return bool(status and status.receiving)


def following_replicas(facts: Facts, fact: NodeFact, leader: str, hosts: Sequence[str]) -> set[str]:
    """Return the replicas that stream from `leader`, or that will after their delay. Raises `NotKnown`."""
    waiting = {name for name in hosts if (s := facts.get_or_none(fact, name)) and s.is_replaying_backlog}
    return waiting | streaming_replicas(facts, fact, leader, hosts).keys()
