"""Moving and removing data directories."""

import shutil
import subprocess

import pytest
from tests.fakes.agent_host import STAMP, data
from tests.fakes.shell_answers import answers_of

from kbpg.on_host.backup import cluster, datadirs, host, promotion
from kbpg.on_host.protocol import AgentError
from kbpg.services.data_directory import DataFact


def test_a_copy_is_swapped_in_and_out(disk):
    live, copy = data(host.DATA, whose="own"), data(disk / "copy-restored", whose="copy")
    for _ in range(2):
        datadirs.swap_copy_into_pgdata("restored", STAMP)
        assert (live / "whose").read_text() == "copy"
        assert (live / host.ARCHIVE_HOLD_FILE).exists()
    for _ in range(2):
        datadirs.revert_copy_swap("restored", STAMP)
        assert (live / "whose").read_text() == "own"
    assert (copy / "whose").read_text() == "copy"
    assert not (live / host.ARCHIVE_HOLD_FILE).exists()
    assert (copy / host.ARCHIVE_HOLD_FILE).exists(), "Patroni may be starting it, and it must not archive"


def test_nothing_is_removed_without_a_primary(disk, members):
    data(host.DATA)
    kept, copy = data(disk / f"pgdata.before-{STAMP}"), data(disk / "copy-restored")
    members[0]["state"] = "stopped"
    with pytest.raises(AgentError, match="no primary"):
        datadirs.discard_set_aside_data("pgdata.before")
    with pytest.raises(AgentError, match="no primary"):
        datadirs.delete_copy_if_primary_runs(copy)
    assert kept.exists()
    assert copy.exists()


def test_live_data_and_another_clusters_data_are_never_removed(disk):
    live, other = data(host.DATA), data(disk / f"pgdata.before-{STAMP}", identifier=78)
    with pytest.raises(AgentError, match="another cluster"):
        datadirs.discard_set_aside_data("pgdata.before")
    with pytest.raises(AgentError, match="not a copy"):
        datadirs.force_delete_copy(live)
    assert sorted(disk.iterdir()) == [live, other]


@pytest.mark.external
@pytest.mark.parametrize("prefix", ["pgdata.before", "pgdata.replica"])
@pytest.mark.parametrize("removed", ["global", "PG_VERSION"])
def test_an_interrupted_discard_is_finished(disk, members, monkeypatch, prefix, removed):
    live, old = data(host.DATA, whose="own"), data(disk / f"{prefix}-{STAMP}")

    def lose_power(directory):
        if directory.exists():
            subprocess.run(["rm", "-r", directory / removed], check=True)
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", lose_power)
        with pytest.raises(KeyboardInterrupt):
            datadirs.discard_set_aside_data(prefix)
    assert not old.exists(), "an undo must not find it"
    datadirs.revert_copy_swap("restored", STAMP)
    assert (live / "whose").read_text() == "own"
    assert datadirs.discard_set_aside_data(prefix) == []
    (left,) = datadirs.interrupted_discards()
    members[0]["state"] = "stopped"
    if removed == "PG_VERSION":  # it still has its control file
        with pytest.raises(AgentError, match="no primary"):
            datadirs.delete_copy_if_primary_runs(left)
        members[0]["state"] = "running"
    datadirs.delete_copy_if_primary_runs(left)
    assert list(disk.iterdir()) == [live]


def test_incomplete_data_is_discarded_once_there_is_a_primary(disk, members):
    data(host.DATA)
    (half := disk / f"pgdata.before-{STAMP}").mkdir()
    members[0]["state"] = "stopped"
    with pytest.raises(AgentError, match="no primary"):
        datadirs.discard_set_aside_data("pgdata.before")
    members[0]["state"] = "running"
    assert datadirs.discard_set_aside_data("pgdata.before") == [half.name]
    assert not half.exists()


def test_a_placeholder_stands_in_for_a_vacated_replica(disk, members, monkeypatch):
    (data(host.DATA, whose="own") / "postmaster.pid").touch()  # left by a power loss
    with monkeypatch.context() as patch:
        patch.setattr(cluster, "local_status", lambda: cluster.LocalStatus(False, 1, 0))
        with pytest.raises(AgentError, match="still running"):
            datadirs.add_placeholder(vacate=True)
    for _ in range(2):
        datadirs.add_placeholder(vacate=True)
        assert datadirs.is_placeholder()
        assert host.control_data(host.DATA).identifier == 77
        assert (disk / "copy-vacated/whose").read_text() == "own"
    members[0]["state"] = "stopped"
    with pytest.raises(AgentError, match="no primary"):
        datadirs.remove_placeholder()
    assert datadirs.is_placeholder()
    members[0]["state"] = "running"
    for _ in range(2):
        datadirs.remove_placeholder()
        assert list(disk.iterdir()) == []


@pytest.mark.external
def test_agent_and_controller_agree_on_what_is_a_placeholder(disk):
    def found():
        fact = DataFact(str(disk))
        return datadirs.is_placeholder(), fact.parse(answers_of([fact])[fact.key]).is_placeholder

    assert found() == (False, False)
    data(host.DATA)
    datadirs.add_placeholder(vacate=False)
    assert found() == (False, False), "there is a clone already"
    host.DATA.rename(disk / f"pgdata.before-{STAMP}")
    datadirs.add_placeholder(vacate=False)
    assert found() == (True, True)
    assert host.control_data(host.DATA).identifier == 77


def test_the_old_primarys_data_replaces_an_unfinished_clone(disk):
    data(disk / f"pgdata.before-{STAMP}", whose="own")
    (host.DATA / "base").mkdir(parents=True)
    for _ in range(2):
        datadirs.reinstate_old_primary_data(STAMP)
        assert (host.DATA / "whose").read_text() == "own"


@pytest.mark.parametrize("name", ["../pgdata", "a b", "", "before-x", "before-2026/.."])
def test_the_name_of_a_copy_is_not_a_path(name):
    with pytest.raises(AgentError, match="not the name of a copy"):
        datadirs.copy_path(name)


def test_a_copy_gets_the_history_files_that_it_lacks(disk):
    for name, timelines in {"pgdata": (2, 3), "copy": (2,)}.items():
        wal = data(disk / name) / "pg_wal"
        for file in (f"{name:0>24}", *(f"{each:08X}.history" for each in timelines)):
            (wal / file).write_text(name)
    datadirs.add_history_files(disk / "copy")
    found = {path.name: path.read_text() for path in disk.glob("copy/pg_wal/0*")}
    assert found == {"00000002.history": "copy", "00000003.history": "pgdata", f"{'copy':0>24}": "copy"}


@pytest.mark.parametrize(
    ("status", "removed"),
    [
        (cluster.LocalStatus(primary=False, timeline=3, lsn=1), True),
        (cluster.LocalStatus(primary=False, timeline=0, lsn=1), False),
        (cluster.LocalStatus(primary=True, timeline=3, lsn=1), False),
        (None, False),
    ],
    ids=["streaming", "recovering", "copy before its cutover", "stopped"],
)
def test_only_a_streaming_replica_drops_the_markers_of_a_restore(disk, monkeypatch, status, removed):
    markers = [data(host.DATA) / host.ARCHIVE_HOLD_FILE, host.DATA / promotion.SUSPENDED_JOBS_FILE]
    for marker in markers:
        marker.touch()
    monkeypatch.setattr(cluster, "local_status", lambda: status)
    promotion.remove_inherited_markers()
    assert [marker.exists() for marker in markers] == [not removed] * 2


def test_a_pg_control_of_zeros_neither_changes_the_stanza_nor_stays_for_ever(disk):
    stanza = host.own_stanza()
    for directory in (host.DATA, disk / f"pgdata.before-{STAMP}"):
        (data(directory) / "global" / "pg_control").write_bytes(bytes(8192))
    assert host.own_stanza() == stanza
    assert datadirs.discard_set_aside_data("pgdata.before") == [f"pgdata.before-{STAMP}"]
