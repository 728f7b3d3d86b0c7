"""What Patroni says of itself and of the cluster, parsed from its REST API, never searched as text."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kbpg.engine.facts import Facts, NotKnown, RestFact
from kbpg.inventory.document import is_patroni_4
from kbpg.inventory.services import Parameter
from kbpg.inventory.types import STREAM_ROLE

if TYPE_CHECKING:
    from kbpg.inventory.model import Inventory


# --- Patroni's dynamic configuration: what all nodes share, kept in Raft and changed through PATCH /config ---


NO_LIMIT = 1 << 50
"""Bytes that no replica is ever behind (1024 TB): Patroni has no word for "as far as it may be"."""


def configuration(inventory: Inventory, parameters: Mapping[str, Parameter]) -> dict[str, Any]:
    """Return the whole dynamic configuration, as `bootstrap.dcs` and as what GET /config must answer.

    `parameters` are PostgreSQL's, from `postgres.parameters`. Every setting that kbpg cares about is written
    out, also where it is Patroni's default, so that a hand-made change of it differs from what is wanted.
    Times are seconds, lags bytes. Keys checked against patroni/validator.py and patroni/global_config.py of
    3.3.11 and 4.1.5.
    """
    timers = inventory.timers
    return {
        "ttl": timers.ttl,
        "loop_wait": timers.loop_wait,
        "retry_timeout": timers.retry_timeout,
        "maximum_lag_on_failover": NO_LIMIT if (limit := failover_lag(inventory)) is None else limit,
        "primary_start_timeout": timers.primary_start_timeout,
        "check_timeline": True,  # a replica on an older timeline does not become leader
        # A leader that lost Raft's quorum steps down, even if it still reaches every node. Failsafe mode
        # would keep it writing, but Patroni's own tests skip it with Raft (features/environment.py).
        "failsafe_mode": False,
        "synchronous_mode": synchronous_mode(inventory),
        "synchronous_mode_strict": inventory.cluster.synchronous == "strict",
        "synchronous_node_count": synchronous_nodes(len(inventory.db)),
        **({"member_slots_ttl": timers.member_slots_ttl} if is_patroni_4(inventory.versions.patroni) else {}),
        "postgresql": {"use_pg_rewind": True, "use_slots": True, "parameters": dict(parameters)},
    }


def failover_lag(inventory: Inventory) -> int | None:
    """Return how many bytes behind a replica may still take over from a dead leader, None where that is no question.

    Patroni compares them in every mode (`Ha.is_lagging`, patroni/ha.py). With synchronous commit the replicas' votes,
    or their names, say who has every acknowledged commit. Who has them all may be far behind what the leader wrote
    without acknowledging it, as during a bulk load: a limit would leave the cluster without a leader.
    """
    if inventory.cluster.synchronous == "off":
        return inventory.timers.maximum_lag_on_failover
    return None


def synchronous_mode(inventory: Inventory) -> str | bool:
    """Return Patroni's synchronous_mode: `quorum` where it is known (since 4.0), else true; false for off."""
    if inventory.cluster.synchronous == "off":
        return False
    return "quorum" if is_patroni_4(inventory.versions.patroni) else True


def synchronous_nodes(nodes: int) -> int:
    """Return how many replicas acknowledge a commit, of a cluster of `nodes` members.

    As many as may be lost together with Raft still having a quorum: (nodes - 1) / 2. With fewer, the loss of
    the leader and one replica of five would leave Patroni unable to tell whether a survivor has every commit.
    """
    return max(1, (nodes - 1) // 2)


# --- What Patroni says of a node and of the cluster ---


REST_USER = "kbpg"
"""Who asks Patroni's REST API for changes; templates/patroni/secrets.yml.j2 has the name by this constant."""
LEADER_ROLES = frozenset({"primary", "master", "standby_leader", "leader"})
"""How versions call it: `/patroni` says master (3.3) or primary (4.x), `/cluster` says leader in both."""
CREATING = "creating replica"
"""The state of a node that is being cloned (`create_replica`, patroni/postgresql/bootstrap.py)."""
RESTORING = frozenset({"running custom bootstrap script", "starting after custom bootstrap"})
"""What a node says while the first data comes from a backup, and while it replays the WAL of after that."""

UNCONFIRMED_PAUSE = "kbpg_unconfirmed_pause"
"""The key of the dynamic configuration with the time (UTC) of a `kbpg pause` that has not ended well, or not yet.
Patroni keeps keys that it does not know, and does nothing with them."""


@dataclass(frozen=True)
class StreamingReplica:
    """A connection of the leader's `pg_stat_replication`, as `/patroni` lists it."""

    name: str
    state: str
    sync_state: str
    user: str = ""


@dataclass(frozen=True)
class NodeStatus:
    """One node's own view of itself (`GET /patroni`). `lag` is unknown there; `replication` is the leader's.

    `started` is when its postmaster was started, as PostgreSQL writes it; "" while PostgreSQL does not answer.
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

    @property
    def leads(self) -> bool:
        """Return whether this node runs PostgreSQL as the leader."""
        return self.role in LEADER_ROLES and self.state == "running"

    @property
    def runs(self) -> bool:
        """Return whether PostgreSQL has just answered Patroni: what does not is `unknown` (patroni/api.py)."""
        return self.state in ("running", "streaming", "in archive recovery")


@dataclass(frozen=True)
class Member:
    """One line of `GET /cluster`; `lag` in bytes, None where unknown."""

    name: str
    role: str
    state: str
    host: str
    timeline: int
    lag: int | None
    pending_restart: bool


@dataclass(frozen=True)
class NodeFact(RestFact[NodeStatus]):
    """The node's own status. It answers with 503 while PostgreSQL is not running, and the body says so."""

    port: int
    path: str = "/patroni"
    live = True

    def parse(self, status: int, body: Any) -> NodeStatus:
        """Read the answer; raises `NotKnown` where there is no status in it."""
        if not isinstance(body, dict) or "state" not in body:
            raise NotKnown(f"Patroni answered {status} without a status")
        return NodeStatus(
            state=str(body["state"]),
            role=str(body.get("role", "unknown")),
            timeline=int(body.get("timeline") or 0),
            version=str(body.get("patroni", {}).get("version", "unknown")),
            system_identifier=str(body.get("database_system_identifier") or ""),
            pending_restart=bool(body.get("pending_restart")),
            paused=bool(body.get("pause")),
            receiving=body.get("replication_state") == "streaming",
            replicas=tuple(_replicas(body.get("replication") or ())),
            scope=str(body.get("patroni", {}).get("scope", "")),
            name=str(body.get("patroni", {}).get("name", "")),
            started=str(body.get("postmaster_start_time") or ""),
        )


def _replicas(rows: Iterable[Mapping[str, Any]]) -> Iterable[StreamingReplica]:
    """Yield the replicas. A proxy that receives WAL is none, though it is listed with them."""
    for row in rows:
        user = str(row.get("usename") or "")
        if user != STREAM_ROLE:
            name, state, sync_state = (str(row[key]) for key in ("application_name", "state", "sync_state"))
            yield StreamingReplica(name, state, sync_state, user)


@dataclass(frozen=True)
class ClusterFact(RestFact[tuple[Member, ...]]):
    """The cluster as this node remembers it: stale on a node that was cut off or just restarted."""

    port: int
    path: str = "/cluster"
    live = True

    def parse(self, status: int, body: Any) -> tuple[Member, ...]:
        """Read the answer; raises `NotKnown` where there are no members in it."""
        if status != 200 or not isinstance(body, dict):
            raise NotKnown(f"Patroni answered {status} to /cluster")
        return tuple(_member(row) for row in body.get("members", ()))


def _member(row: Mapping[str, Any]) -> Member:
    lag = row.get("lag")
    return Member(
        name=str(row["name"]),
        role=str(row["role"]),
        state=str(row["state"]),
        host=str(row.get("host", "")),
        timeline=int(row.get("timeline") or 0),
        lag=lag if isinstance(lag, int) else None,
        pending_restart=bool(row.get("pending_restart")),
    )


@dataclass(frozen=True)
class ConfigFact(RestFact[Mapping[str, Any]]):
    """Patroni's dynamic configuration."""

    port: int
    path: str = "/config"
    live = True

    def parse(self, status: int, body: Any) -> Mapping[str, Any]:
        """Read the answer; raises `NotKnown` where there is none."""
        if status != 200 or not isinstance(body, dict):
            raise NotKnown(f"Patroni answered {status} to /config")
        return body


def leader_of(facts: Facts, fact: NodeFact, hosts: Iterable[str]) -> str:
    """Return the host that says of itself that it leads.

    A node's word about itself is current, its memory of the others may not be. Raises `NotKnown` when no
    host says so, or more than one.
    """
    leaders = [host for host in hosts if (node := facts.known(fact, host)) and node.leads]
    if not leaders:
        raise NotKnown("waits for a leader")
    if len(leaders) > 1:
        raise NotKnown(f"{' and '.join(leaders)} both say that they lead")
    return leaders[0]


def member_name(facts: Facts, fact: NodeFact, host: str) -> str:
    """Return what Patroni on `host` calls itself: until it is restarted, the name that the host had before."""
    status = facts.known(fact, host)
    return (status.name if status else "") or host


def hosts_by_member(facts: Facts, fact: NodeFact, hosts: Iterable[str]) -> dict[str, str]:
    """Return the hosts by what Patroni on each calls itself."""
    return {member_name(facts, fact, host): host for host in hosts}


def streaming_of(
    facts: Facts, fact: NodeFact, leader: str, hosts: Iterable[str]
) -> dict[str, StreamingReplica]:
    """Return the replicas that stream from `leader`, by host. Raises `NotKnown`."""
    by_member = hosts_by_member(facts, fact, hosts)
    replicas = facts.get(fact, leader).replicas
    return {by_member.get(s.name, s.name): s for s in replicas if s.state == "streaming"}
