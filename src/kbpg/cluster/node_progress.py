"""Wait for nodes for as long as they advance: in crash recovery, pg_rewind, a clone, at startup, or catching up.

Also wait for the other containers for as long as they are starting.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from enum import IntEnum

from kbpg.cluster.clone_size import read_data_size
from kbpg.cluster.subtransactions import (
    ReplicaAwaitsTransaction,
    describe_transactions,
    read_awaited_transactions,
    release_hint,
)
from kbpg.common.meter import Meter, StallTimer
from kbpg.common.wait import Poll
from kbpg.engine.model import Runtime
from kbpg.services.node_work import Activity, ContainerStartFact, NodeWork, NodeWorkFact, Process
from kbpg.services.patroni import CLONING_STATE, NodeFact, NodeStatus, read_nodes
from kbpg.services.sessions import Backend
from kbpg.services.sql_facts import RowsFact

SAMPLE_INTERVAL = 3.0
"""A shorter wait queries nothing."""
MAX_ATTEMPTS = 3
"""An activity that starts over more often than this is a crash loop."""
NEGLIGIBLE_LAG = 16 << 20
"""Bytes. The positions of two nodes are not read at the same instant."""

DESCRIPTIONS = {
    Activity.STARTING: "starting Patroni",
    Activity.INITDB: "running initdb",
    Activity.CRASH_RECOVERY: "running crash recovery",
    Activity.SAVING_WAL: "preparing for pg_rewind",
    Activity.REWIND: "running pg_rewind",
    Activity.CLONE: "cloning the primary",
    Activity.RESTORE: "restoring a backup",
    Activity.STARTUP: "replaying WAL at startup",
    Activity.FINAL_CHECKPOINT: "writing a checkpoint",
    Activity.CHECKPOINT: "writing a checkpoint",
}
CATCHING_UP = "catching up"
REPLAYING = "replaying its remaining WAL"
_CHECKPOINT_WAITERS = (
    "select pid from pg_stat_activity where wait_event in ('CheckpointStart', 'CheckpointDone')"
)


def poll_while_advancing(runtime: Runtime, hosts: Collection[str], seconds: float) -> Poll:
    """Return attempts that end after `seconds` without progress on any of `hosts`, or if one of them is lost.

    They raise `ReplicaAwaitsTransaction` instead of ending, if that is why one of `hosts` makes no progress.
    """
    return runtime.poll(each=hosts, over=NodeProgress(runtime, hosts, seconds).has_stalled)


class _Attempts:
    def __init__(self, limit: int = MAX_ATTEMPTS) -> None:
        self._limit = limit
        self._positions: dict[int, set[int]] = defaultdict(set)

    def has_advanced(self, processes: Sequence[Process]) -> bool:
        """A new process is no progress in itself, and neither is its return to an earlier position."""
        seen = self._positions[min(each.started for each in processes)]
        position = sum(each.position for each in processes)
        is_further = bool(seen) and position not in seen
        seen.add(position)
        attempts = sum(len(positions) > 1 for positions in self._positions.values())
        return is_further and attempts <= self._limit


class ContainerProgress:
    """Follows the start of `container` on `hosts`. Pass `has_stalled` to `Poll` as `over`.

    Only its first start counts: these services exit only after an error.
    """

    def __init__(self, runtime: Runtime, hosts: Collection[str], container: str, seconds: float) -> None:
        self._timer = StallTimer(seconds)
        self._runtime = runtime
        self._fact = ContainerStartFact(container)
        self._attempts = {name: _Attempts(limit=1) for name in hosts if name in runtime.hosts}
        self._sampled_at = time.monotonic()
        self._steps = 0

    def has_stalled(self) -> bool:
        if time.monotonic() - self._sampled_at >= SAMPLE_INTERVAL:
            self._sample()
            self._sampled_at = time.monotonic()
            self._timer.observe(self._steps or None)
        return self._timer.expired()

    def _sample(self) -> None:
        facts = self._runtime.refresh_facts(dict.fromkeys(self._attempts, (self._fact,)))
        for name, attempts in self._attempts.items():
            process = facts.get_or_none(self._fact, name)
            if process and attempts.has_advanced([process]):
                self._steps += 1


class _Milestone(IntEnum):
    """How far a node has started, in order. Between them it may do nothing that can be watched."""

    UNRESPONSIVE = 0
    PATRONI_RESPONDS = 1
    POSTGRESQL_STARTING = 2
    POSTGRESQL_RUNNING = 3
    PRIMARY = 4


def _milestone_of(status: NodeStatus | None) -> _Milestone:
    if status is None:
        return _Milestone.UNRESPONSIVE
    if status.is_primary:
        return _Milestone.PRIMARY
    if status.is_running:
        return _Milestone.POSTGRESQL_RUNNING
    return _Milestone.POSTGRESQL_STARTING if status.state == "starting" else _Milestone.PATRONI_RESPONDS


class _Node:
    """The progress of one node. `steps` grows whenever it advances."""

    def __init__(self, name: str, report: Callable[[str], None]) -> None:
        self.name = name
        self.steps = 0
        self.awaited: Sequence[Backend] = ()
        self.attempts: dict[Activity, _Attempts] = defaultdict(_Attempts)
        self._report = report
        self._meters: dict[str, Meter] = {}
        self._lowest_lag: int | None = None
        self._smallest_size: int | None = None
        self._milestone: _Milestone | None = None
        self._replayed = 0
        self._was_released = False

    def advance(self, description: str, remaining: int | None) -> None:
        self.steps += 1
        title = f"{self.name} is {description}"
        if title not in self._meters:
            self._meters[title] = Meter(title, self._report)
            self._report(title)
        if remaining is not None:
            self._meters[title].update(remaining)

    def observe_milestone(self, milestone: _Milestone) -> None:
        """Each counts once, so a crash loop gains nothing."""
        if self._milestone is None:
            self._milestone = milestone
        elif milestone > self._milestone:
            self._milestone = milestone
            self.steps += 1

    def observe_awaited(self, sessions: Sequence[Backend]) -> None:
        """Their end is progress, because the replica learns of it only seconds later. It counts once."""
        if self.awaited and not sessions and not self._was_released:
            self._was_released = True
            self.steps += 1
        self.awaited = sessions

    def observe_final_replay(self, status: NodeStatus) -> None:
        """Without a primary, no WAL is added. After a restart, a node does not know how much it has."""
        if self._replayed and status.current_lsn > self._replayed:
            backlog = status.received_lsn - status.current_lsn
            self.advance(REPLAYING, backlog if backlog > 0 else None)
        self._replayed = max(self._replayed, status.current_lsn)

    def observe_old_data(self, size: int) -> None:
        """Patroni removes the data directory itself before a clone, so there is no process to watch."""
        if self._smallest_size is None:
            self._smallest_size = size
        elif 0 < size < self._smallest_size:
            self._smallest_size = size
            self.advance("removing its old data", size)

    def observe_lag(self, lag: int) -> None:
        """Replay alone is no progress: on a busy cluster it never ends."""
        if lag < NEGLIGIBLE_LAG:
            return
        if self._lowest_lag is None:
            self._lowest_lag = lag
        elif lag < self._lowest_lag:
            self._lowest_lag = lag
            self.advance(CATCHING_UP, lag)


class NodeProgress:
    """Reports what `hosts` are doing, and the time remaining. Pass `has_stalled` to `Poll` as `over`."""

    def __init__(self, runtime: Runtime, hosts: Collection[str], seconds: float) -> None:
        self.timer = StallTimer(seconds)
        self._runtime = runtime
        self._hosts = hosts
        self._status = NodeFact(runtime.context.inventory.ports.patroni)
        self._nodes = {name: _Node(name, runtime.report) for name in runtime.context.db_names}
        self._sampled_at = time.monotonic()
        self._primary: str | None = None
        self._primary_lsn = 0
        self._primary_size: int | None = None

    def has_stalled(self) -> bool:
        if time.monotonic() - self._sampled_at >= SAMPLE_INTERVAL:
            self._sample()
            self._sampled_at = time.monotonic()
            self.timer.observe(sum(node.steps for node in self._nodes.values()) or None)
        if not self.timer.expired():
            return False
        for node in self._nodes.values():
            if node.awaited and self._primary:
                raise ReplicaAwaitsTransaction(
                    self._describe_wait(node, self._primary),
                    detail=[f"{node.name} then starts by itself"],
                    hint=release_hint(self._runtime.context, self._primary, node.awaited),
                )
        return True

    def _sample(self) -> None:
        self._find_primary()
        watched = self._connected([*self._hosts, self._primary])
        facts = self._runtime.refresh_facts(dict.fromkeys(watched, (self._status, NodeWorkFact())))
        for name in watched:
            if self._awaits_transactions(self._nodes[name]):
                continue  # on a busy cluster its replay would count as progress without end
            status = facts.get_or_none(self._status, name)
            work = facts.get_or_none(NodeWorkFact(), name)
            if name in self._hosts:
                self._nodes[name].observe_milestone(_milestone_of(status))
            if work and status:
                work = work.without(Activity.STARTING)
            if work:
                self._observe_processes(self._nodes[name], work)
            if status:
                self._observe_replay(self._nodes[name], status)
            if status and status.state == CLONING_STATE and work and not work.processes:
                self._nodes[name].observe_old_data(read_data_size(self._runtime, name))

    def _awaits_transactions(self, node: _Node) -> bool:
        if self._primary is None:
            node.observe_awaited(())
            return False
        was_waiting = bool(node.awaited)
        node.observe_awaited(read_awaited_transactions(self._runtime, node.name, self._primary))
        if node.awaited and not was_waiting:
            self._runtime.report(self._describe_wait(node, self._primary))
            self._runtime.report(release_hint(self._runtime.context, self._primary, node.awaited))
        return bool(node.awaited)

    def _describe_wait(self, node: _Node, primary: str) -> str:
        return f"{node.name} accepts no connections until the end of {describe_transactions(primary, node.awaited)}"

    def _connected(self, names: Collection[str | None]) -> list[str]:
        return [name for name in self._nodes if name in names and name in self._runtime.hosts]

    def _find_primary(self) -> None:
        """Query all nodes only while it is unknown, because one that hangs would delay every sample."""
        candidates = self._connected([self._primary] if self._primary else self._nodes)
        self._primary = None
        self._primary_lsn = 0
        for name, status in read_nodes(self._runtime, candidates).items():
            if status.is_primary:
                self._primary = name
                self._primary_lsn = status.current_lsn

    def _observe_processes(self, node: _Node, work: NodeWork) -> None:
        for activity in Activity:
            processes = [each for each in work.processes if each.activity is activity]
            if not processes or not node.attempts[activity].has_advanced(processes):
                continue
            if activity is not Activity.CHECKPOINT or self._is_checkpoint_awaited(node.name):
                node.advance(DESCRIPTIONS[activity], self._bytes_remaining(processes[0], work))

    def _observe_replay(self, node: _Node, status: NodeStatus) -> None:
        if not status.current_lsn or status.progress.apply_delay:
            return
        if self._primary is None and not status.receiving:
            node.observe_final_replay(status)
        else:
            node.observe_lag(max(self._primary_lsn, status.received_lsn) - status.current_lsn)

    def _is_checkpoint_awaited(self, host: str) -> bool:
        """pg_rewind and a clone both begin with a checkpoint on the primary. Regular checkpoints do not count."""
        login = self._runtime.context.superuser_login()
        return bool(
            self._runtime.read(RowsFact(login, "checkpoint waiters", _CHECKPOINT_WAITERS, live=True), host)
        )

    def _bytes_remaining(self, process: Process, work: NodeWork) -> int | None:
        match process.activity:
            case Activity.REWIND:
                return work.bytes_to_rewind
            case Activity.CRASH_RECOVERY | Activity.STARTUP if process.lsn and self._primary_lsn:
                return self._primary_lsn - process.lsn
            case Activity.CLONE if self._primary:
                if self._primary_size is None:
                    self._primary_size = read_data_size(self._runtime, self._primary)
                return self._primary_size - process.bytes_written
        return None
