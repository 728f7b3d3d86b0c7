"""Move a running cluster from one consensus store to another. For clients that is one switchover.

The nodes are restarted on the new store one at a time, as in any rolling restart. A bridge on each db host
(`templates/consensus/bridge.py`) keeps the cluster working, and able to fail over, while it is split between the two.
Progress is read from the containers, so the same call resumes an interrupted migration.
"""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from kbpg import steps
from kbpg.cluster.consensus_members import read_consensus
from kbpg.cluster.node_progress import NodeProgress, poll_while_advancing
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.restart import REJOIN_TIMEOUT, restart_primary_in_place
from kbpg.common.errors import NotConverged, Refused
from kbpg.common.phases import Begins, Phase, RecordedProgress
from kbpg.engine.context import Context
from kbpg.engine.model import ABSENT, CONTROLLER, Change, Impact, Placed, Runtime, Stage
from kbpg.inventory.model import ConsensusName
from kbpg.operations.consensus import store_operations
from kbpg.operations.consensus_bridge import Bridge
from kbpg.services.connectivity import is_listening
from kbpg.services.consensus_record import ConsensusRecord, with_store
from kbpg.services.docker import DB_CONTAINERS, LABEL_SPEC
from kbpg.services.installed_certificates import certificate_facts, empty_hosts
from kbpg.services.layout import BRIDGE, PATRONI, PATRONI_STOP_TIMEOUT, RAFT_VOTER
from kbpg.services.membership import find_unlisted_hosts, membership_facts
from kbpg.services.node_package import NODE_ZIP
from kbpg.services.patroni import read_nodes
from kbpg.services.saved_logs import remove_container_keeping_log
from kbpg.services.state_file import CONSENSUS_STATE
from kbpg.steps import consensus
from kbpg.steps.images import patroni_image
from kbpg.steps.node import patroni_container_resources, patroni_file_resources
from kbpg.steps.resources.container import (
    Container,
    read_log_tail,
)
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.image_rollout import ImageCheckedRollout
from kbpg.steps.resources.rolling import OneNodeAtATime


def _preparation_stages(context: Context) -> list[Stage]:
    image = Images(PATRONI, [patroni_image(context)], context.db_names)
    return [Stage("image", (Placed(CONTROLLER, image),)), *consensus.store_stages(context)]


PREPARATION = (steps.PREPARE, replace(steps.PATRONI, stages=_preparation_stages))
"""What precedes a migration, in the context of the new store. It does not touch the running nodes."""


class ConsensusMigrationPhase(Phase):
    """Up to `RECORD`, the migration can be abandoned. The three phases after it are repeated for each node."""

    START_BRIDGES = Begins("copying Patroni's keys to {store}")
    SEED = Begins()
    RECORD = Begins()
    NEXT_NODE = Begins()
    STOP_NODE = Begins("{host}: restarting Patroni on {store}")
    START_NODE = Begins()
    FINISH = Begins()


class Migration:
    """`runtime` has the context of the store that `record` names, and the cluster otherwise matches it."""

    def __init__(self, runtime: Runtime, record: ConsensusRecord, store: ConsensusName) -> None:
        self._runtime = runtime
        self._target = store
        self._progress = RecordedProgress(record, self._save, runtime.report)
        self._old = runtime.context
        self._new = with_store(runtime.context, store)
        self._bridge = Bridge(self._old, self._new)
        self._hosts = [name for name in runtime.context.db_names if name in runtime.hosts]

    def run(self) -> ConsensusRecord:
        """Return the new record. Raises `KbpgError`."""
        rollout = OneNodeAtATime(self._old)
        if self._progress.state.leaving:
            self._leave_out_replaced_hosts()
            self._require_same_hosts()
            self._recover()
        else:
            ImageCheckedRollout(self._old, patroni_image(self._new)).check_image(self._at(self._hosts[0]))
            rollout.after_change(self._runtime, Impact.RESTART)
            self._begin()
        if self._hosts != self._old.db_names:
            self._finish_without_lost_hosts()
        while unmoved := self._unmoved_hosts():
            self._progress.begin(ConsensusMigrationPhase.NEXT_NODE)
            facts = self._runtime.refresh_facts(dict.fromkeys(self._hosts, rollout.facts))
            (name,) = rollout.plan_batches(dict.fromkeys(unmoved, Impact.RESTART), facts)[0]
            runtime = self._at(name)
            rollout.before_change(runtime, Impact.RESTART)
            if self._old.inventory.has_failover:
                with draining_replica(runtime, name):
                    self._move(runtime)
            else:
                restart_primary_in_place(runtime, partial(self._move, runtime))
            rollout.after_change(runtime, Impact.RESTART)
        self._progress.begin(ConsensusMigrationPhase.FINISH)
        self._progress.record(store=self._target, leaving=None)
        return self._progress.state

    def finish_with_stopped_nodes(self) -> None:
        """Start all nodes on the new store. None of them may have a container."""
        for name in self._hosts:
            self._progress.begin(ConsensusMigrationPhase.START_NODE)
            self._start_on_new_store(self._at(name))
        self._progress.record(store=self._target, leaving=None)

    def _at(self, host: str) -> Runtime:
        return self._runtime.for_place(host)

    def _save(self, record: ConsensusRecord) -> ConsensusRecord:
        record = replace(record, serial=record.serial + 1)
        for name in self._hosts:
            CONSENSUS_STATE.write(self._old, self._runtime.hosts[name], record.to_text())
        return record

    def _begin(self) -> None:
        """Start the bridges and make the reservation. Until the record is written, this can start over."""
        self._progress.begin(ConsensusMigrationPhase.START_BRIDGES, store=self._target)
        for runtime in map(self._at, self._hosts):
            runtime.host.run(["docker", "rm", "--force", BRIDGE, RAFT_VOTER], check=False)
            self._bridge.write_files(runtime)
            store_operations(replace(runtime, context=self._new)).start_empty_member(self._bridge)
        for runtime in map(self._at, self._hosts):
            self._bridge.start(runtime)
        self._progress.begin(ConsensusMigrationPhase.SEED)
        self._bridge.execute(self._at(self._hosts[0]), "seed")
        if problems := read_consensus(replace(self._runtime, context=self._new)).connectivity_problems:
            raise NotConverged("the members of the new store are not all connected", detail=problems)
        self._progress.begin(ConsensusMigrationPhase.RECORD)
        self._progress.record(leaving=self._target)

    def _leave_out_replaced_hosts(self) -> None:
        """An empty server that replaces a lost host is installed afterwards, on the new store."""
        facts = self._runtime.refresh_facts(certificate_facts(self._old))
        empty = empty_hosts(self._old, facts)
        self._hosts = [name for name in self._hosts if name not in empty] or self._hosts

    def _require_same_hosts(self) -> None:
        facts = self._runtime.refresh_facts(membership_facts(self._old))
        if unlisted := [each.address for each in find_unlisted_hosts(self._old, facts) if "db" in each.roles]:
            raise Refused(
                f"cannot remove {', '.join(unlisted)} during the migration of the consensus store",
                hint="list the same db hosts as before, finish the migration with kbpg apply-all (and --host, if a "
                "host is lost), and then change them",
            )
        query_host = self._runtime.hosts[self._hosts[0]]
        port = self._old.inventory.ports.patroni
        for host in self._old.db_hosts:
            if host.name not in self._hosts and is_listening(query_host, host.address, port):
                raise Refused(
                    f"cannot finish the migration without {host.name}: Patroni is running there",
                    hint="restore the SSH connection to it, or power it off",
                )

    def _finish_without_lost_hosts(self) -> None:
        """A host that returns cannot become a primary: the old store's lock is taken for good."""
        names = ", ".join(name for name in self._old.db_names if name not in self._hosts)
        self._runtime.report(
            f"finishing without {names}; writes are interrupted while the other nodes restart"
        )
        while unmoved := self._unmoved_hosts():
            primary = self._require_primary()
            self._move(self._at(min(unmoved, key=lambda name: name == primary)))
            self._await_moved_nodes()
        runtime = self._at(self._require_primary())
        self._bridge.write_files(runtime)  # an earlier kbpg may have started the migration
        self._bridge.execute(runtime, "forget")

    def _recover(self) -> None:
        """Get a primary again, if the interrupted run has left none, and let the moved nodes follow it."""
        self._runtime.report("resuming the migration of the consensus store")
        for runtime in map(self._at, self._hosts):
            runtime.host.run(["docker", "start", BRIDGE])
            if PATRONI not in runtime.refresh_facts({runtime.place: (DB_CONTAINERS,)}).get(DB_CONTAINERS):
                self._move(runtime)
        if not self._await_primary(2.0 * self._old.inventory.timers.ttl):
            # A replica on the old store cannot be promoted if one on the new store has more WAL
            for name in self._unmoved_hosts():
                self._move(self._at(name))
            self._require_primary()
        self._await_moved_nodes()

    def _await_moved_nodes(self) -> None:
        moved = set(self._hosts) - set(self._unmoved_hosts())
        for _ in poll_while_advancing(self._runtime, moved, REJOIN_TIMEOUT):
            nodes = read_nodes(self._runtime, moved)
            if nodes.keys() == moved and all(node.receiving or node.is_primary for node in nodes.values()):
                break

    def _require_primary(self) -> str:
        if primary := self._await_primary(REJOIN_TIMEOUT):
            return primary
        detail = read_log_tail(self._runtime, BRIDGE, self._hosts[0])
        raise NotConverged("there is no primary", detail=detail, hint="kbpg diagnose")

    def _await_primary(self, seconds: float) -> str | None:
        progress = NodeProgress(self._runtime, self._hosts, seconds)
        return self._runtime.poll(some=self._hosts, over=progress.has_stalled).until(
            partial(find_primary, self._runtime), Refused
        )

    def _patroni_container(self, name: str) -> Container:
        found = patroni_container_resources(self._new, self._new.inventory.host(name))[0]
        assert isinstance(found, Container)  # noqa: S101
        return found

    def _unmoved_hosts(self) -> list[str]:
        """Return the hosts whose Patroni does not run with the options for the new store."""
        facts = self._runtime.refresh_facts(dict.fromkeys(self._hosts, (DB_CONTAINERS,)))

        def has_moved(name: str) -> bool:
            found = facts.get(DB_CONTAINERS, name).get(PATRONI)
            return (
                found is not None
                and found["Config"]["Labels"].get(LABEL_SPEC) == self._patroni_container(name).spec.digest()
            )

        return [name for name in self._hosts if not has_moved(name)]

    def _move(self, runtime: Runtime) -> None:
        """Restart a node on the new store. A voter has its place in Raft whenever its Patroni does not."""
        self._progress.begin(ConsensusMigrationPhase.STOP_NODE, host=runtime.place, store=self._target)
        exists = PATRONI in runtime.refresh_facts({runtime.place: (DB_CONTAINERS,)}).get(DB_CONTAINERS)
        with (
            remove_container_keeping_log(runtime, PATRONI, PATRONI_STOP_TIMEOUT) if exists else nullcontext()
        ):
            self._progress.begin(ConsensusMigrationPhase.START_NODE)
            runtime.host.run(["docker", "rm", "--force", RAFT_VOTER], check=False)
            store_operations(runtime).keep_member_running(self._bridge)
            self._start_on_new_store(runtime)

    def _start_on_new_store(self, runtime: Runtime) -> None:
        for file in patroni_file_resources(self._new, self._new.inventory.host(runtime.place)):
            if file.path.endswith((".yml", NODE_ZIP)):
                runtime.host.write(
                    file.path, file.desired_content(runtime.facts), owner=file.owner, mode=file.mode
                )
        self._patroni_container(runtime.place).fix(runtime, Change(ABSENT, {}))
