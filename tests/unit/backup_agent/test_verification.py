"""Damage in a repository is found at a bounded cost, and restores, backups and expiry take it into account."""

import base64
import time
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
from tests.fakes.agent_host import SIZE, STANZA, at, backup, data, history, segment, write_wal

from kbpg.on_host.backup import backups, cluster, host, info_files, restoring, verification
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.file_checks import SAMPLE
from kbpg.on_host.backup.messages import LatestCommit, RestoreCopy, RestoreGoal
from kbpg.on_host.backup.planner import Target
from kbpg.on_host.backup.repository import ArchivedFile, PgBackRestError, Repo
from kbpg.on_host.backup.spool import Spool
from kbpg.on_host.backup.verdict import BACKUPS
from kbpg.on_host.backup.verifier import INTERVALS, Verifier
from kbpg.on_host.protocol import AgentError

REPO = Repo(1, STANZA)
PRIMARY = LocalStatus(True, 1, 9 * SIZE)
WAL = f"archive/{STANZA}/16-1/{segment(0)[:16]}"
DENIED = PgBackRestError(41, "ERROR: [041]: unable to open file 'x' for read: [13] Permission denied")
MANIFEST = b"""[backup:option]
option-compress-type="zst"

[target:file]
pg_data/backup_label={"repo-size":20,"size":258}
pg_data/base/5/1={"bi":1,"bim":5,"repo-size":30,"size":7249920}
pg_data/base/5/2={"bni":1,"bno":10,"repo-size":30,"size":24576}
pg_data/base/5/3={"bni":1,"size":10}
pg_data/base/5/4={"bni":2,"reference":"other","size":8192}
pg_data/base/5/5={"size":0}
%b
[backrest]
backrest-checksum="2ebc"
"""


class Storage:
    """The full backups b1 and b3, the incremental b5, and WAL up to segment 8. Backup bN needs segment N."""

    def __init__(self):
        self.backups, self.reads, self.errors = [], [], {}
        self.files = {f"{WAL}/{segment(number)}": b"wal" for number in range(1, 9)}
        self.last_archived = segment(8)
        self.add_backup(1)
        self.add_backup(3)
        self.add_backup(5, kind="incremental", references=("b3",))

    def add_backup(self, number, tables=0, **more):
        self.backups.append(backup(number, number * SIZE + 100, **more))
        files = {
            "backup.manifest": MANIFEST % b"".join(b't%d={"size":1}\n' % each for each in range(tables)),
            "pg_data/backup_label.zst": bytes(20),
            "pg_data/base/5/1.pgbi": bytes(30),
            "bundle/1": bytes(40),
            **{f"t{each}.zst": b"x" for each in range(tables)},
        }
        self.files |= {f"backup/{STANZA}/b{number}/{name}": content for name, content in files.items()}

    def damage(self, part, change=None):
        """Delete the files with this in their path, cut them to a length, or let reading them raise an error."""
        for path in [each for each in self.files if part in each]:
            if change is None:
                del self.files[path]
            elif isinstance(change, int):
                self.files[path] = self.files[path][:change]
            else:
                self.errors[path] = change

    def list_tree(self, directory):
        return {
            path.removeprefix(f"{directory}/"): ArchivedFile(path, 0, "", len(content))
            for path, content in self.files.items()
            if path.startswith(f"{directory}/")
        }

    def list_files(self, directory, recurse=False):
        return {path.rpartition("/")[2]: file for path, file in self.list_tree(directory).items()}

    def is_empty(self, directory):
        return not self.list_tree(directory)

    def read(self, file, raw=False):
        self.reads.append(file.path)
        if file.path in self.errors:
            raise self.errors[file.path]
        return self.files[file.path]

    def read_lines(self, file, raw=False):
        yield from self.read(file).splitlines(keepends=True)

    def execute(self, query):
        return SimpleNamespace(fetchall=lambda: [(self.last_archived,)])


@pytest.fixture
def storage(disk, monkeypatch):
    found = Storage()
    data(host.DATA)
    for name in ("list_tree", "list_files", "is_empty", "read", "read_lines"):
        monkeypatch.setattr(Repo, name, getattr(found, name))
    monkeypatch.setattr(Repo, "backups", lambda repo: list(found.backups))
    monkeypatch.setattr(Repo, "push_marker", lambda *_: None)
    monkeypatch.setattr(cluster, "local_status", lambda: PRIMARY)
    monkeypatch.setattr(cluster, "connect", lambda: nullcontext(found))
    return found


def verify(*, reread=False):
    return verification.verify_and_store(REPO, reread=reread)


@pytest.mark.parametrize(
    ("part", "change", "incomplete", "problem"),
    [
        ("/b3/", None, "b3 b5", "b3/backup.manifest is missing; the newest usable backup is b1"),
        ("/b3/bundle", 39, "b3 b5", "b3/bundle/1 has 39 of 40 bytes"),
        ("/b5/pg_data/base", None, "b5", "1.pgbi is missing"),
        ("/b5/backup.manifest", 42, "b5", "is corrupt"),
        ("/b5/pg_data/backup_label", DENIED, "b5", "Permission denied"),
        (segment(5), None, "b5", "is missing"),
        (segment(5), 0, "b5", "is empty"),
        (segment(7), None, "", "cannot reach the latest commit"),
        (segment(7), DENIED, "", "cannot reach the latest commit"),
        (segment(3), None, "b3", None),
        ("/b1/", None, "b1", None),
    ],
)
def test_damage_counts_until_a_newer_backup_replaces_it(storage, part, change, incomplete, problem):
    assert verify().problem is None
    storage.damage(part, change)
    for verdict in (verify(reread=True), verify()):
        assert list(verdict.incomplete) == incomplete.split()
        assert problem in verdict.problem if problem else verdict.problem is None
    storage.add_backup(8)
    assert verify().problem is None


def test_a_repository_that_does_not_respond_is_not_damaged(storage):
    storage.damage("/b5/", AgentError("no response within 30 s"))
    verdict = verify()
    assert (verdict.problem, verdict.incomplete, verdict.obstacle) == (None, {}, "no response within 30 s")


def test_losing_all_backups_differs_from_having_none_yet(storage):
    taken, storage.backups = storage.backups, []
    assert verify().obstacle
    storage.backups = taken
    verify()
    storage.backups = []
    assert verify().problem == verify().problem == "its backups have disappeared"


def test_an_expiry_a_running_backup_and_waiting_wal_are_no_damage(storage, monkeypatch):
    def expire(repo):
        storage.damage("/b1/")
        storage.backups = storage.backups[-2:]
        return storage.list_files(WAL)

    monkeypatch.setattr(Repo, "list_wal_archive", expire)
    storage.files[f"backup/{STANZA}/b9/bundle/1"] = b""
    storage.damage(segment(7))
    write_wal(host.DATA / "pg_wal" / segment(7))
    verdict = verify()
    assert (verdict.problem, verdict.obstacle, verdict.incomplete) == (None, None, {})


def test_a_sample_is_read_and_unchanged_files_only_once_a_day(storage, monkeypatch):
    storage.add_backup(8, tables=2000)
    verify()
    count = len(storage.reads)
    assert sum("/b8/" in path for path in storage.reads) == SAMPLE + 1
    verify()
    assert len(storage.reads) == count
    tomorrow = time.time() + verification.REREAD_AFTER
    monkeypatch.setattr(time, "time", lambda: tomorrow)
    verify()
    assert len(storage.reads) == 2 * count
    storage.damage("/b8/t1999.")
    assert "t1999.zst is missing" in verify().problem


@pytest.mark.parametrize(
    ("last", "local", "expected"),
    [
        (segment(8), None, "ok"),
        (segment(9), None, "failed"),
        (None, f"pgdata/pg_wal/archive_status/{segment(9)}.done", "failed"),
        (segment(9), f".archive/77/spool/{segment(9)}", "unknown"),
        (segment(9, 2), None, "unknown"),
        (None, None, "unknown"),
    ],
)
def test_the_last_archived_segment_must_be_in_the_repository(storage, disk, last, local, expected):
    storage.last_archived = last
    if local:
        write_wal(disk / local)
    verdict = verification.verify_last_segment(REPO, PRIMARY).verdict
    assert (bool(verdict.problem), bool(verdict.obstacle)) == (expected == "failed", expected == "unknown")


def test_only_the_primary_verifies_periodically(storage, clock):
    verifier = Verifier(1, lambda: None)
    verifier.tick(PRIMARY)
    storage.damage("/b5/")
    verifier.tick(PRIMARY)
    assert verification.read_record(REPO, BACKUPS).verdict.problem is None
    clock.now += INTERVALS[BACKUPS]
    verifier.tick(PRIMARY)
    assert verification.read_record(REPO, BACKUPS).verdict.problem
    verifier.tick(replace(PRIMARY, primary=False))
    assert verification.read_record(REPO, BACKUPS) is None


def test_a_lost_timeline_history_is_uploaded_again(storage):
    (host.DATA / "pg_wal/00000002.history").write_text(history(2, (1, 9 * SIZE)).text())
    Verifier(1, lambda: None).tick(replace(PRIMARY, timeline=2))
    assert [each.name for each in Spool(STANZA).files()] == ["00000002.history"]


def goal(**target):
    now = LatestCommit(1, 8 * SIZE, at(9).isoformat(), 9 * SIZE, segment(8))
    return RestoreGoal(text="", target=Target(**target), now=now)


def test_a_restore_uses_a_damaged_backup_only_as_a_last_resort(storage):
    storage.damage("/b3/")
    planned = restoring.plan_restore(goal(allow_damaged=True))
    assert (planned.plan.backup, len(planned.skipped)) == ("b1", 2)
    with pytest.raises(AgentError, match="b5 is damaged"):
        restoring.plan_restore(goal(kind="backup", value="b5"))
    storage.damage("/b1/")
    with pytest.raises(AgentError, match="has damaged files; --allow-damaged"):
        restoring.plan_restore(goal())
    assert restoring.plan_restore(goal(allow_damaged=True)).plan.backup == "b5"


@pytest.mark.parametrize(
    ("error", "expected"),
    [("[029]: zst error", ["b5", "b3", "b1"]), ("[064]: No space left on device", ["b5"])],
)
def test_a_restore_that_meets_damage_tries_the_older_backups(storage, monkeypatch, error, expected):
    tried = []

    def recover(copy, sources, plan, progress):
        tried.append(plan.backup)
        raise PgBackRestError(1, f"ERROR: {error}")

    monkeypatch.setattr(restoring, "recover", recover)
    with pytest.raises(AgentError, match=error[7:]):
        restoring.run_restore(RestoreCopy.as_planned(goal(), restoring.plan_restore(goal())))
    assert tried == expected


def test_no_backup_builds_on_a_damaged_one_and_the_intact_one_does_not_expire(storage, monkeypatch):
    kinds = []
    monkeypatch.setattr(backups, "_run_backup", lambda repo, kind, progress: kinds.append(kind))
    storage.damage("/b3/bundle")
    backups.take_backup(REPO, "incr")
    assert kinds == ["full"]
    assert backups.expire(REPO, keep_full=1) == []


@pytest.mark.parametrize(("failed", "kind"), [("b1", "incr"), ("b3", "full"), ("b5", "full")])
def test_no_backup_builds_on_one_that_failed_its_restore_test(storage, monkeypatch, failed, kind):
    kinds = []
    monkeypatch.setattr(backups, "_run_backup", lambda repo, kind, progress: kinds.append(kind))
    monkeypatch.setattr(backups, "apply_retention", lambda repo, before: [])
    storage.backups = [
        replace(each, damaged="a page") if each.label == failed else each for each in storage.backups
    ]
    backups.take_backup(REPO, "incr")
    assert kinds == [kind]


@pytest.mark.parametrize(
    ("part", "change", "lost"),
    [
        ("archive.info", None, ["archive"]),
        ("backup.info", 5, ["backup"]),
        (".info.copy", None, []),
        pytest.param(STANZA, None, [], id="an empty repository"),
        pytest.param(".info", PgBackRestError(95, "ERROR: [095]: unable to flush"), [], id="another key"),
    ],
)
def test_each_host_has_copies_of_the_info_files(storage, monkeypatch, part, change, lost):
    content = b'backrest-checksum="1"'
    for kind in info_files.KINDS:
        storage.files |= {f"{kind}/{STANZA}/{kind}.info{suffix}": content for suffix in ("", ".copy")}
    monkeypatch.setattr(Repo, "read", lambda repo, file, raw: storage.files[file.path])
    info_files.save_copies(REPO)
    storage.damage(part, change)
    info_files.save_copies(REPO)
    found = {each.kind: base64.b64decode(each.content) for each in info_files.find_lost(REPO)}
    assert found == dict.fromkeys(lost, content)
