"""Who may take over from a leader, and why not: what its replicas look like, and what Patroni would say."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from kbpg.cluster.pooler_pause import LONGEST
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown, ShellFact
from kbpg.engine.model import Site
from kbpg.errors import Refused, UsageError
from kbpg.hosts.host import Output
from kbpg.services.data_directory import DataFact, Ownership, judge, record_path
from kbpg.services.files import FileFact
from kbpg.services.haproxy import STATES, server_states
from kbpg.services.layout import layout
from kbpg.services.patroni import NodeFact, failover_lag, hosts_by_member, leader_of, synchronous_mode
from kbpg.services.raft import RaftStatus, holds_without, member_fact
from kbpg.services.sql_facts import RowsFact

# --- How fast a clone is ---


CLONE_RATE = 10 << 20
"""Bytes a second that a clone makes at least; what is slower goes on, but is not waited for."""


# --- Which nodes HAProxy has: clients would not find a leader whose address it has not got yet ---
# Step 03 comes after step 02, so while hosts are added, or move to another address, there are nodes that stream and
# could lead, and that no proxy leads to.


@dataclass(frozen=True)
class ServersFact(ShellFact[frozenset[str]]):
    """The addresses that the running HAProxy may send writes to (management.txt, "show servers state")."""

    key = "haproxy:servers"

    @property
    def script(self) -> str:
        """Return the fragment."""
        return STATES

    def parse(self, output: Output) -> frozenset[str]:
        """Read the answer."""
        return frozenset(server_states(output, "srv_addr"))


SERVERS = ServersFact()


def why_unknown(context: Context, facts: Facts, host: str) -> str:
    """Return which proxies that tell do not have the address of `host`, or ""."""
    address = str(context.inventory.host(host).address)
    blind = [
        name
        for name in context.proxy_names
        if (servers := facts.known(SERVERS, name)) and address not in servers
    ]
    return f"HAProxy on {' and '.join(blind)} does not have its address yet (kbpg step 03)" if blind else ""


# --- The replicas as their leader sees them, and which of them may take over ---


START = 4.0
"""Seconds for a former leader to stream again; measured: 2 to 3."""
ROUNDS = 3
"""Rounds of Patroni in which it counts a replica that streams as synchronous; measured: 1 to 2."""

SMALL = 1 << 20
"""Bytes that are replayed in no time."""
LOOK = 0.2
"""Seconds for which a replica's replay is watched, where more than that is left."""

_REPLICAS = (
    "select application_name, state, sync_state,"
    " pg_wal_lsn_diff(pg_current_wal_lsn(), greatest(write_lsn, replay_lsn))::bigint"
    " from pg_stat_replication"
)
"""How far a replica lags, as Patroni counts it: it takes the larger of what was received and what was replayed
(`_MemberStatus.from_api_response`, patroni/ha.py; `get_postgresql_status`, patroni/api.py)."""
_REPLAY = f"""
select own.kind, own.event, own.left_over, pg_wal_lsn_diff(pg_last_wal_replay_lsn(), own.replayed)::bigint
  from (select coalesce(wait_event_type, '') kind, coalesce(wait_event, '') event, pg_last_wal_replay_lsn() replayed,
               pg_wal_lsn_diff(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())::bigint left_over
          from pg_stat_activity where backend_type = 'startup' offset 0) own,
       lateral (select pg_sleep(case when own.left_over > {SMALL} then {LOOK} else 0 end) offset 0) watched
"""  # noqa: S608 (numbers of this module)
"""What the startup process of a replica waits for, how many bytes it has yet to replay, and how many it did in `LOOK`
seconds."""
HELD_BACK = {
    "RecoveryPause": "its replay is paused",
    "RecoveryApplyDelay": "recovery_min_apply_delay holds its replay back",
}
"""What a startup process waits for that was told to (PostgreSQL's documentation, "Wait Events")."""
SYNCHRONOUS = ("sync", "quorum")
"""What PostgreSQL calls a replica that commits may wait for."""
NOT_STREAMING = "it does not stream from the leader"
NOT_SYNCHRONOUS = "it is not synchronous, so it may lack commits that were acknowledged"


@dataclass(frozen=True)
class Candidate:
    """A replica as its leader sees it; `lag` is what it has not received, in bytes, None where unknown.

    `why_not` is why it cannot take over, "" where it can; `passing`: whether that may pass by itself in a moment.
    """

    name: str
    state: str
    sync: str
    lag: int | None
    why_not: str = ""
    passing: bool = False

    def text(self) -> str:
        """Return it in a line."""
        lag = "lag unknown" if self.lag is None else f"lag {self.lag} bytes"
        shown = f"{self.state}, {self.sync or 'not synchronous'}, {lag}" if self.state else "no connection"
        return f"{self.name}: {shown}" + (f": {self.why_not}" if self.why_not else "")


def leader(site: Site) -> str:
    """Return who leads now. Raises `Refused` without one, or with more."""
    context = site.context
    node = NodeFact(context.inventory.ports.patroni)
    facts = site.look(dict.fromkeys(_connected(site), (node,)))
    try:
        return leader_of(facts, node, context.db_names)
    except NotKnown as reason:
        raise Refused(f"no leader: {reason}", hint="kbpg diagnose") from None


def candidates(site: Site, leaving: str) -> list[Candidate]:
    """Return the other db hosts as `leaving`, the leader, sees them now, the best first."""
    node, fact = _facts(site.context)
    replay = _replay(site.context)
    wanted: dict[str, Sequence[Fact[object]]] = {
        name: (node, fact if name == leaving else replay) for name in _connected(site)
    }
    wanted |= {name: (SERVERS,) for name in site.context.proxy_names if name in site.hosts}
    facts = site.look(wanted)
    return sorted(
        _seen(site, facts, leaving), key=lambda c: (bool(c.why_not), c.lag if c.lag is not None else 1 << 62)
    )


def _facts(context: Context) -> tuple[NodeFact, RowsFact]:
    fact = RowsFact(context.superuser(), "replicas", _REPLICAS, live=True)
    return NodeFact(context.inventory.ports.patroni), fact


def _replay(context: Context) -> RowsFact:
    return RowsFact(context.superuser(), "replay", _REPLAY, live=True)


def _seen(site: Site, facts: Facts, leaving: str) -> list[Candidate]:
    context, (node, fact) = site.context, _facts(site.context)
    hosts = hosts_by_member(facts, node, context.db_names)
    rows = {hosts.get(str(row[0]), str(row[0])): row for row in facts.known(fact, leaving) or ()}
    return [_candidate(context, facts, node, name, rows) for name in context.db_names if name != leaving]


def _connected(site: Site) -> list[str]:
    return [name for name in site.context.db_names if name in site.hosts]


def _candidate(
    context: Context, facts: Facts, node: NodeFact, name: str, rows: Mapping[str, Sequence[object]]
) -> Candidate:
    answers = facts.known(node, name) is not None
    if name not in rows:
        return Candidate(name, "", "", None, NOT_STREAMING, passing=answers)
    _, state, sync, lag = rows[name]
    found = Candidate(name, str(state), str(sync), int(str(lag)) if lag is not None else None)
    if lasting := why_unknown(context, facts, name) if answers else "its Patroni does not answer":
        return replace(found, why_not=lasting)
    why_not = _why_not(context, found) or _why_late(facts.known(_replay(context), name))
    named = (
        synchronous_mode(context.inventory) is True
    )  # then a replica that is not named never is synchronous
    return replace(
        found, why_not=why_not, passing=bool(why_not) and not (named and why_not == NOT_SYNCHRONOUS)
    )


def _why_not(context: Context, found: Candidate) -> str:
    """Return why it should not lead now, or "".

    Either Patroni would refuse it (`Ha.is_failover_possible`, patroni/ha.py), or clients would wait: with synchronous
    commit one that lags may take over, and the leader sends it the rest while it stops. A planned handover is put off
    while that is more than readers accept.
    """
    limit, key = failover_lag(context.inventory), "timers.maximum_lag_on_failover"
    if limit is None:
        limit, key = context.inventory.haproxy.replica_max_lag, "haproxy.replica_max_lag"
    if found.state != "streaming":
        return NOT_STREAMING
    if synchronous_mode(context.inventory) and found.sync not in SYNCHRONOUS:
        return NOT_SYNCHRONOUS
    if found.lag is None:
        return "how far it lags is not known"
    if found.lag > limit:
        return f"it lags by {found.lag} bytes, and {limit} are allowed ({key})"
    return ""


def _why_late(rows: Sequence[Sequence[Any]] | None) -> str:
    """Return why a replica would lead much later than Patroni lets it, or "": it replays first what it has received.

    `rows` are the answer to `_REPLAY`, None where the replica does not tell.
    """
    if not rows:
        return ""
    kind, event, left, done = rows[0]
    if not left:
        return ""
    if kind in ("Lock", "BufferPin") or event.startswith("RecoveryConflict"):
        return "a query on it holds its replay back, for max_standby_streaming_delay at most"
    if left <= SMALL or done * LONGEST >= left * LOOK:
        return ""
    return f"it has yet to replay {left} bytes: {HELD_BACK.get(event, 'clients would wait too long')}"


def patience(context: Context) -> float:
    """Return for how many seconds a replica is waited for that may take over in a moment. Clients go on meanwhile.

    A leader that gave way a moment ago starts, streams, and is synchronous some of Patroni's rounds later; under load
    lag goes up and down.
    """
    return START + ROUNDS * context.inventory.timers.loop_wait


def choose(site: Site, leaving: str, to: str = "") -> Candidate:
    """Return who takes over: `to`, or the best. Waits, for `patience`, where what is in the way may pass by itself.

    Raises `UsageError` where `to` is no db host or leads already, `Refused` with what every replica lacks, and while
    it waits the `HostError` of `leaving`, or `to`, where its connection has ended.
    """
    if to and to not in site.context.db_names:
        raise UsageError(f"{to} is no db host", hint=f"db hosts: {', '.join(site.context.db_names)}")
    if to == leaving:
        raise UsageError(f"{to} leads already")
    found, told = list[Candidate](), False
    for _ in site.poll(patience(site.context), each=[leaving, to]):
        found = [each for each in candidates(site, leaving) if to in ("", each.name)]
        if found and not found[0].why_not:
            return found[0]
        passing = [each for each in found if each.passing]
        if not passing:
            break
        if not told:
            site.say("waiting for " + "; ".join(each.text() for each in passing))
            told = True
    if to:
        raise Refused(f"{to} cannot take over from {leaving}: {found[0].why_not}", hint="kbpg status")
    detail = [each.text() for each in found]
    raise Refused(f"nobody can take over from {leaving}", detail=detail, hint="kbpg status")


def await_fitness(site: Site, leaving: str) -> None:
    """Wait until every replica that streams is fit, or `patience` is over; nobody waits for it.

    Raises the `HostError` of `leaving` where its connection has ended meanwhile: nobody else is asked to hand over.

    A former leader that has just come back streams some seconds before Patroni counts it. A switchover then would
    cost clients 2 s more: commits could wait for nobody but the leader that leaves, which is back 2 s after it left
    (`Ha.demote`, patroni/ha.py).
    """
    for _ in site.poll(patience(site.context), each=[leaving]):
        if not any(each.passing and each.state == "streaming" for each in candidates(site, leaving)):
            return


def any_will_do(site: Site, leaving: str) -> bool:
    """Return whether the replicas may settle who takes over, as it was seen last.

    Every other db host has to be fit, and Patroni not paused: then it wants a name (`do_POST_failover`,
    patroni/api.py).
    """
    node, _ = _facts(site.context)
    status = site.facts.known(node, leaving)
    paused = status is not None and status.paused
    return not paused and all(not each.why_not for each in _seen(site, site.facts, leaving))


# --- What must hold before data, or a node, is taken away: facts in, a reason to refuse out. Nothing is done here ---


RESERVE = 256 << 20
"""Bytes that stay free beside a clone: WAL that is written while it is made."""
MARGIN = 1.1
"""A clone takes so much of the leader's size: it grows while it is copied."""


@dataclass(frozen=True)
class ReplicaState:
    """What was seen a moment ago of a replica and of the leader it would be cloned from.

    Identifiers are PostgreSQL's system identifiers, "" where they cannot be read: `identifier` is that of the data
    here, `recorded` the one in this host's record, `leader_identifier` the leader's own, from its PostgreSQL.
    `foreign` is why the data here is not this cluster's, or None. `leads` is whether Patroni or PostgreSQL here says
    that it leads. `size`, `leader_size` and `free` are bytes.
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
    size: int = 0
    leader_size: int = 0
    free: int = 0

    @property
    def leader(self) -> str:
        """Return the one leader; "" without one, or with more."""
        return self.leaders[0] if len(self.leaders) == 1 else ""


def why_not_replace(seen: ReplicaState) -> str | None:
    """Return why the data of this replica must not be replaced by a clone of the leader's, or None."""
    return _leaderless(seen) or _is_leader(seen) or _strangers(seen) or _no_way(seen)


def _leaderless(seen: ReplicaState) -> str | None:
    if not seen.leaders:
        return f"no healthy leader exists, so the data on {seen.host} may be the best copy there is"
    if len(seen.leaders) > 1:
        return f"{' and '.join(seen.leaders)} both lead: which of them is right must be settled first"
    return None


def _is_leader(seen: ReplicaState) -> str | None:
    if seen.host in seen.leaders or seen.leads:
        return f"{seen.host} leads, and the leader's data is never touched"
    if not seen.writable:
        return f"{seen.leader} says that it leads, but its PostgreSQL does not take writes"
    if not seen.quorum:
        return f"{seen.leader} leads without a quorum of Raft, and may lose the leadership at any moment"
    return None


def _strangers(seen: ReplicaState) -> str | None:
    if not seen.leader_identifier:
        return f"the system identifier of {seen.leader} cannot be read"
    if not seen.recorded:
        return f"{seen.host} has no record of which cluster its data belongs to"
    leads = f"{seen.leader} leads {seen.leader_identifier}"
    if seen.recorded != seen.leader_identifier:
        return f"the record on {seen.host} names the system {seen.recorded}, but {leads}"
    if seen.identifier and seen.identifier != seen.leader_identifier:
        return f"the data on {seen.host} is of the system {seen.identifier}, but {leads}"
    return seen.foreign


def _no_way(seen: ReplicaState) -> str | None:
    if not seen.reaches_leader:
        return f"{seen.host} does not reach PostgreSQL on {seen.leader}, so it could not be cloned from there"
    return None


def needed(leader_size: int) -> int:
    """Return the bytes that a clone of `leader_size` bytes takes."""
    return int(leader_size * MARGIN) + RESERVE


def why_no_room(seen: ReplicaState, *, keep: bool) -> str | None:
    """Return why there is no room for a clone, or None; with `keep` the data that is there now stays beside it."""
    room = seen.free + (0 if keep else seen.size)
    if not seen.leader_size:
        return f"the size of the data on {seen.leader} cannot be read"
    if room < needed(seen.leader_size):
        beside = " beside the data that is there" if keep else ""
        return (
            f"a clone needs {needed(seen.leader_size) >> 20} MB on {seen.host}{beside}, "
            f"and {room >> 20} MB are free"
        )
    return None


def why_not_away(
    host: str, address: str, leaders: tuple[str, ...], raft: Mapping[str, RaftStatus]
) -> str | None:
    """Return why Patroni on `host` (its Raft member: `address`) must not be stopped now, or None.

    `raft` is what the members that answer say, by host. The leader is left alone, and so is a node without which
    the others would have no quorum: of three Patronis two are never away at once, of five two may be.
    """
    if host in leaders:
        return f"{host} leads: hand over first"
    if not leaders:
        return "no node leads: the consensus may need every member that there is"
    for name, status in raft.items():
        if name in leaders and not holds_without(status, address):
            return f"without {host} Raft would lose its quorum, as {name} sees it"
    if not any(name in raft for name in leaders):
        return f"Raft on {leaders[0]} does not answer"
    return None


# --- Reading what the guards judge, from the hosts, at the moment it is asked for ---


_SELF = "select pg_is_in_recovery(), (pg_control_system()).system_identifier::text"


@dataclass(frozen=True)
class RoomFact(ShellFact[tuple[int, int]]):
    """Bytes that the directory `path` takes (0 where there is none), and bytes free at `mount`."""

    mount: str
    path: str
    live = True

    @property
    def key(self) -> str:
        """Return the name of the question."""
        return f"room:{self.path}"

    @property
    def script(self) -> str:
        """Return the fragment; files that PostgreSQL removes meanwhile are no error. A link is followed."""
        path, mount = shlex.quote(self.path), shlex.quote(self.mount)
        return (
            f"if [ -d {path} ]; then du -sk {path}/ 2>/dev/null | cut -f1; else echo 0; fi; "
            f"df -Pk {mount} | awk 'END {{ print $4 }}'"
        )

    def parse(self, output: Output) -> tuple[int, int]:
        """Read the answer."""
        words = output.stdout.split()
        if len(words) != 2 or not all(word.isdigit() for word in words):
            raise NotKnown(f"the size of {self.path} cannot be read: {output.stderr.strip()}")
        return int(words[0]) << 10, int(words[1]) << 10


def in_recovery(context: Context) -> RowsFact:
    """Return the question to a node's own PostgreSQL: whether it is a replica, and its system identifier."""
    return RowsFact(context.superuser(), "who leads", _SELF, live=True)


class ReplicaQuestions:
    """The questions about one replica, asked together."""

    def __init__(self, context: Context, host: str) -> None:
        paths, ports = layout(context), context.inventory.ports
        self._context, self._host = context, host
        self.node = NodeFact(ports.patroni)
        self.raft = member_fact(context)
        self._data = DataFact(paths.data)
        self._record = FileFact(record_path(context.inventory.cluster.base_dir))
        self._room = RoomFact(paths.data, paths.pgdata)
        self._self = in_recovery(context)

    def look(self, site: Site) -> ReplicaState:
        """Return what is so now."""
        names, host = self._context.db_names, self._host
        everywhere: tuple[Fact[object], ...] = (self.node, self.raft, self._self, self._room)
        wanted: dict[str, tuple[Fact[object], ...]] = dict.fromkeys(names, everywhere)
        facts = site.look({**wanted, host: (*everywhere, self._data, self._record)})
        nodes = {name: facts.known(self.node, name) for name in names}
        leaders = tuple(name for name, node in nodes.items() if node and node.leads)
        mine, room = facts.known(self._self, host), facts.known(self._room, host) or (0, 0)
        seen = ReplicaState(
            host, leaders, leads=bool(mine and mine[0][0] is False), size=room[0], free=room[1]
        )
        return self._judged(facts, self._of_leader(site, seen))

    def _of_leader(self, site: Site, seen: ReplicaState) -> ReplicaState:
        """Add what is known of the leader, where there is exactly one."""
        facts, leader = site.facts, seen.leader
        if not leader:
            return seen
        its, raft = facts.known(self._self, leader), facts.known(self.raft, leader)
        return replace(
            seen,
            writable=bool(its and its[0][0] is False),
            quorum=bool(raft and raft.has_quorum),
            leader_identifier=str(its[0][1]) if its else "",
            reaches_leader=self._reaches(site, leader),
            leader_size=(facts.known(self._room, leader) or (0, 0))[0],
        )

    def _judged(self, facts: Facts, seen: ReplicaState) -> ReplicaState:
        """Add whose data lies here; data without a readable identifier is judged by the host's record alone."""
        data, record = facts.get(self._data, self._host), facts.get(self._record, self._host)
        owner, inventory = Ownership.of(record.text if record else None), self._context.inventory
        foreign = judge(data, owner, inventory.cluster.name, inventory.versions.postgresql)
        return replace(
            seen,
            identifier=data.system_identifier,
            recorded=owner.system_identifier,
            foreign=foreign if data.readable else None,
        )

    def statuses(self, site: Site) -> dict[str, RaftStatus]:
        """Return what the members of Raft that answer said at the last look."""
        found = {name: site.facts.known(self.raft, name) for name in self._context.db_names}
        return {name: status for name, status in found.items() if status}

    def _reaches(self, site: Site, leader: str) -> bool:
        address = str(self._context.inventory.host(leader).address)
        try:
            site.hosts[self._host].dial(self._context.inventory.ports.postgresql, address=address).close()
        except (ConnectionError, TimeoutError):
            return False
        return True
