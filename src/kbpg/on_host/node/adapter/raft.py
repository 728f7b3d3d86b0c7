"""Make Raft commit only what a majority has on disk, and vote only once the vote is on disk.

A follower's reply gains the field `synced`. Members of earlier kbpg versions lack it, and ignore it.
See docs/adr/0039-durable-raft.md.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from pysyncobj import SyncObj, journal, serializer
from pysyncobj.monotonic import monotonic  # another clock than Python's
from pysyncobj.node import Node

from kbpg.common.durable import replace_durably
from kbpg.on_host.node.adapter.patching import HookSet
from kbpg.on_host.node.raft_log import DurableLog, describe_error
from kbpg.on_host.node.threads import run_essential

HOOKS = HookSet()
Message = dict[str, Any]
REPLY_DELAY = 0.03
"""Seconds for which a follower waits for its disk. After that, its reply to a later heartbeat reports the entries."""
TIMEOUT_GROWTH = 5.0
"""How much the factor for election timeouts grows for each second that a write to the disk takes."""
MAX_TIMEOUT_FACTOR = 10.0
KEEPALIVE_INTERVAL = 1.0
NEED_SAVED_VOTE = ("request_vote", "response_vote", "append_entries")

logger = logging.getLogger("kbpg")


class Member:
    """The part of a voting member's state that concerns durability. It is used only by Raft's thread."""

    def __init__(self, store: SyncObj) -> None:
        self._store = store
        self._log: DurableLog = store._SyncObj__raftLog
        self._transport_send: Callable[[Node, Message], bool] = store._SyncObj__transport.send
        self._next_keepalive = 0.0
        self._held: list[tuple[Node, Message]] = []
        self._synced: dict[tuple[int, Node], int] = {}
        """As the leader: the followers' durable indexes, by term and node."""
        self._requested: dict[int, int] = {}
        """As a follower: the index from which it has asked the leader to send again, by term."""
        self._commit_index = store.raftCommitIndex
        self._snapshot_error = ""

    @property
    def log_failure(self) -> str:
        return self._log.failure or self._snapshot_error

    def snapshot_failed(self, error: OSError) -> None:
        """The leader sends it again, until this member accepts entries."""
        if not self._snapshot_error:
            logger.error("could not write the Raft leader's snapshot, so this member stays behind: %s", error)
        self._snapshot_error = f"could not write the leader's snapshot: {describe_error(error)}"

    def send(self, node: Node, message: Message) -> bool:
        if message["type"] in NEED_SAVED_VOTE and not self._log.is_vote_saved:
            self._wait_briefly()
            if not self._log.is_vote_saved:
                self._held.append((node, message))
                return True
        if message["type"] == "next_node_idx" and message["reset"]:
            message = {**message, "next_node_idx": self._lowest_request(message["next_node_idx"])}
        if message["type"] == "next_node_idx" and message["success"]:
            self._requested.clear()
            self._snapshot_error = ""
            self._wait_briefly()
            synced = min(self._log.synced_index, message["next_node_idx"] - 1)
            message = {**message, "synced": synced, "term": self._store.raftCurrentTerm}
        return self._transmit(node, message)

    def _transmit(self, node: Node, message: Message) -> bool:
        """A message during the handshake would make the other member close the connection."""
        return bool(self._store.isNodeConnected(node)) and self._transport_send(node, message)

    def send_keepalives(self) -> None:
        """pysyncobj drops messages on a connection that was idle for 3.5 s, as during an election on slow disks.

        Members ignore a message of an unknown type.
        """
        if self._store._getLeader() is None and monotonic() >= self._next_keepalive:
            self._next_keepalive = monotonic() + KEEPALIVE_INTERVAL
            for node in self._store.otherNodes:
                self._transmit(node, {"type": "keepalive"})

    def _lowest_request(self, index: int) -> int:
        """The leader steps back until the logs match. The rejection of its next batch must not undo a step."""
        term = self._store.raftCurrentTerm
        lowest = min(index, self._requested.get(term, index))
        self._requested = {term: lowest}
        return lowest

    def _wait_briefly(self) -> None:
        if self._log.save_seconds < REPLY_DELAY:
            self._log.wait_until_saved(REPLY_DELAY)

    def receive(self, node: Node, message: Message) -> None:
        term = self._store.raftCurrentTerm
        if message["type"] == "next_node_idx" and message["success"] and message.get("term", term) == term:
            synced = message.get("synced", message["next_node_idx"] - 1)
            self._synced = {key: index for key, index in self._synced.items() if key[0] == term}
            self._synced[term, node] = max(synced, self._synced.get((term, node), 0))

    def send_held_messages(self) -> None:
        """No election starts while the last vote is being saved."""
        if self._held or not self._log.is_vote_saved:
            timeout = self._store._SyncObj__generateRaftTimeout()
            self._store._SyncObj__raftElectionDeadline = monotonic() + timeout
        while self._held and self._log.is_vote_saved:
            self._transmit(*self._held.pop(0))

    def limit_commit_index(self) -> None:
        """Replace the leader's commit index, which pysyncobj has just computed from what is in memory."""
        store = self._store
        if store._isLeader():
            store._SyncObj__raftCommitIndex = max(self._commit_index, self._durable_on_majority())
            store._SyncObj__leaderCommitIndex = store.raftCommitIndex
            self._log.setRaftCommitIndex(store.raftCommitIndex)
        self._commit_index = store.raftCommitIndex

    def _durable_on_majority(self) -> int:
        """Return 0 for an entry of an earlier term, which counting must not commit (the Raft paper, 5.4.2)."""
        term = self._store.raftCurrentTerm
        indexes = [self._synced.get((term, node), 0) for node in self._store.otherNodes]
        indexes = sorted([self._log.synced_index, *indexes], reverse=True)
        entry = self._log.entry_at(indexes[len(indexes) // 2])
        return entry[1] if entry and entry[2] == term else 0


def election_timeout_factor(store: SyncObj) -> float:
    """Members that time out within one write of each other split the vote, so the random range must grow too."""
    log = getattr(store, "_SyncObj__raftLog", None)
    seconds = log.save_seconds if isinstance(log, DurableLog) else 0.0
    return min(1 + TIMEOUT_GROWTH * seconds, MAX_TIMEOUT_FACTOR)


def finish_compaction(store: SyncObj) -> None:
    """If the log does not start at the snapshot, pysyncobj would discard all of it, including later entries."""
    log = store._SyncObj__raftLog
    with suppress(Exception):  # pysyncobj reads the snapshot again, and reports the error
        first = tuple(store._SyncObj__serializer.deserialize()[2])
        if log.entry_at(first[1]) == first:
            log.deleteEntriesTo(first[1] - log[0][1])


@HOOKS.replaces(SyncObj, SyncObj.__init__)
def create_member(
    store: SyncObj, original: Callable[..., None], *arguments: object, **options: object
) -> None:
    store.kbpg = None  # pysyncobj replicates the attributes that do not exist yet
    original(*arguments, **options)
    if store.conf.journalFile:
        store.kbpg = Member(store)
        store._SyncObj__transport.send = store.kbpg.send


@HOOKS.replaces(SyncObj, SyncObj.doTick)
def tick_or_exit(store: SyncObj, original: Callable[[float], None], timeToWait: float = 0.0) -> None:
    """A member whose ticks keep failing halfway would disrupt the others, with its heartbeats or its elections."""
    run_essential("Raft", lambda: original(timeToWait))


@HOOKS.replaces(SyncObj, SyncObj._onTick)
def send_and_tick(store: SyncObj, original: Callable[[float], None], timeToWait: float = 0.0) -> None:
    if store.kbpg:
        store.kbpg.send_held_messages()
        store.kbpg.send_keepalives()
    original(timeToWait)


@HOOKS.replaces(SyncObj, SyncObj._SyncObj__applyLogEntries)
def apply_durable_entries(store: SyncObj, original: Callable[[], bool]) -> bool:
    if store.kbpg:
        store.kbpg.limit_commit_index()
    return original()


@HOOKS.replaces(SyncObj, SyncObj._SyncObj__onMessageReceived)
def receive(store: SyncObj, original: Callable[[Node, Message], None], node: Node, message: Message) -> None:
    if store.kbpg:
        store.kbpg.receive(node, message)
    try:
        original(node, message)
    except OSError as error:  # pysyncobj does not expect closing a file to fail
        if not (store.kbpg and message.get("serialized")):
            raise
        store.kbpg.snapshot_failed(error)


@HOOKS.replaces(SyncObj, SyncObj.getStatus)
def report_log_failure(store: SyncObj, original: Callable[[], Message]) -> Message:
    return original() | {"kbpg_log_failure": store.kbpg.log_failure if store.kbpg else ""}


@HOOKS.replaces(SyncObj, SyncObj._SyncObj__loadDumpFile)
def load_snapshot_and_keep_log(store: SyncObj, original: Callable[[bool], None], clearJournal: bool) -> None:
    if not clearJournal:
        finish_compaction(store)
    original(clearJournal)


@HOOKS.replaces(SyncObj, SyncObj._SyncObj__generateRaftTimeout)
def election_timeout(store: SyncObj, original: Callable[[], float]) -> float:
    return original() * election_timeout_factor(store)


def install() -> None:
    journal.FileJournal = DurableLog
    serializer.atomicReplace = replace_durably
    HOOKS.install()
