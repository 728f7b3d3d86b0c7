"""A node gives up a WAL segment only when the repositories have the same one."""

import os
import threading
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
from tests.fakes.agent_host import STANZA, configure, data, records_in, segment, write_wal

from kbpg.on_host.backup import cluster, host, uploader
from kbpg.on_host.backup.repository import Repo
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.backup.spool import Spool, ready_files
from kbpg.on_host.protocol import AgentError

REPO, NAME = Repo(1, STANZA), segment(5, 2)


@pytest.fixture
def spool(archive, monkeypatch):
    """The spool of a node whose primary is writing segment 9 of timeline 2."""

    def execute(query, parameters=()):
        row = (
            (True,)
            if "advisory" in query
            else (segment(9, 2), [each.name for each in ready_files(host.DATA)])
        )
        return SimpleNamespace(fetchall=lambda: [row])

    data(host.DATA)
    monkeypatch.setattr(cluster, "connect", lambda address: nullcontext(SimpleNamespace(execute=execute)))
    return Spool(STANZA)


def make_ready():
    write_wal(host.DATA / "pg_wal" / NAME, b"ours")
    (status := host.DATA / f"pg_wal/archive_status/{NAME}.ready").touch()
    os.utime(status, (0, 0))


def sync(*, primary):
    (found := uploader.Uploader(1)).sync(REPO, primary=primary)
    uploader.clean_spool()
    return found


def archived():
    sources = WalSources(STANZA)
    sources.add_repositories([REPO])
    return sources.catalog.segments


@pytest.mark.parametrize("repositories", [1, 2])
def test_a_spooled_segment_stays_until_every_repository_has_it(spool, archive, repositories):
    configure(repositories=repositories)
    os.utime(write_wal(spool.path("spool", NAME), b"ours"), (0, 0))
    sync(primary=False)
    assert records_in(archive / NAME) == b"ours"
    assert len(spool.files()) == repositories - 1


@pytest.mark.parametrize("name", [segment(5), segment(9, 2), segment(5, 3)])
def test_a_leftover_is_set_aside(spool, archive, monkeypatch, name):
    monkeypatch.setattr(uploader, "SPOOL_GRACE", -1)
    write_wal(archive / segment(5), b"theirs")
    write_wal(spool.path("spool", name), b"leftover")
    assert not sync(primary=False).conflicts
    assert [records_in(each) for each in spool.files("set-aside")] == [b"leftover"]
    assert [records_in(each) for each in archive.iterdir()] == [b"theirs"]


@pytest.mark.parametrize(("content", "released"), [(None, False), (b"ours", True), (b"theirs", False)])
def test_a_replica_keeps_a_segment_until_the_same_one_is_archived(spool, archive, content, released):
    make_ready()
    if content:
        write_wal(archive / NAME, content)
    sync(primary=False)
    assert spool.is_stored(NAME, 1) is released


@pytest.mark.parametrize("on_server", [False, True])
def test_a_conflict_is_a_gap_until_it_is_repaired(spool, archive, monkeypatch, on_server):
    settings = replace(host.settings(), streamed=int(on_server))
    monkeypatch.setattr(host, "settings", lambda: settings)
    make_ready()
    write_wal(archive / NAME, b"theirs")
    assert sync(primary=True).conflicts == {NAME}
    assert archived() == set()
    result = uploader.repair_conflicts()
    assert (result.segments, len(result.on_server)) == ([NAME], on_server)
    if on_server:
        (archive / NAME).unlink()
    assert not sync(primary=True).conflicts
    assert records_in(archive / NAME) == b"ours"
    assert [records_in(each) for each in spool.files("set-aside")] == [b"theirs"]
    assert archived() == {NAME}


def test_the_agent_leaves_a_backlog_to_an_archive_command_that_is_uploading(spool):
    make_ready()
    with REPO.upload_lock():
        sync(primary=True)
    assert archived() == set()
    sync(primary=True)
    assert archived() == {NAME}


def test_only_the_files_of_a_batch_that_were_accepted_leave_the_spool(spool, monkeypatch):
    first, rejected, accepted = (segment(number, 2) for number in (5, 6, 7))
    for name in (first, rejected, accepted):
        os.utime(write_wal(spool.path("spool", name)), (0, 0))

    both_started = threading.Barrier(2, timeout=30)

    def push(repo, path, *options):
        if path.name != first:
            both_started.wait()
        if path.name == rejected:
            raise AgentError("the repository is full")

    monkeypatch.setattr(Repo, "push", push)
    with pytest.raises(AgentError, match="is full"):
        sync(primary=False)
    uploader.clean_spool()
    assert [each.name for each in spool.files()] == [rejected]
