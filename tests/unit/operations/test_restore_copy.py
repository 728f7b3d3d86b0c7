"""When a restored copy is made, kept and reused."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from tests.fakes.agent_replies import COMMIT, PLANNED, RESTORED
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context

from kbpg.capabilities.backup.cli.recovery_target import parse_target
from kbpg.capabilities.backup.operations import (
    restore_copy,
)
from kbpg.capabilities.backup.operations.restore_copy import CopyRequest, is_reusable
from kbpg.capabilities.backup.operations.restore_placement import DiskSpace
from kbpg.capabilities.backup.services import agent
from kbpg.capabilities.backup.services.restore_state import COPY, COPYING, Cutover
from kbpg.common.errors import HostError, Refused
from kbpg.common.phases import RecordedProgress
from kbpg.engine.gather import make_cluster_runtime
from kbpg.on_host.backup.messages import ExistingCopy, JobState, RestoreCopy, RestoreGoal, Selection, WalEnd
from kbpg.services.agent_client import AgentFailed

GB, DAY = 1 << 30, 86400
PENDING = Cutover("db-1", "db-3", COPY, "20261224T000000Z", 1, COPYING)


def request(text, database="", part="", **options):
    return CopyRequest(text, parse_target(text, **options), database, part)


def same_plan():
    return PLANNED.plan


def job(text, idle=0, **more):
    """Return a job that took five minutes."""
    goal = RestoreGoal(text=text, target=parse_target(text))
    return ExistingCopy(RestoreCopy.as_planned(goal, PLANNED), 300, idle, JobState(), **more)


@pytest.mark.parametrize(
    ("earlier", "idle", "text", "reused"),
    [
        ("2020-12-24 08:30", DAY, "2020-12-24 09:30+01", True),
        ("2020-12-24 08:30", 0, "2020-12-24 08:31", False),
        ("xid:7", DAY, "xid:7", True),
        ("xid:7", 0, "xid:8", False),
        ("name:release", 0, "name:other", False),
        ("10m", 3600, "10m", True),
        ("10m", 3601, "10m", False),
        ("10m", 0, "11m", False),
    ],
)
def test_a_copy_is_reused_while_its_target_means_the_same(earlier, idle, text, reused):
    assert is_reusable(job(earlier, idle), request(text), same_plan) is reused


@pytest.mark.parametrize("text", ["latest", "name:release"])
def test_a_copy_for_a_moving_target_is_reused_only_if_it_ends_at_the_same_record(text):
    later = replace(PLANNED.plan, lsn=PLANNED.plan.lsn + 8)
    assert is_reusable(job(text, DAY), request(text), same_plan)
    assert not is_reusable(job(text, 0), request(text), lambda: later)


@pytest.mark.parametrize("option", ["exclusive", "allow_damaged"])
def test_other_options_need_another_copy(option):
    assert not is_reusable(job("xid:7"), request("xid:7", **{option: True}), same_plan)


@pytest.mark.parametrize(
    ("database", "part", "reused"),
    [("app", "a.b", True), ("app", "a.c", False), ("app", "", False), ("", "", False)],
)
def test_a_copy_whose_table_was_renamed_serves_only_that_table(database, part, reused):
    earlier = job("xid:7", selection=Selection("app", "a.b", "restored"))
    assert is_reusable(earlier, request("xid:7", database, part), same_plan) is reused


@pytest.fixture
def cluster(monkeypatch):
    """A cluster with the primary db-1. `replies` are the agent's results or errors, `events` what was done."""
    replies = {
        "plan": PLANNED,
        "copy-state": None,
        "start-job": RESTORED,
        "wait-job": RESTORED,
        "remove": None,
        "flush": None,
    }
    found = SimpleNamespace(events=[], replies=replies, pending=None, free=9 * GB, timeline=1)

    def call(host, request, *_):
        command = request.command
        found.events.append(command)
        if isinstance(replies[command], BaseException):
            raise replies[command]
        return replies[command]

    def write(change):
        found.events.append("record")
        found.pending = change

    for module, name, replacement in (
        (agent, "call_agent", call),
        (
            restore_copy,
            "restore_progress",
            lambda runtime, change: RecordedProgress(change, write, print, "stage"),
        ),
        (restore_copy, "pending_restore", lambda runtime: found.pending),
        (restore_copy, "remove_state_files", lambda *_: setattr(found, "pending", None)),
        (restore_copy, "has_placeholder", lambda *_: False),
        (restore_copy, "_await_primary", lambda *_, **__: ("db-1", found.timeline)),
        (
            restore_copy,
            "read_primary_and_replica_disk_space",
            lambda *_: dict.fromkeys(DATABASES, DiskSpace(9 * GB, found.free)),
        ),
        (restore_copy, "commit_and_switch_wal", lambda *_: COMMIT),
        (restore_copy, "_await_wal_received", lambda *_: None),
        (restore_copy, "await_archived", lambda *_: found.events.append("archived")),
        (restore_copy, "replace_data_with_placeholder", lambda *_: found.events.append("vacate")),
    ):
        monkeypatch.setattr(module, name, replacement)
    return found


def make_copy(cluster, text="xid:7"):
    runtime = make_cluster_runtime(
        context(), {name: FakeHost(name) for name in DATABASES}, FakeHost("here"), print
    )
    return restore_copy.restore_or_reuse_copy(
        runtime, request(text), lambda drill_cluster: cluster.events.append("confirm"), print
    )


@pytest.mark.parametrize(
    ("free", "events"), [(9 * GB, ["record"]), (0, ["confirm", "archived", "record", "vacate"])]
)
def test_a_copy_is_recorded_before_anything_changes(cluster, free, events):
    cluster.free = free
    assert make_copy(cluster).change.stage == COPYING
    assert cluster.events == ["plan", *events, "start-job"]


@pytest.mark.parametrize(
    ("error", "kept"),
    [
        (KeyboardInterrupt(), True),
        (HostError("db-3", "the SSH connection was lost"), True),
        (AgentFailed("db-3", "recovery stopped before its target"), False),
    ],
)
def test_only_a_failed_job_discards_the_copy(cluster, error, kept):
    cluster.replies["start-job"] = error
    with pytest.raises(type(error)):
        make_copy(cluster)
    assert bool(cluster.pending) == ("remove" not in cluster.events) == kept


@pytest.mark.parametrize(("timeline", "reused"), [(1, True), (2, False)])
def test_the_same_command_reattaches_unless_there_was_a_failover(cluster, timeline, reused):
    cluster.pending, cluster.replies["copy-state"], cluster.timeline = PENDING, job("xid:7"), timeline
    assert bool(make_copy(cluster).earlier) == ("start-job" not in cluster.events) == reused


def test_a_kept_copy_for_latest_is_replaced_after_a_commit(cluster):
    cluster.pending, cluster.replies["copy-state"] = PENDING, job("latest")
    cluster.replies["plan"] = replace(PLANNED, plan=replace(PLANNED.plan, lsn=PLANNED.plan.lsn + 8))
    assert make_copy(cluster, "latest").earlier is None
    assert cluster.events.index("remove") < cluster.events.index("start-job")


@pytest.mark.parametrize(("newest", "reused"), [(1, True), (2, False)])
def test_without_a_primary_a_kept_copy_is_reused_unless_its_timeline_was_taken(
    cluster, monkeypatch, newest, reused
):
    monkeypatch.setattr(restore_copy, "_await_primary", lambda *_, **__: ("", 0))
    monkeypatch.setattr(restore_copy, "_plan_and_reserve_host", lambda *_: (PENDING, job("xid:7").request))
    cluster.pending = replace(PENDING, leaving="", timeline=0, new_timeline=2)
    cluster.replies |= {"copy-state": job("xid:7"), "end-of-wal": WalEnd(newest, 0)}
    assert bool(make_copy(cluster).earlier) == reused


@pytest.mark.parametrize(
    ("reason", "flushes"), [("there is no backup", 0), ("the WAL archive is missing it", 3)]
)
def test_an_unreachable_target_keeps_the_existing_copy(cluster, reason, flushes):
    cluster.pending = PENDING
    cluster.replies |= {"copy-state": job("xid:7"), "plan": AgentFailed("db-3", reason)}
    with pytest.raises(Refused, match=reason):
        make_copy(cluster, "xid:8")
    assert (cluster.events.count("flush"), cluster.events.count("remove")) == (flushes, 0)
