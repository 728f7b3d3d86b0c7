"""Rebuild a Raft cluster that permanently lost its quorum, from the most advanced node. Data is never modified.

All nodes stop, and the Raft directories are moved aside. The most advanced node starts without partners and becomes
the primary, and the others join one by one. A state file on every host marks the rebuild as in progress, so that the
next run can finish an interrupted one, based on the observed state and not on a record of completed steps.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import yaml

from kbpg.cluster.consensus_members import read_consensus
from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.outage import refusals
from kbpg.cluster.outage.permit import ChooseFirstPrimary
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.state import Data, Outage
from kbpg.cluster.patroni_change import ELECTION_TIMEOUT, await_stored_configuration, request_patroni_change
from kbpg.cluster.replicas import ReplicaInspector, why_not_stop_patroni
from kbpg.cluster.workflow import OpeningSession, UnfinishedWork
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.parallel import parallel_map
from kbpg.common.phases import Begins, Phase, RecordedProgress
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import ABSENT, POLL_INTERVAL, Change, Runtime
from kbpg.engine.options import Options
from kbpg.operations.reinit import CLONE_STALL_TIMEOUT, patroni_stopped
from kbpg.services.checkpointer import restart_patroni_container, stop_patroni_container
from kbpg.services.consensus import Raft, member_addresses
from kbpg.services.data_directory import Ownership, cluster_record_fact
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import OWNER, PATRONI, host_paths
from kbpg.services.membership import find_unlisted_hosts, membership_facts
from kbpg.services.node_package import REPLICA_GUARD, guard_of
from kbpg.services.patroni import NodeFact, read_nodes, streaming_replicas
from kbpg.services.quorum import Consensus
from kbpg.services.raft import move_raft_directory_aside, rebuild_start_time
from kbpg.services.state_file import RAFT_REBUILD_STATE
from kbpg.steps.node import (
    SECRETS_FILE,
    patroni_container_resources,
    render_patroni_config,
    render_patroni_secrets,
)
from kbpg.steps.resources.container import read_log_tail
from kbpg.steps.resources.first_primary import allow_first_primary
from kbpg.steps.resources.wal_position import (
    NodePosition,
    read_hosts_without_data,
    read_wal_position,
)

# --- Resetting an unreadable Raft log ---


MEMBER_REJOIN_TIMEOUT = 60.0
"""Seconds for a member to rejoin after its start: Patroni starts in a few seconds, and members try to connect to each
other every second (ADR 0022)."""


def reset_raft_log(runtime: Runtime, host: str) -> str:
    """Replace the unreadable Raft log on `host` with an empty one, and return a summary.

    The old directory is kept, and the data directory is not touched. Raises `Refused` if the member responds, the
    host is the primary, there is no primary, or the others have no quorum (`why_not_stop_patroni`); this is checked
    before and after stopping Patroni. Also raises `HostError`, and `NotConverged` if it does not rejoin in time.
    """
    watch = ReplicaInspector(runtime.context, host)
    _require_log_resettable(runtime, watch, host)
    with patroni_stopped(runtime, host):
        _require_log_resettable(runtime, watch, host)
        aside = move_raft_directory_aside(
            runtime.hosts[host], host_paths(runtime.context).raft_dir, directory_timestamp()
        )
    runtime.report(f"{host}: the damaged Raft log is kept in {aside}")
    rejoin = runtime.poll(MEMBER_REJOIN_TIMEOUT, each=(host,))
    if not rejoin.until(lambda: _is_connected_member(read_consensus(runtime), host)):
        raise NotConverged(
            f"timed out after {MEMBER_REJOIN_TIMEOUT:g} s waiting for {host} to rejoin Raft",
            detail=read_log_tail(runtime, PATRONI, host),
            hint="kbpg consensus status",
        )
    gone = runtime.context.ssh_command(host, f"rm -rf {aside}")
    return f"{host} has rejoined Raft with a log from the other members; to remove the old log later: {gone}"


def _require_log_resettable(runtime: Runtime, watch: ReplicaInspector, host: str) -> None:
    seen = watch.read_state(runtime)
    statuses = watch.member_statuses(runtime)
    if host in statuses:
        raise Refused(
            f"refusing to reset the Raft log on {host}: the member is responding",
            hint="kbpg consensus status",
        )
    if why := why_not_stop_patroni(host, member_addresses(runtime.context)[host], seen.leaders, statuses):
        raise Refused(f"refusing to reset the Raft log on {host}: {why}", hint="kbpg consensus status")


def _is_connected_member(seen: Consensus, host: str) -> bool:
    """Return whether the member has a quorum, and all other responding members are connected to it."""
    others = [status for name, status in seen.responding_members.items() if name != host]
    return host in seen.hosts_with_quorum_and_leader and all(
        status.partners.get(seen.members[host]) for status in others
    )


# --- Safety checks before a rebuild (pure functions) ---


UNKNOWN = "unknown"
"""The state of a container when Docker does not respond."""


@dataclass(frozen=True)
class BeforeRebuild:
    """The state of the cluster before a rebuild.

    `started` is the id of an interrupted rebuild, or "". `states` has Patroni's container state by host: "missing"
    if there is none, or `UNKNOWN`. `recorded` has the system identifiers from the ownership records. `without` are
    the hosts that the user excluded. `failsafe`: the primary runs in failsafe mode, so it does not show that there is
    a quorum.
    """

    outage: Outage
    consensus: Consensus
    states: Mapping[str, str]
    recorded: Mapping[str, str]
    started: str = ""
    without: tuple[str, ...] = ()
    failsafe: bool = False
    leaders: tuple[str, ...] = ()
    """Those whose Patroni reports them as the primary. Any other primary is stopped like a replica."""

    @property
    def seed_host(self) -> str | None:
        """Return the node to start from."""
        node = self.outage.most_advanced_voter
        return node.name if node else None

    @property
    def only_joins_remain(self) -> bool:
        """Return whether an earlier run already produced a primary, so that only the other nodes have to join."""
        return bool(self.started and len(self.leaders) == 1 and self.consensus.hosts_with_quorum_and_leader)

    @property
    def excluded_without_container(self) -> tuple[str, ...]:
        """Return the connected, excluded hosts whose container is missing or cannot be stopped."""
        return tuple(
            n for n, state in self.states.items() if state in ("missing", UNKNOWN) and n in self.without
        )

    @property
    def hosts_with_unresponsive_docker(self) -> tuple[str, ...]:
        return tuple(n for n, state in self.states.items() if state == UNKNOWN)

    @property
    def excluded_and_unstoppable(self) -> tuple[str, ...]:
        """Return the excluded hosts on which kbpg cannot stop anything."""
        return tuple(n for n in self.without if self.states.get(n, UNKNOWN) == UNKNOWN)

    @property
    def excluded_with_unknown_position(self) -> tuple[str, ...]:
        """They stay stopped."""
        return tuple(
            node.name for node in self.outage.nodes if node.name in self.without and not node.position
        )

    @property
    def excluded_without_files(self) -> tuple[str, ...]:
        """Return the excluded hosts that lack kbpg's own files too. Nothing is written there."""
        empty = [node.name for node in self.outage.nodes if node.data in (Data.EMPTY, Data.UNMOUNTED)]
        return tuple(name for name in empty if name in self.without and not self.recorded.get(name))


def require_may_rebuild(seen: BeforeRebuild) -> None:
    """Raises `Refused`."""
    outage = seen.outage
    if not seen.started and (refused := refusals.why_store_needs_no_rebuild(outage)):
        raise refused
    if why := _check_primaries(seen) or _check_nodes_can_be_stopped(seen) or _check_system_identifiers(seen):
        raise Refused(f"cannot rebuild Raft: {why}")
    if seen.only_joins_remain:
        _require_missing_members_excluded(seen)
        return
    stopped = [node.name for node in outage.nodes if node.can_be_started and node.name not in seen.without]
    if stopped and outage.needs_start_for_quorum and not seen.started:
        message = f"cannot rebuild Raft: the {PATRONI} container is not running on {', '.join(stopped)}"
        raise refusals.refusal(outage, message)
    if seen.seed_host is None:
        raise refusals.refusal(outage, "cannot rebuild Raft: no node has readable data")
    refusals.require_permit(outage, ChooseFirstPrimary(stops_nodes=True), seen.without)


def _require_missing_members_excluded(seen: BeforeRebuild) -> None:
    """The primary has been chosen, but they would keep their old Raft state."""
    unreachable = [node.name for node in seen.outage.voters if node.data is Data.UNREACHABLE]
    missing = [name for name in (*unreachable, *seen.outage.lost_members) if name not in seen.without]
    if missing:
        options = " ".join(f"--without {name}" for name in (*seen.without, *missing))
        raise Refused(
            f"cannot finish the rebuild: {', '.join(missing)} is unreachable",
            hint=f"bring it back, or power it off for good and run kbpg consensus rebuild {options}",
        )


def _check_primaries(seen: BeforeRebuild) -> str | None:
    if seen.leaders and not (seen.started or seen.failsafe):
        return f"{', '.join(seen.leaders)} is running as the primary"
    if len(seen.leaders) > 1:
        return (
            f"{' and '.join(seen.leaders)} are both primaries; stop the {PATRONI} container on the wrong one"
        )
    return None


def _check_nodes_can_be_stopped(seen: BeforeRebuild) -> str | None:
    """Return a message about a node with unresponsive Docker that is not excluded, or is still alive; or None."""
    if missed := [name for name in seen.hosts_with_unresponsive_docker if name not in seen.without]:
        return (
            f"Docker on {', '.join(missed)} is not responding, so {PATRONI} cannot be stopped there; fix Docker, or "
            "proceed with --without " + " --without ".join(missed)
        )
    # It would bring the old Raft state into the new cluster. In a half-done rebuild it is already a new member
    if alive := [
        n
        for n in seen.hosts_with_unresponsive_docker
        if n in seen.consensus.responding_members and not seen.only_joins_remain
    ]:
        return (
            f"Raft on {', '.join(alive)} is still running and cannot be stopped, because Docker is not responding; "
            "fix Docker there, or power the host off"
        )
    return None


def _check_system_identifiers(seen: BeforeRebuild) -> str | None:
    found = {node.name: node.position.identifier for node in seen.outage.voters if node.position}
    every = {*found.values(), *(identifier for identifier in seen.recorded.values() if identifier)}
    if len(every) > 1:
        return (
            f"the nodes have different system identifiers: {', '.join(f'{n}: {i}' for n, i in found.items())}"
        )
    return None


# --- Rebuild ---


PROMOTION_TIMEOUT = 120.0
"""Seconds without progress until the first node has failed to become the primary. It replays its WAL first."""
AUTO_JOIN_SECONDS = 5.0
"""Seconds for a partner to join by itself before it is added explicitly."""


class RaftRebuildPhase(Phase):
    """The state file exists during all of them."""

    STOP_NODES = Begins("stopping Patroni and PostgreSQL on {hosts}")
    MOVE_ASIDE = Begins()
    START_FIRST = Begins("starting {host} as the only Raft member")
    AWAIT_PRIMARY = Begins()
    RESTORE_CONFIGURATION = Begins()
    JOIN = Begins("{host} is joining {primary}")
    FINISH = Begins()


@dataclass(frozen=True)
class RebuildState:
    """The content of the state file. `id` is the start time, which names the directories that are moved aside."""

    id: str
    doing: str = "kbpg consensus rebuild"


def config_without_partners(text: str) -> str:
    settings = yaml.safe_load(text)
    settings["raft"]["partner_addrs"] = []
    return (
        "# Written by kbpg consensus rebuild, for the time in which this node is alone.\n"
        + yaml.safe_dump(settings)
    )


def patroni_container_state(containers: Mapping[str, Mapping[str, Any]] | None) -> str:
    """Return the state of the Patroni container: "missing" if there is none, `UNKNOWN` if Docker did not respond."""
    if containers is None:
        return UNKNOWN
    found = containers.get(PATRONI)
    return str(found["State"]["Status"]) if found else "missing"


class Rebuild:
    def __init__(self, runtime: Runtime, without: tuple[str, ...] = ()) -> None:
        self.runtime = runtime
        self._context = runtime.context
        self._without = without
        self.names = [name for name in runtime.context.topology.voters if name in runtime.hosts]
        self._voters = runtime.context.inventory.topology.voters
        self._siblings = [name for name in self._voters if name in runtime.hosts and name not in self.names]
        """During an upgrade, the members whose nodes belong to the other cluster."""
        paths = host_paths(runtime.context)
        self._raft = paths.raft_dir
        self._config = f"{paths.patroni_dir}/patroni.yml"
        self._secrets = f"{paths.patroni_dir}/{SECRETS_FILE}"
        self._record = cluster_record_fact(runtime.context.inventory)
        self._node = NodeFact(runtime.context.inventory.ports.patroni)

    # --- Inspection ---

    def read_state(self) -> BeforeRebuild:
        """Read the current state, waiting a few seconds for a quorum that is about to form. Changes nothing."""
        runtime = self.runtime
        for _ in Poll(ELECTION_TIMEOUT, POLL_INTERVAL):
            consensus = read_consensus(runtime)
            if consensus.hosts_with_quorum_and_leader:
                break
        note = RAFT_REBUILD_STATE.fact(runtime.context)
        facts = runtime.refresh_facts(dict.fromkeys(self.names, (DB_CONTAINERS, note, self._record)))
        states = {}
        recorded = {}
        started = ""
        for name in self.names:
            states[name] = patroni_container_state(facts.get_or_none(DB_CONTAINERS, name))
            record, left = facts.get_or_none(self._record, name), facts.get_or_none(note, name)
            recorded[name] = Ownership.from_record(record.text if record else None).system_identifier
            started = started or rebuild_start_time(left)
        outage = read_outage(runtime, self._read_wal_positions(states), self._former_voters())
        nodes = read_nodes(runtime, self.names)
        leaders = tuple(name for name, node in nodes.items() if node.is_primary)
        failsafe = any(nodes[name].failsafe for name in leaders)
        return BeforeRebuild(outage, consensus, states, recorded, started, self._without, failsafe, leaders)

    def _former_voters(self) -> tuple[str, ...]:
        """Return the unreachable hosts whose vote the inventory takes away. Raises `Refused` for any other.

        The inventory's voters know nothing of a quorum or a primary among those.
        """
        runtime, context = self.runtime, self._context
        containers = (
            (runtime.facts.get_or_none(DB_CONTAINERS, name) or {}).get(PATRONI, {}) for name in self.names
        )
        gets_vote = any(guard_of(each.get("Config", {}).get("Cmd")) == REPLICA_GUARD for each in containers)
        if not gets_vote and not context.topology.replica_only:
            return ()
        unlisted = find_unlisted_hosts(context, runtime.refresh_facts(membership_facts(context)))
        former = {
            e.address for e in unlisted if e.loses_vote or (gets_vote and "db" in e.roles and not e.moved)
        }
        down = [
            host for host in context.db_hosts if host.address in former and host.name not in runtime.hosts
        ]
        if others := former - {host.address for host in down}:
            raise Refused(
                f"cannot rebuild while roles are changing: {', '.join(sorted(others))} may still have a vote",
                hint="give the hosts their former roles, or see docs/replicas.md#every-voter-is-lost",
            )
        return tuple(host.name for host in down)

    def _read_wal_positions(self, states: Mapping[str, str]) -> dict[str, NodePosition]:
        """Return each node's WAL position, or why it is unknown. Reading it needs Docker."""
        without_data = read_hosts_without_data(self.runtime)

        def read_host_position(name: str) -> NodePosition:
            if name in without_data:
                return without_data[name]
            if states.get(name) == UNKNOWN:
                return "could not read its WAL position: Docker is not responding"
            return read_wal_position(self._context, self.runtime.hosts[name])

        return dict(zip(self.names, parallel_map(read_host_position, self.names), strict=True))

    # --- Execution ---

    def run(self, before: BeforeRebuild) -> str:
        """Rebuild, or finish an interrupted rebuild, and return the primary.

        Raises `Refused` if the state after stopping the nodes does not allow it, `NotConverged` and `HostError`.
        """
        self.names = [name for name in self.names if name not in before.excluded_without_container]
        for name in set(self.names).intersection(before.excluded_without_files):
            stop_patroni_container(self.runtime, name)
            self.names.remove(name)
        self._siblings = [name for name in self._siblings if self._has_container(name)]
        started = before.started if before.only_joins_remain else directory_timestamp()
        progress = RecordedProgress(RebuildState(started), self._save, self.runtime.report)
        if before.only_joins_remain:
            leader = before.leaders[0]
        else:
            leader = self._restart_from_most_advanced_node(progress, before)
        progress.begin(RaftRebuildPhase.RESTORE_CONFIGURATION)
        self._restore_full_config(leader)
        for name in self.names:
            if name != leader and name not in before.excluded_with_unknown_position:
                self._start_and_join_member(name, leader, progress)
        for name in self._siblings:
            self._start_and_join_member(name, leader, progress)
        self._restart_replica_only_nodes()
        await_stored_configuration(self.runtime, leader)
        progress.begin(RaftRebuildPhase.FINISH)
        parallel_map(
            lambda name: RAFT_REBUILD_STATE.remove(self._context, self.runtime.hosts[name]), self.names
        )
        return leader

    def _save(self, state: RebuildState) -> RebuildState:
        RAFT_REBUILD_STATE.save(self.runtime, self.names, asdict(state))
        return state

    def _restart_replica_only_nodes(self) -> None:
        """They have the old log in memory. The cluster does not need them, so a failure is only reported."""
        for name in self._context.inventory.topology.replica_only:
            if name in self.runtime.hosts and name not in self._without:
                self.runtime.report(f"{name}: restarting Patroni")
                try:
                    restart_patroni_container(self.runtime, name)
                except HostError as error:
                    self.runtime.report(f"warning: could not restart Patroni on {name}: {error.reason}")

    def _restart_from_most_advanced_node(
        self, progress: RecordedProgress[RebuildState], before: BeforeRebuild
    ) -> str:
        """Stop everything, choose the most advanced node, start it alone and return it."""
        runtime = self.runtime
        progress.record()
        progress.begin(RaftRebuildPhase.STOP_NODES, hosts=", ".join(self.names))
        parallel_map(partial(stop_patroni_container, runtime), [*filter(self._has_container, self.names)])
        outage = read_outage(runtime, self._read_wal_positions({}))
        try:
            permit = refusals.require_permit(outage, ChooseFirstPrimary(), self._without)
        except Refused as refused:
            raise self._abort_rebuild(refused, before) from None
        chosen = permit.node
        for node in outage.voters:
            runtime.report(f"{node}{', the most advanced' if node.name == chosen else ''}")
        progress.begin(RaftRebuildPhase.MOVE_ASIDE)
        for name in self._siblings:
            stop_patroni_container(runtime, name)
            move_raft_directory_aside(runtime.hosts[name], self._raft, progress.state.id)
        parallel_map(
            lambda name: move_raft_directory_aside(runtime.hosts[name], self._raft, progress.state.id),
            self.names,
        )
        progress.begin(RaftRebuildPhase.START_FIRST, host=chosen)
        self._write_patroni_config(chosen, alone=True)
        allow_first_primary(runtime, permit)
        self._start_node(chosen)
        progress.begin(RaftRebuildPhase.AWAIT_PRIMARY)
        self._await_condition(
            chosen,
            "become the primary",
            PROMOTION_TIMEOUT,
            [chosen],
            lambda: self._is_primary_with_quorum(chosen),
        )
        return chosen

    def _has_container(self, name: str) -> bool:
        return patroni_container_state(self.runtime.read(DB_CONTAINERS, name)) != "missing"

    def _start_node(self, name: str) -> None:
        if self._has_container(name):
            self.runtime.hosts[name].run(["docker", "start", PATRONI])
        else:
            container, *_ = patroni_container_resources(self._context, self._context.inventory.host(name))
            container.fix(self.runtime.for_place(name), Change(ABSENT, {}))

    def _abort_rebuild(self, error: Refused, before: BeforeRebuild) -> Refused:
        """Restart what was running, remove the state file unless an earlier run wrote it, and return the error."""
        were_running = [name for name in self.names if before.states.get(name) in ("running", "restarting")]
        left = [*error.detail]
        for name in self.names:
            try:
                if name in were_running:
                    self.runtime.hosts[name].run(["docker", "start", PATRONI])
                if not before.started:
                    RAFT_REBUILD_STATE.remove(self._context, self.runtime.hosts[name])
            except HostError as problem:
                left.append(f"could not return {name} to its previous state: {problem.reason}")
        left.append(f"no Raft directory was moved; started again: {', '.join(were_running) or 'none'}")
        return Refused(error.message, detail=left, hint=error.hint)

    def _write_patroni_config(self, name: str, *, alone: bool = False) -> None:
        context = self._context
        full = render_patroni_config(context, context.inventory.host(name))
        text = config_without_partners(full) if alone else full
        host = self.runtime.hosts[name]
        former = context.credentials.previous
        if former and former.raft_password != context.credentials.raft_password:
            # After an interrupted rotation, members would start with different passwords and never connect
            secrets = render_patroni_secrets(context, context.inventory.host(name))
            host.write(self._secrets, secrets.encode(), owner=OWNER, mode=0o600)
        host.write(self._config, text.encode(), owner=OWNER, mode=0o600)

    def _is_primary_with_quorum(self, name: str) -> bool:
        node = read_nodes(self.runtime, self.names).get(name)
        status = read_consensus(self.runtime).responding_members.get(name)
        return bool(node and node.is_primary and status and status.has_quorum)

    def _restore_full_config(self, leader: str) -> None:
        """Write every node's full configuration again. The primary reloads it and stays the primary."""
        for name in self.names:
            self._write_patroni_config(name)
        request_patroni_change(self._context, self.runtime.hosts[leader], "POST", "/reload", {})

    def _start_and_join_member(
        self, name: str, leader: str, progress: RecordedProgress[RebuildState]
    ) -> None:
        runtime = self.runtime
        state = patroni_container_state(runtime.read(DB_CONTAINERS, name))
        if state == UNKNOWN:
            raise HostError(name, "Docker is not responding", hint="run the same command again to resume")
        if state != "running":
            move_raft_directory_aside(runtime.hosts[name], self._raft, progress.state.id)
            self._start_node(name)
        progress.begin(RaftRebuildPhase.JOIN, host=name, primary=leader)
        add_after = time.monotonic() + AUTO_JOIN_SECONDS
        self._await_condition(
            name,
            "start streaming",
            CLONE_STALL_TIMEOUT,
            [name, leader],
            lambda: self._has_joined(name, leader, add=time.monotonic() > add_after),
        )

    def _has_joined(self, name: str, leader: str, *, add: bool) -> bool:
        address = member_addresses(self._context)[name]
        status = read_consensus(self.runtime).responding_members.get(leader)
        if status is None:
            return False
        if address not in status.partners and add:
            try:
                Raft(self._context).run_command(self.runtime.hosts[leader], "add", address)
            except NotKnown as error:
                self.runtime.report(f"could not add {address} to Raft yet: {error.reason}")
        try:
            facts = self.runtime.refresh_facts({leader: (self._node,)})
            streams = name in streaming_replicas(facts, self._node, leader, self._context.db_names)
        except NotKnown:
            return False
        return (streams or name in self._siblings) and status.partners.get(address, False)

    def _await_condition(
        self, name: str, what: str, seconds: float, needed: Sequence[str], check: Callable[[], bool]
    ) -> None:
        if poll_while_advancing(self.runtime, needed, seconds).until(check):
            return
        raise NotConverged(
            f"timed out after {seconds:g} s without progress, waiting for {name} to {what}",
            detail=read_log_tail(self.runtime, PATRONI, name),
            hint="run the same command again to resume",
        )


# --- Interrupted rebuild ---


def unfinished(context: Context, options: Options) -> UnfinishedWork:
    """Only warn: `kbpg consensus rebuild` resumes it, and operations that are unsafe until then check again."""

    def warn(opening: OpeningSession) -> None:
        if left := RAFT_REBUILD_STATE.hosts_having(
            context, RAFT_REBUILD_STATE.read_all(opening.make_runtime())
        ):
            where = ", ".join(left)
            opening.report(
                f"a Raft rebuild was interrupted (state file on {where}); finish it with kbpg consensus rebuild"
            )

    return UnfinishedWork(finish=warn)
