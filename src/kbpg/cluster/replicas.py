"""Decide which replicas can be promoted, and whether a replica can safely be stopped or reinitialized."""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from kbpg.cluster.pooler_pause import MAX_PAUSE_SECONDS
from kbpg.common.errors import Refused, UsageError
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown, ShellFact, merge_facts
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.services.connectivity import is_listening
from kbpg.services.consensus import consensus_state, consensus_store, member_status_fact
from kbpg.services.data_directory import DataFact, Ownership, check_data_ownership, cluster_record_fact
from kbpg.services.haproxy import SHOW_SERVERS_STATE, parse_server_state_column
from kbpg.services.layout import host_paths
from kbpg.services.patroni import (
    SYNCHRONOUS_STATES,
    NodeFact,
    hosts_by_member,
    max_lag_on_failover,
    primary_from_facts,
    synchronous_mode,
)
from kbpg.services.quorum import ConsensusMember
from kbpg.services.sql_facts import RowsFact

# --- Nodes known to HAProxy ---
# Step 03 runs after step 02, so while hosts are added or change address, some nodes stream and could be promoted
# although no proxy routes to them. Clients would not find such a primary.


@dataclass(frozen=True)
class ServersFact(ShellFact[frozenset[str]]):
    """The addresses that the running HAProxy may send writes to (management.txt, "show servers state")."""

    key = "haproxy:servers"
    script = SHOW_SERVERS_STATE

    def parse(self, output: Output) -> frozenset[str]:
        return frozenset(parse_server_state_column(output, "srv_addr"))


SERVERS = ServersFact()


def describe_missing_in_haproxy(context: Context, facts: Facts, host: str) -> str:
    """Return a message naming the responding proxies that lack the address of `host`, or ""."""
    address = str(context.inventory.host(host).address)
    blind = [
        name
        for name in context.proxy_names
        if (servers := facts.get_or_none(SERVERS, name)) and address not in servers
    ]
    return f"HAProxy on {' and '.join(blind)} does not have its address yet (kbpg step 03)" if blind else ""


# --- Switchover candidates ---


REJOIN_SECONDS = 4.0
"""Seconds for a former primary to start streaming; measured: 2 to 3."""
CYCLES_UNTIL_SYNCHRONOUS = 3
"""Patroni HA cycles until a streaming replica becomes a synchronous standby; measured: 1 to 2."""

NEGLIGIBLE_BACKLOG = 1 << 20
"""Bytes of WAL whose replay time is negligible."""
REPLAY_SAMPLE_SECONDS = 0.2
"""Seconds over which the replay rate is measured if the backlog is larger than that."""

_REPLICAS = (
    "select application_name, state, case when pg_is_in_recovery() then 'cascading' else sync_state end,"
    " pg_wal_lsn_diff(case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end,"
    " greatest(write_lsn, replay_lsn))::bigint"
    " from pg_stat_replication"
)
"""Replication lag as Patroni computes it, from the larger of the received and the replayed position
(`_MemberStatus.from_api_response`, patroni/ha.py; `get_postgresql_status`, patroni/api.py)."""
_REPLAY = f"""
select own.kind, own.event, own.left_over, pg_wal_lsn_diff(pg_last_wal_replay_lsn(), own.replayed)::bigint
  from (select coalesce(wait_event_type, '') kind, coalesce(wait_event, '') event, pg_last_wal_replay_lsn() replayed,
               pg_wal_lsn_diff(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())::bigint left_over
          from pg_stat_activity where backend_type = 'startup' offset 0) own,
       lateral (select pg_sleep(case when own.left_over > {NEGLIGIBLE_BACKLOG}
                                     then {REPLAY_SAMPLE_SECONDS} else 0 end) offset 0) watched
"""  # noqa: S608 (constants of this module)
"""The wait event of a replica's startup process, its replay backlog in bytes, and the bytes replayed during
`REPLAY_SAMPLE_SECONDS`."""
REPLAY_DELAY_REASONS = {
    "RecoveryPause": "WAL replay is paused",
    "RecoveryApplyDelay": "recovery_min_apply_delay delays its replay",
}
"""Wait events of a startup process that is delayed on purpose (PostgreSQL's documentation, "Wait Events")."""
SLOW_REPLAY = "clients would wait too long"
NOT_STREAMING = "it is not streaming from the primary"
NOT_SYNCHRONOUS = "it is not a synchronous standby, so it may lack acknowledged commits"


@dataclass(frozen=True)
class Candidate:
    """A replica as seen from the primary. `lag` is the WAL it has not received, in bytes, or None if unknown.

    `why_not` is why it cannot be promoted, or "". `passing` is whether that reason may be transient.
    """

    name: str
    state: str
    sync: str
    lag: int | None
    why_not: str = ""
    passing: bool = False

    @property
    def is_eligible_after_replay(self) -> bool:
        return not self.why_not or self.why_not.endswith(SLOW_REPLAY)

    def describe(self) -> str:
        lag = "lag unknown" if self.lag is None else f"lag {self.lag} bytes"
        shown = f"{self.state}, {self.sync or 'not synchronous'}, {lag}" if self.state else "no connection"
        return f"{self.name}: {shown}" + (f": {self.why_not}" if self.why_not else "")


def find_primary(runtime: Runtime) -> str:
    """Return the current primary. Raises `Refused` unless there is exactly one."""
    context = runtime.context
    node = NodeFact(context.inventory.ports.patroni)
    facts = runtime.refresh_facts(dict.fromkeys(_connected_db_hosts(runtime), (node,)))
    try:
        return primary_from_facts(facts, node, context.db_names)
    except NotKnown as reason:
        raise Refused(f"could not find the primary: {reason}", hint="kbpg diagnose") from None


def list_switchover_candidates(runtime: Runtime, leaving: str) -> list[Candidate]:
    """Return the other voters as the primary `leaving` sees them now, best candidate first."""
    node, fact = _node_and_replication_facts(runtime.context)
    replay = _replay_progress_fact(runtime.context)
    queries: dict[str, Sequence[Fact[object]]] = {
        name: (node, fact if name == leaving else replay)
        for name in _connected_db_hosts(runtime)
        if name in (leaving, *runtime.context.topology.promotable)
    }
    routes = {name: (SERVERS,) for name in runtime.context.proxy_names if name in runtime.hosts}
    facts = runtime.refresh_facts(merge_facts(queries, routes))
    return sorted(
        _candidates_from_facts(runtime, facts, leaving),
        key=lambda c: (bool(c.why_not), c.lag if c.lag is not None else 1 << 62),
    )


def _node_and_replication_facts(context: Context) -> tuple[NodeFact, RowsFact]:
    fact = RowsFact(context.superuser_login(), "replicas", _REPLICAS, live=True)
    return NodeFact(context.inventory.ports.patroni), fact


def _replay_progress_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "replay", _REPLAY, live=True)


def _candidates_from_facts(runtime: Runtime, facts: Facts, leaving: str) -> list[Candidate]:
    context = runtime.context
    (node, fact) = _node_and_replication_facts(runtime.context)
    hosts = hosts_by_member(facts, node, context.db_names)
    rows = {hosts.get(str(row[0]), str(row[0])): row for row in facts.get_or_none(fact, leaving) or ()}
    return [
        _evaluate_candidate(context, facts, node, name, rows)
        for name in context.topology.promotable
        if name != leaving
    ]


def _connected_db_hosts(runtime: Runtime) -> list[str]:
    return [name for name in runtime.context.db_names if name in runtime.hosts]


def _evaluate_candidate(
    context: Context, facts: Facts, node: NodeFact, name: str, rows: Mapping[str, Sequence[object]]
) -> Candidate:
    status = facts.get_or_none(node, name)
    answers = status is not None
    if name not in rows:
        return Candidate(name, "", "", None, NOT_STREAMING, passing=answers)
    _, state, sync, lag = rows[name]
    found = Candidate(name, str(state), str(sync), int(str(lag)) if lag is not None else None)
    if status and status.progress.replica_only:
        return replace(found, why_not="it has no vote yet (kbpg apply-all)")
    if (
        lasting := describe_missing_in_haproxy(context, facts, name)
        if answers
        else "its Patroni is not responding"
    ):
        return replace(found, why_not=lasting)
    why_not = _why_not_promotable(context, found) or _why_promotion_would_be_slow(
        facts.get_or_none(_replay_progress_fact(context), name)
    )
    # With a single named standby, the other replicas never become synchronous
    named = synchronous_mode(context.inventory) is True
    return replace(
        found, why_not=why_not, passing=bool(why_not) and not (named and why_not == NOT_SYNCHRONOUS)
    )


def _why_not_promotable(context: Context, found: Candidate) -> str:
    """Return why this replica should not be promoted now, or "".

    Either Patroni would reject it (`Ha.is_failover_possible`, patroni/ha.py), or clients would have to wait: with
    synchronous commit a lagging replica can be promoted, and the primary sends it the rest while shutting down. A
    switchover is postponed while that lag exceeds the limit for read traffic.
    """
    limit = max_lag_on_failover(context.inventory)
    key = "timers.maximum_lag_on_failover"
    if limit is None:
        limit = context.inventory.haproxy.replica_max_lag
        key = "haproxy.replica_max_lag"
    if found.state != "streaming":
        return NOT_STREAMING
    if synchronous_mode(context.inventory) and found.sync not in (*SYNCHRONOUS_STATES, "cascading"):
        return NOT_SYNCHRONOUS
    if found.lag is None:
        return "its replication lag is unknown"
    if found.lag > limit:
        return f"its replication lag of {found.lag} bytes exceeds the limit of {limit} ({key})"
    return ""


def _why_promotion_would_be_slow(rows: Sequence[Sequence[Any]] | None) -> str:
    """Return why the promotion would be slow, or "": a replica first replays all WAL that it has received.

    `rows` is the result of `_REPLAY`, or None if the replica did not respond.
    """
    if not rows:
        return ""
    kind, event, left, done = rows[0]
    if not left:
        return ""
    if kind == "Lock" or event.startswith(("BufferPin", "BufferCleanup", "RecoveryConflict")):
        return "a query on it is blocking WAL replay, for at most max_standby_streaming_delay"
    if left <= NEGLIGIBLE_BACKLOG or done * MAX_PAUSE_SECONDS >= left * REPLAY_SAMPLE_SECONDS:
        return ""
    reason = REPLAY_DELAY_REASONS.get(event, SLOW_REPLAY)
    return f"it still has {left} bytes of WAL to replay: {reason}"


def candidate_timeout(context: Context) -> float:
    """Return how many seconds to wait for a replica that may soon be eligible. Clients are not paused meanwhile.

    A recently demoted primary must start, stream, and become synchronous a few HA cycles later. Under load the lag
    also fluctuates.
    """
    return REJOIN_SECONDS + CYCLES_UNTIL_SYNCHRONOUS * context.inventory.timers.loop_wait


def choose_switchover_candidate(runtime: Runtime, leaving: str, to: str = "") -> Candidate:
    """Return the replica to promote: `to`, or the best one. Waits up to `candidate_timeout` for transient problems.

    Raises `UsageError` if `to` is not a db host or is already the primary, `Refused` with each replica's problem, and
    `HostError` if the connection to `leaving` or `to` is lost while waiting.
    """
    if to and to not in runtime.context.db_names:
        raise UsageError(f"{to} is not a db host", hint=f"db hosts: {', '.join(runtime.context.db_names)}")
    runtime.context.inventory.topology.require_promotable(to)
    if to == leaving:
        raise UsageError(f"{to} is already the primary")
    reported = False
    for _ in runtime.poll(candidate_timeout(runtime.context), each=[leaving, to]):
        found = [each for each in list_switchover_candidates(runtime, leaving) if to in ("", each.name)]
        if found and not found[0].why_not:
            return found[0]
        passing = [each for each in found if each.passing]
        if not passing:
            break
        if not reported:
            runtime.report("waiting for " + "; ".join(each.describe() for each in passing))
            reported = True
    if to:
        raise Refused(f"{to} cannot take over from {leaving}: {found[0].why_not}", hint="kbpg status")
    detail = [each.describe() for each in found]
    raise Refused(f"no replica can take over from {leaving}", detail=detail, hint="kbpg status")


def await_replicas_eligible(runtime: Runtime, leaving: str) -> None:
    """Wait up to `candidate_timeout` until every streaming replica is eligible. Clients are not paused meanwhile.

    A former primary that has just rejoined streams for a few seconds before Patroni makes it synchronous. A
    switchover in that window would cost clients 2 s more: the only standby to confirm commits would be the demoted
    primary, which takes 2 s to come back (`Ha.demote`, patroni/ha.py).

    Raises `HostError` if the connection to `leaving` is lost, so that the switchover is not sent to another node.
    """
    for _ in runtime.poll(candidate_timeout(runtime.context), each=[leaving]):
        if not any(
            each.passing and each.state == "streaming"
            for each in list_switchover_candidates(runtime, leaving)
        ):
            return


def can_leave_choice_to_patroni(runtime: Runtime, leaving: str) -> bool:
    """Return whether, by the last known facts, the choice of candidate can be left to the replicas.

    Every other db host must be eligible, and Patroni must not be paused, because it then requires a named candidate
    (`do_POST_failover`, patroni/api.py).
    """
    node, _ = _node_and_replication_facts(runtime.context)
    status = runtime.facts.get_or_none(node, leaving)
    paused = status is not None and status.paused
    return not paused and all(
        not each.why_not for each in _candidates_from_facts(runtime, runtime.facts, leaving)
    )


# --- Safety checks before data is removed or a node is stopped (pure functions) ---


CLONE_WAL_RESERVE = 256 << 20
"""Bytes kept free for the WAL that is written during a clone."""
CLONE_GROWTH_FACTOR = 1.1
"""The size of a clone relative to the primary's data, which grows while it is copied."""


@dataclass(frozen=True)
class ReplicaState:
    """A recent observation of a replica and of the primary that it would be cloned from.

    Identifiers are PostgreSQL system identifiers, "" if unreadable: `identifier` comes from the replica's data,
    `recorded` from its host's ownership record, and `leader_identifier` from the running primary. `foreign` is why
    the data does not belong to this cluster, or None. `leads` is whether Patroni or PostgreSQL on this host reports
    being the primary. `size`, `leader_size` and `free` are in bytes, and 0 if unreadable. `is_measured` tells that
    from an empty directory on a full disk.
    """

    host: str
    leaders: tuple[str, ...]
    leads: bool = False
    writable: bool = False
    quorum: bool = False
    leader_identifier: str = ""
    identifier: str = ""
    recorded: str = ""
    foreign: str | None = None
    reaches_leader: bool = False
    is_measured: bool = True
    size: int = 0
    leader_size: int = 0
    free: int = 0

    @property
    def single_primary(self) -> str:
        return self.leaders[0] if len(self.leaders) == 1 else ""


def why_not_replace_data(seen: ReplicaState) -> str | None:
    """Return why this replica's data must not be replaced by a clone of the primary, or None."""
    return (
        _check_exactly_one_primary(seen)
        or _check_clone_source(seen)
        or _check_system_identifiers(seen)
        or _check_primary_reachable(seen)
    )


def _check_exactly_one_primary(seen: ReplicaState) -> str | None:
    if not seen.leaders:
        return f"there is no healthy primary, so the data on {seen.host} may be the best remaining copy"
    if len(seen.leaders) > 1:
        return f"{' and '.join(seen.leaders)} both claim to be the primary: resolve the split brain first"
    return None


def _check_clone_source(seen: ReplicaState) -> str | None:
    if seen.host in seen.leaders or seen.leads:
        return f"{seen.host} is the primary, whose data is never replaced"
    if not seen.writable:
        return f"{seen.single_primary} claims to be the primary, but its PostgreSQL does not accept writes"
    if not seen.quorum:
        return f"the primary {seen.single_primary} has no quorum and may be demoted at any time"
    return None


def _check_system_identifiers(seen: ReplicaState) -> str | None:
    if not seen.leader_identifier:
        return f"could not read the system identifier of {seen.single_primary}"
    if not seen.recorded:
        return f"{seen.host} has no record of which cluster its data belongs to"
    primary_identity = f"the primary {seen.single_primary} has {seen.leader_identifier}"
    if seen.recorded != seen.leader_identifier:
        return f"the ownership record on {seen.host} has system identifier {seen.recorded}, but {primary_identity}"
    if seen.identifier and seen.identifier != seen.leader_identifier:
        return f"the data on {seen.host} has system identifier {seen.identifier}, but {primary_identity}"
    return seen.foreign


def _check_primary_reachable(seen: ReplicaState) -> str | None:
    if not seen.reaches_leader:
        return f"{seen.host} cannot connect to PostgreSQL on {seen.single_primary}, so cloning would fail"
    return None


def disk_space_for_clone(leader_size: int) -> int:
    return int(leader_size * CLONE_GROWTH_FACTOR) + CLONE_WAL_RESERVE


def check_disk_space_for_clone(seen: ReplicaState, *, keep: bool) -> str | None:
    """Return why a clone does not fit on the disk, or None. With `keep`, the existing data stays next to it."""
    available = seen.free + (0 if keep else seen.size)
    if available < disk_space_for_clone(seen.leader_size):
        beside = " in addition to the existing data" if keep else ""
        return (
            f"a clone needs {disk_space_for_clone(seen.leader_size) >> 20} MB on {seen.host}{beside}, "
            f"but only {available >> 20} MB are free"
        )
    return None


def why_not_stop_patroni(
    host: str,
    address: str,
    leaders: tuple[str, ...],
    members: Mapping[str, ConsensusMember],
    store: str = "Raft",
) -> str | None:
    """Return why Patroni on `host`, whose member address is `address`, must not be stopped now, or None.

    `members` has the responding members, by host. Neither the primary nor a node that the quorum depends
    on may be stopped: at most one of three nodes is down at a time, or two of five.
    """
    if host in leaders:
        return f"{host} is the primary: switch over first"
    if not leaders:
        return f"there is no primary, and {store} may need every remaining member"
    for name, status in members.items():
        if name in leaders and not status.keeps_quorum_without(address, members.values()):
            return f"{store} would lose its quorum without {host}, according to {name}"
    if not any(name in members for name in leaders):
        return f"{store} on {leaders[0]} is not responding"
    return None


# --- Collecting the facts for the safety checks ---


_RECOVERY_STATE_QUERY = "select pg_is_in_recovery(), (pg_control_system()).system_identifier::text"


@dataclass(frozen=True)
class DirectorySpaceFact(ShellFact[tuple[int, int]]):
    """The size in bytes of the directory `path` (0 if it does not exist), and the free bytes at `mount`."""

    mount: str
    path: str
    live = True

    @property
    def key(self) -> str:
        return f"room:{self.path}"

    @property
    def script(self) -> str:
        """Return the script. It follows a symlink and tolerates files that PostgreSQL removes meanwhile."""
        path, mount = shlex.quote(self.path), shlex.quote(self.mount)
        return (
            f"if [ -d {path} ]; then du -sk {path}/ 2>/dev/null | cut -f1; else echo 0; fi; "
            f"df -Pk {mount} | awk 'END {{ print $4 }}'"
        )

    def parse(self, output: Output) -> tuple[int, int]:
        words = output.stdout.split()
        if len(words) != 2 or not all(word.isdigit() for word in words):
            raise NotKnown(f"could not read the size of {self.path}: {output.stderr.strip()}")
        return int(words[0]) << 10, int(words[1]) << 10


def recovery_state_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "recovery state", _RECOVERY_STATE_QUERY, live=True)


class ReplicaInspector:
    """Collects the facts about one replica in a single pass."""

    def __init__(self, context: Context, host: str) -> None:
        paths = host_paths(context)
        ports = context.inventory.ports
        self._context = context
        self._host = host
        self.node = NodeFact(ports.patroni)
        self.member = member_status_fact(context)
        self._data = DataFact(paths.data_mount)
        self._record = cluster_record_fact(context.inventory)
        self._space = DirectorySpaceFact(paths.data_mount, paths.pgdata)
        self._self = recovery_state_fact(context)

    def read_state(self, runtime: Runtime) -> ReplicaState:
        names = self._context.db_names
        host = self._host
        member_facts = consensus_store(self._context).status_and_disk_facts()
        everywhere: tuple[Fact[object], ...] = (self.node, *member_facts, self._self, self._space)
        queries: dict[str, tuple[Fact[object], ...]] = dict.fromkeys(names, everywhere)
        facts = runtime.refresh_facts({**queries, host: (*everywhere, self._data, self._record)})
        nodes = {name: facts.get_or_none(self.node, name) for name in names}
        leaders = tuple(name for name, node in nodes.items() if node and node.is_primary)
        mine = facts.get_or_none(self._self, host)
        leads = bool(mine and mine[0][0] is False)
        space = facts.get_or_none(self._space, host)
        size, free = space or (0, 0)
        seen = ReplicaState(host, leaders, leads, is_measured=space is not None, size=size, free=free)
        return self._add_data_ownership(facts, self._add_primary_state(runtime, seen))

    def _add_primary_state(self, runtime: Runtime, seen: ReplicaState) -> ReplicaState:
        facts = runtime.facts
        leader = seen.single_primary
        if not leader:
            return seen
        node = facts.get(self.node, leader)
        its, member = facts.get_or_none(self._self, leader), facts.get_or_none(self.member, leader)
        return replace(
            seen,
            # A standby leader that streams stands for the other site's primary
            writable=bool(its and its[0][0] is False) or (node.is_standby_leader and node.receiving),
            quorum=bool(member and member.has_quorum),
            leader_identifier=str(its[0][1]) if its else "",
            reaches_leader=self._can_connect_to_primary(runtime, leader),
            leader_size=(facts.get_or_none(self._space, leader) or (0, 0))[0],
        )

    def _add_data_ownership(self, facts: Facts, seen: ReplicaState) -> ReplicaState:
        """Add which cluster owns the data. Without a readable identifier, only the host's record decides."""
        data, record = facts.get(self._data, self._host), facts.get(self._record, self._host)
        owner = Ownership.from_record(record.text if record else None)
        inventory = self._context.inventory
        foreign = check_data_ownership(data, owner, inventory.cluster.name, inventory.versions.postgresql)
        return replace(
            seen,
            identifier=data.system_identifier,
            recorded=owner.system_identifier,
            foreign=foreign if data.readable else None,
        )

    def member_statuses(self, runtime: Runtime) -> dict[str, ConsensusMember]:
        return dict(consensus_state(runtime.facts, self._context).responding_members)

    def _can_connect_to_primary(self, runtime: Runtime, leader: str) -> bool:
        address = str(self._context.inventory.host(leader).address)
        port = self._context.inventory.ports.postgresql
        return is_listening(runtime.hosts[self._host], address, port, timeout=5.0)
