"""A Raft member's log, term and vote, written to disk by a thread of their own.

pysyncobj's own journal is never synced. This one has the same interface and file format, and reports what is durable.
A slow disk delays that report, and never the heartbeats. See docs/adr/0039-durable-raft.md.
"""

from __future__ import annotations

import logging
import os
import pickle
import struct
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from kbpg.common.durable import fsync, replace_durably

Entry = tuple[bytes, int, int]
"""A command, its index and its term."""

HEADER = struct.pack("<24s8sI", b"PYSYNCOBJ", b"0.3.17", 1)
"""Followed by the offset at which the records end."""
SIZE = struct.Struct("<I")
POSITION = struct.Struct("<QQ")
FIRST_RECORD = len(HEADER) + SIZE.size
SPARE_BYTES = 1 << 20
"""Written ahead as zeros. Overwriting them needs neither free space nor a commit of the file system's journal."""
SECTOR = 512
RETRY_INTERVAL = 1.0
HUNG_AFTER = 5.0
"""Seconds after which a write is reported as a failure."""

logger = logging.getLogger("kbpg")


class Vote(NamedTuple):
    term: int
    candidate: str | None


def describe_error(error: Exception) -> str:
    return getattr(error, "strerror", None) or repr(error)


def create_durably(path: Path, content: bytes) -> None:
    temporary = path.with_name(f"{path.name}.tmp")
    temporary.write_bytes(content)
    replace_durably(temporary, path)


def overwrite(path: Path, offset: int, content: bytes, *, sync: bool = True) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)
        file.flush()
        if sync:
            os.fdatasync(file.fileno())


def encode_records(entries: Sequence[Entry]) -> bytes:
    records = [POSITION.pack(index, term) + command for command, index, term in entries]
    return b"".join(SIZE.pack(len(record)) + record + SIZE.pack(len(record)) for record in records)


def decode_journal(content: bytes) -> list[Entry]:
    """Return the entries before the first damaged one, which pysyncobj's journal may have after a power loss."""
    entries: list[Entry] = []
    end = SIZE.unpack_from(content, len(HEADER))[0] if len(content) >= FIRST_RECORD else 0
    offset = FIRST_RECORD
    while offset + SIZE.size <= min(end, len(content)):
        (size,) = SIZE.unpack_from(content, offset)
        start = offset + SIZE.size
        offset = start + size + SIZE.size
        if size <= POSITION.size or content[start + size : offset] != SIZE.pack(size):
            break
        index, term = POSITION.unpack_from(content, start)
        if entries and index != entries[-1][1] + 1:
            break
        entries.append((content[start + POSITION.size : start + size], index, term))
    return entries


class JournalFile:
    """`entries` are those that survive a power loss."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.entries: list[Entry] = []
        self._end = self._size = 0
        if path.exists():
            fsync(path)
            content = path.read_bytes()
            self.entries = decode_journal(content)
            self._end = FIRST_RECORD + len(encode_records(self.entries))
            is_intact = content[len(HEADER) : FIRST_RECORD] == SIZE.pack(self._end)
            self._size = len(content) if is_intact else 0

    def save(self, entries: list[Entry]) -> None:
        """Raises `OSError`."""
        if entries == self.entries:
            return
        known = len(self.entries)
        records = encode_records(entries[known:])
        fits = self._end + len(records) <= self._size
        try:
            if fits and entries[:known] == self.entries:
                self._append(records)
            else:
                self._rewrite(encode_records(entries))
        except Exception:
            self._size = 0  # the file's state is unknown, so the next attempt rewrites it
            raise
        self.entries = entries

    def _append(self, records: bytes) -> None:
        """Records have no checksum, so the header must not cover them before they are durable."""
        overwrite(self._path, self._end, records)
        self._end += len(records)
        overwrite(self._path, len(HEADER), SIZE.pack(self._end))

    def _rewrite(self, records: bytes) -> None:
        self._end = FIRST_RECORD + len(records)
        self._size = self._end + SPARE_BYTES
        create_durably(self._path, HEADER + SIZE.pack(self._end) + records + bytes(SPARE_BYTES))


class MetaFile:
    """The vote, and how far a restarted member may apply its log. It fits into one sector, so writes are atomic."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            fsync(path)
            stored = pickle.loads(path.read_bytes())  # noqa: S301 (written by this member)
        except (FileNotFoundError, EOFError, pickle.UnpicklingError):
            stored = {}
        self._exists = bool(stored)
        self.vote = Vote(stored.get("currentTerm", 0), stored.get("votedForNodeId"))
        self.commit_index = int(stored.get("raftCommitIndex", 1))

    def save(self, vote: Vote, commit_index: int) -> None:
        """Only a new vote is synced. Raises `OSError`."""
        if (vote, commit_index) == (self.vote, self.commit_index):
            return
        stored = {"currentTerm": vote.term, "votedForNodeId": vote.candidate, "raftCommitIndex": commit_index}
        content = pickle.dumps(stored, 2).ljust(SECTOR, b"\0")
        if self._exists:
            overwrite(self._path, 0, content, sync=vote != self.vote)
        else:
            create_durably(self._path, content)
        self._exists = True
        self.vote = vote
        self.commit_index = commit_index


class DurableLog:
    """Implements `pysyncobj.journal.Journal`. Only `wait_until_saved` waits for the disk."""

    def __init__(self, path: str) -> None:
        self._journal = JournalFile(Path(path))
        self._meta = MetaFile(Path(f"{path}.meta"))
        self._entries = list(self._journal.entries)
        self._vote = self._meta.vote
        self._commit_index = min(self._meta.commit_index, self._entries[-1][1]) if self._entries else 1
        self._changed = threading.Event()
        self._saved = threading.Condition()
        self._destroyed = False
        self._save_started: float | None = None
        self._last_save_seconds = 0.0
        self._busy_since: float | None = None
        self._error = ""
        threading.Thread(target=self._keep_saving, name="raft log", daemon=True).start()

    # --- What is durable ---

    @property
    def synced_index(self) -> int:
        """The log is durable up to this index; 0 while a truncation is being saved."""
        saved = self._journal.entries
        return saved[-1][1] if saved and self.entry_at(saved[-1][1]) == saved[-1] else 0

    @property
    def is_vote_saved(self) -> bool:
        return self._vote == self._meta.vote

    @property
    def save_seconds(self) -> float:
        """How long the disk has recently taken."""
        started = self._save_started
        return max(self._last_save_seconds, 0.0 if started is None else time.monotonic() - started)

    @property
    def failure(self) -> str:
        """Why the log is not being saved, or ""."""
        since = self._busy_since
        if since is not None and (seconds := time.monotonic() - since) > HUNG_AFTER:
            return f"a write has been waiting for the disk for {seconds:.0f} s"
        return self._error

    def entry_at(self, index: int) -> Entry | None:
        offset = index - self._entries[0][1] if self._entries else -1
        return self._entries[offset] if 0 <= offset < len(self._entries) else None

    def wait_until_saved(self, timeout: float) -> None:
        with self._saved:
            self._saved.wait_for(
                lambda: self.is_vote_saved and self.synced_index == self._entries[-1][1], timeout
            )

    # --- The writer ---

    def _keep_saving(self) -> None:
        while self._changed.wait() and not self._destroyed:
            self._changed.clear()
            self._busy_since = time.monotonic()
            try:
                self._save()
            except Exception as error:  # noqa: BLE001 (the thread must outlive any failure)
                if not self._error:
                    logger.error("could not write the Raft log, so this member confirms nothing: %s", error)  # noqa: TRY400
                self._error = f"could not write the log: {describe_error(error)}"
                time.sleep(RETRY_INTERVAL)
                self._changed.set()
            else:
                self._error = ""
            self._busy_since = None

    def _save(self) -> None:
        """The commit index and the vote are read around the entries, so that they are valid for those."""
        commit_index = self._commit_index
        entries = list(self._entries)
        vote = self._vote
        if not entries:  # pysyncobj is replacing them with those of a snapshot
            return
        if vote != self._meta.vote or entries != self._journal.entries:
            self._save_started = time.monotonic()
            self._meta.save(vote, self._meta.commit_index)
            self._journal.save(entries)
            self._last_save_seconds = time.monotonic() - self._save_started
            self._save_started = None
            with self._saved:
                self._saved.notify_all()
        self._meta.save(vote, min(commit_index, entries[-1][1]))

    # --- pysyncobj's interface ---

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, position: int | slice) -> Entry | list[Entry]:
        return self._entries[position]

    def add(self, command: bytes, index: int, term: int) -> None:
        self._entries.append((command, index, term))
        self._changed.set()

    def clear(self) -> None:
        self._entries = []

    def deleteEntriesFrom(self, position: int) -> None:
        """Only the entries that follow cause a write: a leader may send the same ones again."""
        self._entries = self._entries[:position]

    def deleteEntriesTo(self, position: int) -> None:
        self._entries = self._entries[position:]
        self._changed.set()

    def setRaftCommitIndex(self, index: int) -> None:
        self._commit_index = index

    def getRaftCommitIndex(self) -> int:
        return self._commit_index

    def setCurrentTerm(self, term: int, candidate: str | None) -> None:
        self._vote = Vote(term, candidate)
        self._changed.set()

    def getCurrentTerm(self) -> int:
        return self._vote.term

    def getVotedForNodeId(self) -> str | None:
        return self._vote.candidate

    def onOneSecondTimer(self) -> None:
        self._changed.set()

    def _destroy(self) -> None:
        self._destroyed = True
        self._changed.set()
