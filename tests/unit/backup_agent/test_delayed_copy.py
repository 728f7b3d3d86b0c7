"""Copying a paused delayed replica."""

import pytest
from tests.fakes.agent_host import at, backup, configure, data
from tests.fakes.agent_replies import PLANNED

from kbpg.capabilities.backup.operations.restore_copy import CopyRequest, is_reusable
from kbpg.on_host.backup import cluster, datadirs, host, tablespaces
from kbpg.on_host.backup.delayed import PausedReplica
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.backup.messages import ExistingCopy, JobState, RestoreCopy, RestoreGoal
from kbpg.on_host.backup.planner import Target
from kbpg.on_host.protocol import AgentError


@pytest.fixture
def wal(disk, monkeypatch):
    found = {"paused": True, "replayed_location": 0x100, "replayed_timestamp": str(at(5))}
    monkeypatch.setattr(cluster, "node_status", lambda: {"timeline": 1, "xlog": found})
    data(host.DATA)
    return found


def copy(progress=lambda *_: None):
    instance = Instance(datadirs.copy_path(datadirs.RESTORED))
    PausedReplica.read().copy_files(instance, backup(0), progress)
    return instance.path


def test_the_copy_recovers_without_delay_in_tablespaces_of_its_own(wal):
    configure(mounts=("/srv/space",))
    (host.DATA / "postgresql.conf").write_text("recovery_min_apply_delay = '1h'\njit = off\n")
    (host.DATA / "pg_tblspc/9").symlink_to("/srv/space/a")
    ((_, _, live),) = tablespaces.live_directories()
    live.mkdir(parents=True)
    for path in (live / "table", host.DATA / "standby.signal", host.DATA / "pg_wal/segment"):
        path.touch()
    made = copy()
    assert (made / "postgresql.conf").read_text() == "jit = off\n"
    assert [each.name for each in (*made.glob("*.signal"), *made.glob("pg_wal/*"))] == ["recovery.signal"]
    assert not (made / "pg_tblspc/9" / live.name / "table").samefile(live / "table")


@pytest.mark.parametrize("change", [{"paused": False}, {"replayed_location": 0x200}])
def test_replay_during_the_copy_is_an_error(wal, change):
    with pytest.raises(AgentError, match="delayed replica"):
        copy(lambda *_: wal.update(change))


@pytest.mark.parametrize(("kind", "passed", "ahead"), [("time", at(4), at(5)), ("lsn", "0/F0", "0/100")])
def test_a_target_that_it_has_passed_is_refused(wal, kind, passed, ahead):
    PausedReplica.read().require_before(Target(kind, str(ahead)))
    with pytest.raises(AgentError, match="already past"):
        PausedReplica.read().require_before(Target(kind, str(passed)))


def test_its_copy_is_never_reused_for_a_cutover():
    target = Target("xid", "7")
    goal = RestoreGoal(text="", target=target, replica="h5")
    copy = ExistingCopy(RestoreCopy.as_planned(goal, PLANNED), seconds=1, idle=0, load=JobState())
    assert is_reusable(copy, CopyRequest("", target, "shop", "public.a", "h5"), lambda: copy.request.plan)
    assert not is_reusable(copy, CopyRequest("", target), lambda: copy.request.plan)
