"""Change the password of a running Raft cluster.

The Raft password is changed one member at a time, in an order in which the old and the new side never both have a
majority. Patroni reads it only at startup, and members with different passwords cannot communicate. With replicas A
and C and primary B:

1. A restarts with the new password. It is alone in Raft and streams from B; B and C are the majority.
2. B restarts with it while clients are paused. Now A and B are the majority, and C is alone and keeps following the
   primary that it last knew. Patroni decides whether A takes over or B reacquires the leader lock.
3. C restarts with it.

No node is promoted without a majority, and the majorities before and after step 2 share B, whose Raft journal
survives the restart. So there are never two primaries, whichever node fails at any point. B must not release the lock
as it stops: C would take it and then lose it along with the majority. Nor may B's Patroni notice that PostgreSQL has
stopped. So a single script on B freezes Patroni, stops PostgreSQL cleanly and restarts the container. The script
continues if kbpg is killed; if it is killed too, the watchdog kills the frozen Patroni. From step 1 to step 3 one
member is missing, so a failed primary is not replaced until it comes back.

If Patroni has a single named synchronous standby (before 4.0), that is C in step 2. It cannot take over, and B takes
a few seconds longer.

If a long transaction prevents step 2, A returns to the old password, so that failover works until the next attempt.

Progress is read from the members themselves, so the same call finishes an interrupted rotation.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from threading import Event
from typing import Protocol

from kbpg.cluster import consensus_members
from kbpg.cluster.client_pause import PauseOptions, pause_clients
from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.pooler_pause import PoolerPause
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.restart import REJOIN_TIMEOUT, await_rewind
from kbpg.cluster.shutdown import PauseDeadline, checkpoint, try_checkpoint
from kbpg.cluster.switchover import (
    await_first_promoted,
    is_standby_leader,
    resume_when_writable,
    wake_patroni_while_paused,
)
from kbpg.common.errors import HostError, LongTransactions, NotConverged, Refused
from kbpg.common.local import detached_script
from kbpg.common.parallel import parallel_map
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.common.wait import Poll
from kbpg.credentials.rotation import RESUME_COMMAND
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import POLL_INTERVAL, Runtime
from kbpg.operations.patroni_pause import FREEZE, find_pause_mismatches
from kbpg.operations.reinit import await_streaming
from kbpg.services.checkpointer import restart_patroni_container
from kbpg.services.consensus import member_addresses
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import (
    SYNCHRONOUS_STATES,
    NodeFact,
    StreamingReplica,
    primary_from_facts,
    streaming_replicas,
)
from kbpg.services.quorum import ConsensusMember
from kbpg.services.raft import RaftPasswordMismatch, fetch_raft_status
from kbpg.steps.resources.container import read_log_tail

# --- Order of the Raft password change ---


@dataclass(frozen=True)
class RaftPasswordState:
    """The status of the members with the `new` and the `old` password, and the errors of the others, by host."""

    new: Mapping[str, ConsensusMember]
    old: Mapping[str, ConsensusMember]
    unresponsive: Mapping[str, str]

    @property
    def member_count(self) -> int:
        return len(self.new) + len(self.old) + len(self.unresponsive)

    @property
    def quorum_size(self) -> int:
        return self.member_count // 2 + 1

    @property
    def has_side_with_majority(self) -> bool:
        """Return whether one side has enough members for a quorum, so that there is or soon will be a primary."""
        return max(len(self.new), len(self.old)) >= self.quorum_size

    def member_status(self, host: str) -> ConsensusMember | None:
        return self.new.get(host) or self.old.get(host)


def read_raft_password_state(runtime: Runtime) -> RaftPasswordState:
    """Query every member with the new password, and then with the old one."""
    context = runtime.context
    port = context.inventory.ports.raft
    own = context.credentials.raft_password
    before = (context.credentials.previous or context.credentials).raft_password
    new = dict[str, ConsensusMember]()
    old = dict[str, ConsensusMember]()
    unresponsive = dict[str, str]()

    def query_with_either_password(name: str) -> None:
        try:
            new[name] = fetch_raft_status(runtime.hosts[name], port, own)
        except RaftPasswordMismatch:
            old[name] = fetch_raft_status(runtime.hosts[name], port, before)

    def query_or_record_error(name: str) -> None:
        if name in context.scope.lost:
            unresponsive[name] = "the host is lost"
            return
        try:
            query_with_either_password(name)
        except (NotKnown, HostError) as silence:
            unresponsive[name] = silence.reason

    names = context.topology.voters
    parallel_map(query_or_record_error, names)
    return RaftPasswordState(
        {name: new[name] for name in names if name in new},
        {name: old[name] for name in names if name in old},
        unresponsive,
    )


def next_host_to_restart(seen: RaftPasswordState, leader: str, addresses: Mapping[str, str]) -> str:
    """Return the next host to restart with the new password. `leader` is the current primary, or "".

    Replicas go first, as long as the old side keeps its majority; then the primary, which moves the majority to the
    new side; then the rest. `addresses` are the Raft addresses, by host. A starting member connects at once to those
    whose address sorts before its own, while the others connect to it up to a second later (`_shouldConnect` and
    connectionRetryTime of pysyncobj; ADR 0022). So the members that the primary will connect to go first.
    """
    if leader in seen.old and len(seen.old) - 1 < seen.quorum_size:
        return leader
    return min((name for name in seen.old if name != leader), key=lambda name: addresses[name])


def why_not_restart_replica(
    seen: RaftPasswordState, host: str, leader: str, addresses: Mapping[str, str]
) -> str | None:
    status = seen.member_status(leader)
    if status is None or not status.has_quorum:
        return f"{leader} has no Raft quorum"
    if not status.keeps_quorum_without(addresses[host]):
        return f"Raft would lose its quorum without {host}, according to {leader}"
    return None


def why_not_restart_primary(seen: RaftPasswordState) -> str | None:
    """Return why the primary cannot move to the new side, or None. It needs a majority there."""
    if len(seen.new) + 1 >= seen.quorum_size:
        return None
    return (
        f"only {len(seen.new)} of {seen.member_count} members have the new password, "
        "too few for a majority with the primary"
    )


def would_lack_synchronous_standby(counted: Sequence[str], host: str, *, any_of: bool) -> bool:
    """Return whether commits would have no synchronous standby once `host` restarts, or already have none.

    `counted` are the synchronous standbys. With `any_of` (quorum commit), any but the last may be restarted. With
    named standbys (Patroni before 4.0), commits wait until Patroni names another.
    """
    return not (set(counted) - {host} if any_of else counted)


# --- Raft password rotation ---


RESPONSE_TIMEOUT = 30.0
"""Seconds for members that may still be starting to respond."""
READY_TIMEOUT = 60.0
"""Seconds to wait, before the next restart, for a primary and for streaming, synchronous replicas."""
PRIMARY_STOP_TIMEOUT = 10
"""Seconds for the primary's PostgreSQL to stop. It is then killed, which loses no commit but needs crash recovery."""

# No grace period: PostgreSQL is down by then, and a frozen Patroni does not handle signals. `restart` is a single
# request that Docker completes even if the caller dies. If the script dies before that, the watchdog kills the frozen
# Patroni (docs/adr/0016-watchdog.md).
_RESTART_PRIMARY_SCRIPT = r"""
trap '' HUP PIPE TERM
exec >/dev/null
docker exec "$1" sh -c "$2" || echo "PostgreSQL did not stop cleanly" >&2
docker restart -t 0 "$1"
"""
_FREEZE_AND_STOP_SCRIPT = f'{FREEZE} && pg_ctl stop -D "$PGDATA" -m fast -s -t {PRIMARY_STOP_TIMEOUT}'


class WritePatroniFiles(Protocol):
    """Writes Patroni's files on a host with the new password, or the `previous` one, without reloading them."""

    def __call__(self, host: str, *, previous: bool = False) -> None: ...


class RaftPasswordPhase(Phase):
    """Each restart begins with the new password already in the host's files."""

    RESTART_REPLICA = Begins("restarting {host} with the new password")
    AWAIT_REPLICA = Begins()
    RESTART_PRIMARY = Begins("restarting the primary {host} with the new password; clients are paused")
    AWAIT_PRIMARY = Begins()


def raft_rotation_blockers(runtime: Runtime) -> list[str]:
    """Return why the rotation cannot start: all members must be connected, and all replicas streaming."""
    seen = consensus_members.read_consensus_and_disks(runtime)
    lines = seen.connectivity_problems
    lines += [f"{name} does not store the log: {why}" for name, why in seen.log_failures.items()]
    if not seen.is_healthy and not lines:
        lines.append(
            f"the {seen.title} members do not match the inventory, or have no quorum (kbpg consensus status)"
        )
    return lines or _describe_non_streaming_replicas(runtime)


def _describe_non_streaming_replicas(runtime: Runtime) -> list[str]:
    try:
        leader, streaming = _read_primary_and_replicas(runtime)
    except NotKnown as reason:
        return [reason.reason]
    return [
        f"{n} is not streaming" for n in runtime.context.topology.voters if n != leader and n not in streaming
    ]


def rotate_raft_password(runtime: Runtime, write: WritePatroniFiles, proxies: Runtime) -> list[str]:
    """Move all members to the new password, and return lines that describe the impact.

    Raises `NotConverged` if the next member cannot be restarted, or `HostError`; resuming continues from there.
    """
    context = runtime.context
    if context.scope.lost.intersection(context.topology.voters):
        lines = _restart_remaining_voters(runtime, write)
    else:
        lines = _restart_voters_in_turn(runtime, write, proxies)
    # A client cannot be asked which password it has
    for name in (each for each in context.topology.replica_only if each in context.scope):
        await_rewind(runtime, name)
        try_checkpoint(runtime, name)
        _restart_with_new_password(runtime, name, write)
        await_streaming(runtime, name, seconds=REJOIN_TIMEOUT)
        lines.append(f"{name} was restarted")
    return lines


def _restart_remaining_voters(runtime: Runtime, write: WritePatroniFiles) -> list[str]:
    """Without a lost member, there may be no order that keeps a majority. Writes stop until the new side has one."""
    _require_unpaused(runtime)
    seen = _await_member_responses(runtime)
    primary = _await_primary(runtime, READY_TIMEOUT) if seen.has_side_with_majority else None
    outdated = [name for name in (*seen.unresponsive, *seen.old) if name in runtime.context.scope]
    for name in sorted(outdated, key=lambda name: name == primary):
        _restart_replica_with_new_password(runtime, seen, name, "", write)
    _await_primary(runtime, REJOIN_TIMEOUT)
    return [f"{name} was restarted" for name in outdated]


def _restart_voters_in_turn(runtime: Runtime, write: WritePatroniFiles, proxies: Runtime) -> list[str]:
    began = time.monotonic()
    lines = list[str]()
    while (seen := _await_member_responses(runtime)).old:
        if not lines:
            runtime.report(
                "automatic failover is unavailable for a minute or two, until every Raft member has the new password"
            )
        _require_unpaused(runtime)
        # Without a majority on either side there is no primary, until the next restart restores one
        leader = _await_primary(runtime, READY_TIMEOUT) if seen.has_side_with_majority else ""
        host = next_host_to_restart(seen, leader, member_addresses(runtime.context))
        if host == leader and is_standby_leader(runtime, leader):
            _restart_standby_leader_with_new_password(runtime, seen, leader, write)
            lines.append(f"{host} was restarted")
        elif host == leader:
            try:
                lines.append(_restart_primary_with_new_password(runtime, seen, leader, write, proxies))
            except LongTransactions as error:
                _return_to_old_password(runtime, seen, write)
                error.detail = (
                    *error.detail,
                    "all members have the old Raft password again, so failover works",
                )
                raise
        else:
            _restart_replica_with_new_password(runtime, seen, host, leader, write)
            lines.append(f"{host} was restarted")
    if seen.unresponsive:
        raise NotConverged(
            f"Raft on {' and '.join(seen.unresponsive)} is not responding",
            detail=list(seen.unresponsive.values()),
            hint="kbpg diagnose",
        )
    _await_condition(
        runtime, "all Raft members to reconnect", REJOIN_TIMEOUT, lambda: not raft_rotation_blockers(runtime)
    )
    if lines:
        lines.append(f"automatic failover was off for {time.monotonic() - began:.0f} s")
    return lines


def _restart_with_new_password(runtime: Runtime, host: str, write: WritePatroniFiles) -> None:
    with draining_replica(runtime, host):
        write(host)
        Progress(runtime.report).begin(RaftPasswordPhase.RESTART_REPLICA, host=host)
        restart_patroni_container(runtime, host)


def _return_to_old_password(runtime: Runtime, seen: RaftPasswordState, write: WritePatroniFiles) -> None:
    """The primary still has the old password and its majority, which could not survive the loss of a member."""
    for host in seen.new:
        _await_safe_to_restart(runtime, seen, host)
        runtime.report(f"restarting {host} with the old password")
        with draining_replica(runtime, host):
            write(host, previous=True)
            restart_patroni_container(runtime, host)
        _await_streaming(runtime, [host], REJOIN_TIMEOUT, host)

    def has_all_members() -> bool:
        members = read_raft_password_state(runtime).old
        return len(members) == seen.member_count and all(each.has_quorum for each in members.values())

    _await_condition(runtime, "all Raft members to reconnect", REJOIN_TIMEOUT, has_all_members)


def _require_unpaused(runtime: Runtime) -> None:
    """Raise `Refused` if Patroni is paused: after a restart it would leave PostgreSQL stopped (patroni/ha.py).

    The pause is cluster-wide, so one node's response is enough; a node that is down may be the next to be repaired.
    Raises `NotConverged` if no node responds.
    """
    names = runtime.context.db_names
    odd, unresponsive = find_pause_mismatches(runtime, paused=False)
    if odd:
        raise Refused(
            "cannot restart nodes while Patroni is paused", hint=f"kbpg resume, then {RESUME_COMMAND}"
        )
    if len(unresponsive) == len(names):
        raise NotConverged(
            "could not determine whether Patroni is paused: no node responded",
            detail=tuple(unresponsive.values()),
            hint="kbpg diagnose",
        )


def _await_member_responses(runtime: Runtime) -> RaftPasswordState:
    """Return the members' state once all of them respond, or at the timeout."""
    for _ in Poll(RESPONSE_TIMEOUT, POLL_INTERVAL):
        seen = read_raft_password_state(runtime)
        if seen.unresponsive.keys() <= runtime.context.scope.lost:
            break
    return seen


def _require_majority(runtime: Runtime, who: str, why_not: Callable[[RaftPasswordState], str | None]) -> None:
    """Check the members just before a restart: they may have connected or failed during the waits that precede it."""
    for _ in Poll(RESPONSE_TIMEOUT, POLL_INTERVAL):
        if not (why := why_not(read_raft_password_state(runtime))):
            return
    raise NotConverged(f"cannot restart {who}: {why}", hint="kbpg consensus status")


def _await_primary(runtime: Runtime, seconds: float, log_of: str = "") -> str:
    return _await_condition(
        runtime, "a primary", seconds, lambda: _read_primary_and_replicas(runtime)[0], log_of
    )


def _await_streaming(runtime: Runtime, hosts: Collection[str], seconds: float, log_of: str = "") -> None:
    def all_stream() -> bool:
        return set(hosts) <= set(_read_primary_and_replicas(runtime)[1])

    _await_condition(runtime, f"{' and '.join(hosts)} to start streaming", seconds, all_stream, log_of)


def _restart_replica_with_new_password(
    runtime: Runtime, seen: RaftPasswordState, host: str, leader: str, write: WritePatroniFiles
) -> None:
    """Restart the Patroni of a replica with the new password, and wait until it streams again."""
    try_checkpoint(runtime, host)
    if leader:
        _await_safe_to_restart(runtime, seen, host)
        if host not in _read_primary_and_replicas(runtime)[1]:
            await_rewind(runtime, host)
        addresses = member_addresses(runtime.context)
        _require_majority(runtime, host, lambda now: why_not_restart_replica(now, host, leader, addresses))
    _restart_with_new_password(runtime, host, write)
    Progress(runtime.report).begin(RaftPasswordPhase.AWAIT_REPLICA)
    _await_condition(
        runtime,
        f"{host} to use the new password",
        READY_TIMEOUT,
        lambda: host in read_raft_password_state(runtime).new,
        host,
    )
    if leader:
        _await_streaming(runtime, [host], REJOIN_TIMEOUT, host)


def _await_safe_to_restart(runtime: Runtime, seen: RaftPasswordState, host: str) -> None:
    """Wait until commits do not depend on `host` alone, and every replica that can stream does.

    A replica on the old side follows the primary that it last knew, which may have been demoted.
    """
    crossed = len(seen.new) >= seen.quorum_size
    needed = set(seen.new if crossed else runtime.context.topology.voters) - {host}

    def is_safe_to_restart() -> bool:
        leader, streaming = _read_primary_and_replicas(runtime)
        if needed - {leader, *streaming}:
            return False
        kinds = {
            name: each.sync_state for name, each in streaming.items() if each.sync_state in SYNCHRONOUS_STATES
        }
        off = runtime.context.inventory.cluster.synchronous == "off" or is_standby_leader(runtime, leader)
        return off or not would_lack_synchronous_standby([*kinds], host, any_of="quorum" in kinds.values())

    _await_condition(
        runtime,
        f"the replicas other than {host} to stream and confirm commits",
        READY_TIMEOUT,
        is_safe_to_restart,
    )


def _restart_standby_leader_with_new_password(
    runtime: Runtime, seen: RaftPasswordState, leader: str, write: WritePatroniFiles
) -> None:
    """No client is paused: they write to the other site."""
    _await_streaming(runtime, seen.new, READY_TIMEOUT)
    _require_majority(runtime, f"the standby leader {leader}", why_not_restart_primary)
    write(leader)
    Progress(runtime.report).begin(RaftPasswordPhase.RESTART_REPLICA, host=leader)
    _restart_without_releasing_lock(runtime, leader)
    _await_primary(runtime, REJOIN_TIMEOUT, leader)


def _restart_without_releasing_lock(runtime: Runtime, leader: str) -> None:
    script = detached_script(_RESTART_PRIMARY_SCRIPT, "kbpg-raft", PATRONI, _FREEZE_AND_STOP_SCRIPT)
    runtime.hosts[leader].run(script, timeout=PRIMARY_STOP_TIMEOUT + 60.0)


def _restart_primary_with_new_password(
    runtime: Runtime,
    seen: RaftPasswordState,
    leader: str,
    write: WritePatroniFiles,
    proxies: Runtime,
) -> str:
    """Move the primary, and with it the majority, to the new side while clients are paused. Return a summary."""
    _await_streaming(runtime, seen.new, READY_TIMEOUT)
    shutdown_seconds = min(checkpoint(runtime, leader), PRIMARY_STOP_TIMEOUT)
    _require_majority(runtime, f"the primary {leader}", why_not_restart_primary)
    progress = Progress(runtime.report)
    doing = "Raft password rotation"
    with pause_clients(proxies, leader, doing, PauseOptions(), stays=True, replicas=seen.new) as clients:
        write(leader)
        progress.begin(RaftPasswordPhase.RESTART_PRIMARY, host=leader)
        with PauseDeadline(proxies, leader, clients, shutdown_seconds) as deadline:
            _restart_without_releasing_lock(runtime, leader)
        progress.begin(RaftPasswordPhase.AWAIT_PRIMARY)
        promoted, text = _await_primary_and_resume_clients(
            proxies, clients, [leader, *seen.new], deadline.ends
        )
    for name, problem in clients.problems.items():
        runtime.report(f"{name}: {problem}")
    if not promoted:
        _await_primary(runtime, REJOIN_TIMEOUT, leader)
    return text


def _await_primary_and_resume_clients(
    runtime: Runtime, clients: PoolerPause, names: list[str], ends: float
) -> tuple[str, str]:
    """Wait for one of `names` to become the primary and resume clients. Return it, or "", and a summary."""
    wake_patroni_while_paused(runtime, names, clients, ends)
    promoted = await_first_promoted(runtime, names, lambda: ends, Event()) or ""
    late = resume_when_writable(runtime, promoted, clients, ends, {}) if promoted else clients.each
    seconds = time.monotonic() - clients.since
    clients.resume_clients()
    if late:
        return promoted, f"could not write to a primary through {' and '.join(late)} within {seconds:.1f} s"
    return promoted, f"{promoted} is the primary; clients waited {seconds:.1f} s"


def _read_primary_and_replicas(runtime: Runtime) -> tuple[str, dict[str, StreamingReplica]]:
    """Return the primary and its streaming replicas. Raises `NotKnown`."""
    node = NodeFact(runtime.context.inventory.ports.patroni)
    facts = runtime.refresh_facts(dict.fromkeys(runtime.context.db_names, (node,)))
    leader = primary_from_facts(facts, node, runtime.context.db_names)
    return leader, streaming_replicas(facts, node, leader, runtime.context.db_names)


def _await_condition[T](
    runtime: Runtime, what: str, seconds: float, check: Callable[[], T], host: str = ""
) -> T:
    """Return the first true result of `check`. On timeout, raises `NotConverged` with `what` and the log of `host`.

    The rotation needs every member, so a lost connection to any of them raises `HostError`.
    """
    attempts = poll_while_advancing(runtime, runtime.context.topology.voters, seconds)
    if found := attempts.until(check, NotKnown, HostError):
        return found
    detail = read_log_tail(runtime, PATRONI, host) if host else ()
    raise NotConverged(
        f"timed out after {seconds:g} s waiting for {what}", detail=detail, hint="kbpg diagnose"
    )
