"""Make Raft commit only what a majority has on disk, and vote only once the vote is on disk.

A follower's reply gains the field `synced`. Members of earlier kbpg versions lack it, and ignore it.
`store` is a `pysyncobj.SyncObj`. See docs/adr/0039-durable-raft.md.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from node_raft_log import DurableLog, replace_durably

Message = dict[str, Any]
REPLY_DELAY = 0.03
"""Seconds for which a follower waits for its disk. After that, its reply to a later heartbeat reports the entries."""
SAVES_PER_ELECTION, MAX_ELECTION_DELAY = 3, 10.0
"""Election timeouts grow by the time for this many writes, up to that many seconds."""
NEED_SAVED_VOTE = ("request_vote", "response_vote", "append_entries")


class Member:
    """The part of a voting member's state that concerns durability. It is used only by Raft's thread."""

    def __init__(self, store: Any) -> None:
        self._store = store
        self._log: DurableLog = store._SyncObj__raftLog
        self._transmit = store._SyncObj__transport.send
        self._held: list[tuple[Any, Message]] = []
        self._synced: dict[tuple[int, Any], int] = {}
        """As the leader: the followers' durable indexes, by term and node."""
        self._commit_index = store.raftCommitIndex

    def send(self, node: Any, message: Message) -> Any:
        if message["type"] in NEED_SAVED_VOTE and not self._log.is_vote_saved:
            self._wait_briefly()
            if not self._log.is_vote_saved:
                self._held.append((node, message))
                return True
        if message["type"] == "next_node_idx" and message["success"]:
            self._wait_briefly()
            synced = min(self._log.synced_index, message["next_node_idx"] - 1)
            message = {**message, "synced": synced, "term": self._store.raftCurrentTerm}
        return self._transmit(node, message)

    def _wait_briefly(self) -> None:
        if self._log.save_seconds < REPLY_DELAY:
            self._log.wait_until_saved(REPLY_DELAY)

    def receive(self, node: Any, message: Message) -> None:
        term = self._store.raftCurrentTerm
        if message["type"] == "next_node_idx" and message["success"] and message.get("term", term) == term:
            synced = message.get("synced", message["next_node_idx"] - 1)
            self._synced = {key: index for key, index in self._synced.items() if key[0] == term}
            self._synced[term, node] = max(synced, self._synced.get((term, node), 0))

    def send_held_messages(self) -> None:
        """No election starts while the last vote is being saved."""
        if self._held or not self._log.is_vote_saved:
            from pysyncobj.monotonic import monotonic  # another clock than Python's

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


def election_delay(store: Any) -> float:
    log = getattr(store, "_SyncObj__raftLog", None)
    seconds = log.save_seconds if isinstance(log, DurableLog) else 0.0
    return min(SAVES_PER_ELECTION * seconds, MAX_ELECTION_DELAY)


def finish_compaction(store: Any) -> None:
    """If the log does not start at the snapshot, pysyncobj would discard all of it, including later entries."""
    log = store._SyncObj__raftLog
    with suppress(Exception):  # pysyncobj reads the snapshot again, and reports the error
        first = tuple(store._SyncObj__serializer.deserialize()[2])
        if log.entry_at(first[1]) == first:
            log.deleteEntriesTo(first[1] - log[0][1])


def extend_sync_object(cls: Any) -> None:
    init, on_tick, apply_entries = cls.__init__, cls._onTick, cls._SyncObj__applyLogEntries
    on_message, load_snapshot = cls._SyncObj__onMessageReceived, cls._SyncObj__loadDumpFile
    generate_timeout = cls._SyncObj__generateRaftTimeout

    def init_with_member(store: Any, *arguments: Any, **options: Any) -> None:
        store.kbpg = None  # pysyncobj replicates the attributes that do not exist yet
        init(store, *arguments, **options)
        if store.conf.journalFile:
            store.kbpg = Member(store)
            store._SyncObj__transport.send = store.kbpg.send

    def send_and_tick(store: Any, *arguments: Any) -> None:
        if store.kbpg:
            store.kbpg.send_held_messages()
        on_tick(store, *arguments)

    def apply_durable_entries(store: Any) -> Any:
        if store.kbpg:
            store.kbpg.limit_commit_index()
        return apply_entries(store)

    def note_and_handle_message(store: Any, node: Any, message: Message) -> None:
        if store.kbpg:
            store.kbpg.receive(node, message)
        on_message(store, node, message)

    def load_snapshot_and_keep_log(store: Any, clearJournal: bool) -> None:
        if not clearJournal:
            finish_compaction(store)
        load_snapshot(store, clearJournal)

    cls.__init__ = init_with_member
    cls._onTick = send_and_tick
    cls._SyncObj__applyLogEntries = apply_durable_entries
    cls._SyncObj__onMessageReceived = note_and_handle_message
    cls._SyncObj__loadDumpFile = load_snapshot_and_keep_log
    cls._SyncObj__generateRaftTimeout = lambda store: generate_timeout(store) + election_delay(store)


def make_raft_durable() -> None:
    from pysyncobj import journal, serializer, syncobj

    journal.FileJournal = DurableLog
    serializer.atomicReplace = replace_durably
    extend_sync_object(syncobj.SyncObj)
