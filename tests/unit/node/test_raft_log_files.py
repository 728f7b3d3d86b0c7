"""The files of a Raft member."""

import os

import pytest
from pysyncobj.journal import FileJournal, MetaStorer

from kbpg.on_host.node import raft_log

ENTRIES = [(b"\x01", 1, 0), (b"a" * 700, 2, 1), (b"b", 3, 1)]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "member.journal"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning")
def test_the_files_of_pysyncobj_open_and_remain_readable_for_it(path):
    old = FileJournal(str(path))
    for entry in ENTRIES:
        old.add(*entry)
    old.setRaftCommitIndex(2)
    old.setCurrentTerm(1, "a:1")
    old._destroy()

    log = raft_log.DurableLog(str(path))
    assert (log[:], log.getRaftCommitIndex(), log.getVotedForNodeId()) == (ENTRIES, 2, "a:1")
    log.setCurrentTerm(2, "b:1")
    log.add(b"c", 4, 2)
    log.wait_until_saved(10)
    log._destroy()

    again = FileJournal(str(path))
    assert again[:] == [*ENTRIES, (b"c", 4, 2)]
    assert MetaStorer(f"{path}.meta").getMeta()["votedForNodeId"] == "b:1"
    again._destroy()


@pytest.mark.parametrize("kept", [0, 20, 45, 70, 500])
def test_a_journal_whose_end_was_never_written_keeps_its_whole_entries(path, kept):
    raft_log.JournalFile(path).save(ENTRIES)
    content = path.read_bytes()
    path.write_bytes(content[:kept] + bytes(len(content) - kept))
    journal = raft_log.JournalFile(path)
    assert journal.entries == ENTRIES[: int(kept >= 70)]
    journal.save(ENTRIES)
    assert raft_log.JournalFile(path).entries == ENTRIES


@pytest.mark.parametrize(
    "entries",
    [[*ENTRIES, (b"c", 4, 1)], [*ENTRIES[:2], (b"x", 3, 2)], ENTRIES[1:], [*ENTRIES, (bytes(2 << 20), 4, 1)]],
    ids=["appended", "overwritten", "compacted", "beyond the spare space"],
)
def test_each_sync_leaves_the_old_or_the_new_log_and_the_last_one_the_new(path, monkeypatch, entries):
    journal, on_disk = raft_log.JournalFile(path), []
    journal.save(ENTRIES)
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: on_disk.append(raft_log.decode_journal(path.read_bytes())))
    journal.save(entries)
    assert on_disk == [ENTRIES, entries]


def test_nothing_counts_as_saved_while_the_disk_is_full(path, monkeypatch):
    log = raft_log.DurableLog(str(path))
    log.add(*ENTRIES[0])
    log.wait_until_saved(10)

    def fail(_):
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(os, "fdatasync", fail)
        full.setattr(os, "fsync", fail)
        log.add(*ENTRIES[1])
        log.wait_until_saved(0.2)
        assert log.synced_index == 1
    log.wait_until_saved(10)
    log._destroy()
    assert raft_log.JournalFile(path).entries == ENTRIES[:2]
