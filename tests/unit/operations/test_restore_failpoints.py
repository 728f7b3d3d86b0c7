"""A restore that is killed in any phase is finished or rolled back, and loses no acknowledged commit."""

import subprocess
from dataclasses import replace

import pytest
from tests.fakes.agent_host import STAMP
from tests.fakes.failpoints import every_phase
from tests.fakes.restore_simulation import RestoreSimulation

from kbpg.capabilities.backup.operations import restore, restore_copy, restore_undo
from kbpg.capabilities.backup.operations.restore_copy import CopyRequest
from kbpg.capabilities.backup.operations.restore_resume import resolve_interrupted_restore
from kbpg.capabilities.backup.operations.restore_undo import discard_pre_restore_data, prepare_undo
from kbpg.capabilities.backup.services.restore_state import RestorePhase
from kbpg.common.errors import HostError, Refused
from kbpg.common.local import load_host_script
from kbpg.on_host.backup.planner import Target
from kbpg.services.patroni import StreamingReplica
from kbpg.services.state_file import RESTORE_STATE

pytestmark = pytest.mark.external


def phases(first, last):
    order = list(RestorePhase)
    return order[order.index(first) : order.index(last) + 1]


IRREVERSIBLE = phases(RestorePhase.RESUME_CLIENTS, RestorePhase.CLEAN_UP)
FAILURES = {RestorePhase.ROLL_BACK: {"take-place"}, RestorePhase.ABANDON: {"take-place", "give-back"}}


@pytest.fixture
def cluster(monkeypatch, tmp_path, clock):
    return RestoreSimulation(monkeypatch, tmp_path)


def run_restore(cluster, database=""):
    runtime, request = cluster.runtime(), CopyRequest("latest", Target("latest"), database)
    copy = restore_copy.restore_or_reuse_copy(runtime, request, pytest.fail, print)
    if database:
        restore_copy.load_partial_restore(runtime, copy, request)
    else:
        restore.cut_over(runtime, copy.change)


def assert_serves(cluster, *histories):
    """Clients have seen these histories, and the last one has automatic failover and all its replicas."""
    assert cluster.served == list(histories)
    assert not cluster.paused
    cluster.assert_replicas_stream()


def assert_keeps_only(cluster, history):
    ((name, data),) = cluster.other_directories().items()
    assert "/pgdata.before-" in name
    assert data == (history, cluster.acknowledged[history])
    assert cluster.hosts_with(RESTORE_STATE) == []


def resume_and_check(cluster, phase):
    resolve_interrupted_restore(cluster.runtime())
    if phase not in IRREVERSIBLE:
        assert_serves(cluster, "original")
        run_restore(cluster)
    assert_serves(cluster, "original", "restored")
    assert_keeps_only(cluster, "original")
    assert cluster.jobs.count("restore") == 1, "the copy was not reused"


@every_phase(RestorePhase)
def test_killed_restore(cluster, phase):
    cluster.failing = FAILURES.get(phase, set())
    with cluster.killed_at(phase):
        run_restore(cluster, "app" if phase is RestorePhase.LOAD else "")
    cluster.failing = set()
    resume_and_check(cluster, phase)


@pytest.mark.parametrize("phase", [RestorePhase.PAUSE_CLIENTS, RestorePhase.STOP_PRIMARY])
def test_killed_restore_that_the_guard_has_rolled_back(cluster, phase):
    with cluster.killed_at(phase):
        run_restore(cluster)
    cluster.run_cutover_guard()
    resume_and_check(cluster, phase)


def test_the_primary_is_not_stopped_once_the_guard_has_rolled_back(cluster, monkeypatch):
    with monkeypatch.context() as suspended:
        suspended.setattr(restore, "checkpoint", lambda *_: cluster.run_cutover_guard())
        with pytest.raises(HostError, match="lost contact with the cutover guard"):
            run_restore(cluster)
    assert not any("pg_ctl stop" in argv[-1] for argv in cluster.hosts["db-1"].journal)
    resume_and_check(cluster, RestorePhase.STOP_PRIMARY)


def test_the_copy_is_not_started_once_the_guard_has_resumed_patroni(cluster, monkeypatch):
    host = cluster.hosts["db-3"]
    start_background = host.start_background

    def start_and_suspend(*arguments, **options):
        guard = start_background(*arguments, **options)
        cluster.run_cutover_guard()
        return guard

    with monkeypatch.context() as suspended:
        suspended.setattr(host, "start_background", start_and_suspend)
        with pytest.raises(HostError, match="lost contact with the cutover guard"):
            run_restore(cluster)
    assert not any("pg_ctl stop" in argv[-1] for argv in host.journal)
    resume_and_check(cluster, RestorePhase.START_COPY)


@pytest.mark.parametrize(("standbys", "is_suspended"), [(["db-3"], True), (["db-2", "db-3"], False)])
def test_commits_do_not_wait_while_the_copy_replaces_the_only_standby(
    cluster, monkeypatch, standbys, is_suspended
):
    replicas = tuple(StreamingReplica(name, "streaming", "quorum") for name in standbys)
    status = cluster.status
    monkeypatch.setattr(cluster, "status", lambda host: replace(status(host), replicas=replicas))
    suspensions = []
    cluster.simulate(restore, allow_single_copy=lambda *_: suspensions.append("db-3" in cluster.running))
    with cluster.killed_at(RestorePhase.PAUSE_CLIENTS):
        run_restore(cluster)
    assert suspensions == ([True] if is_suspended else [])


def test_the_guard_script_confirms_each_request_until_it_is_dismissed():
    argv = ["sh", "-c", load_host_script("cutover-guard.sh"), "guard", "60"]
    ran = subprocess.run(argv, input=".?.?d", capture_output=True, text=True, check=True)
    assert ran.stdout.split() == ["kbpg-copy:guarded", "kbpg-copy:confirmed", "kbpg-copy:confirmed"]


@pytest.mark.parametrize("phase", phases(RestorePhase.RESUME_CLIENTS, RestorePhase.RESUME_PATRONI))
def test_commits_on_the_copy_survive_a_kill_followed_by_a_crash_of_the_copy(cluster, phase):
    with cluster.killed_at(phase):
        run_restore(cluster)
    cluster.stop("db-3")
    resume_and_check(cluster, phase)


def test_a_copy_that_has_served_is_not_rolled_back_while_its_volume_is_missing(cluster):
    with cluster.killed_at(RestorePhase.RESUME_CLIENTS):
        run_restore(cluster)
    cluster.stop("db-3")
    cluster.unmounted = {"db-3"}
    with pytest.raises(Refused, match="db-3 may have restored data"):
        resolve_interrupted_restore(cluster.runtime())
    cluster.unmounted = set()
    resume_and_check(cluster, RestorePhase.RESUME_CLIENTS)


def test_a_missing_volume_may_hide_the_data_from_before_a_restore(cluster, monkeypatch):
    monkeypatch.setattr(restore_undo, "hosts_with_placeholder", lambda runtime: [])
    cluster.unmounted = {"db-2"}
    with pytest.raises(Refused, match="db-2 may have the data from before the last restore"):
        prepare_undo(cluster.runtime())
    discard_pre_restore_data(cluster.runtime())
    assert any("db-2 has kept is not removed" in text for text in cluster.said)


@pytest.mark.parametrize("phase", phases(RestorePhase.PREPARE_COPY, RestorePhase.CLEAN_UP))
def test_killed_undo_keeps_both_histories(cluster, phase):
    run_restore(cluster)
    with cluster.killed_at(phase):
        restore.cut_over(cluster.runtime(), prepare_undo(cluster.runtime()))
    resolve_interrupted_restore(cluster.runtime())
    histories = ["original", "restored", "original"] if phase in IRREVERSIBLE else ["original", "restored"]
    assert_serves(cluster, *histories)
    assert_keeps_only(cluster, histories[-2])


def test_abandoned_restore_ends_only_its_own_pause_while_the_host_of_the_copy_is_down(cluster):
    cluster.failing = FAILURES[RestorePhase.ABANDON]
    with cluster.killed_at(RestorePhase.ABANDON):
        run_restore(cluster)
    del cluster.hosts["db-3"]
    resolve_interrupted_restore(cluster.runtime())
    assert not cluster.paused
    cluster.paused = True
    resolve_interrupted_restore(cluster.runtime())
    assert cluster.paused


RELEASED_FILES = {
    "1d8b9d5": '{"leaving": "db-1", "to": "db-3", "name": "restored", "stamp": "STAMP", "timeline": 1, '
    '"stage": "STAGE"}\n',
    "60160ab": '{"leaving": "db-1", "to": "db-3", "name": "restored", "stamp": "STAMP", "timeline": 1, '
    '"stage": "STAGE", "new_timeline": 2}\n',
}


@pytest.mark.parametrize("release", RELEASED_FILES)
@pytest.mark.parametrize(
    ("phase", "stage"),
    [
        (RestorePhase.PREPARE_COPY, "copying"),
        (RestorePhase.STOP_PRIMARY, "changing"),
        (RestorePhase.RESUME_CLIENTS, "changing"),
        (RestorePhase.CLEAN_UP, "serving"),
    ],
)
def test_state_file_of_an_earlier_release_resumes(cluster, release, phase, stage):
    with cluster.killed_at(phase):
        run_restore(cluster)
    cluster.put_state_file(
        "restore.json", RELEASED_FILES[release].replace("STAMP", STAMP).replace("STAGE", stage)
    )
    resume_and_check(cluster, phase)
