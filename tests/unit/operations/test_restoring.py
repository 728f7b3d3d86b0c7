"""Restore cutover: when it is refused, rolled back or finished, and what it leaves behind."""

import json
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.restore_modules import patch_restore
from tests.fakes.small_cluster import context, looking

from kbpg.capabilities.backup.operations import (
    restore,
    restore_copy,
    restore_finish,
    restore_resume,
    restore_rollback,
    restore_stop,
    restore_undo,
)
from kbpg.capabilities.backup.services.restore_state import (
    COPY,
    COPYING,
    CUTTING_OVER,
    SERVING,
    Cutover,
    restore_progress,
)
from kbpg.common.errors import HostError, Refused
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.transport.host import Output
from kbpg.operations.patroni_pause import PauseObservation
from kbpg.services.data_directory import DataFact
from kbpg.services.layout import host_paths
from kbpg.services.patroni import ClusterFact, Member, NodeFact, NodeStatus
from kbpg.services.sql_facts import RolesFact
from kbpg.services.state_file import RESTORE_STATE

CHANGE = Cutover("db-1", "db-2", COPY, "20261224T000000Z", timeline=1)


@pytest.fixture(autouse=True)
def correct_owners(monkeypatch):
    patch_restore(monkeypatch, "repair_service_file_owners", lambda runtime: None)


def test_a_discarded_copy_is_removed_once_there_is_a_primary_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise it would use disk space, and this host would never run a restore test again."""
    asked: list[str] = []

    def ask(host: Any, request: Any) -> bool:
        asked.append(request.command)
        if request.command == "remove" and asked.count("remove") < 3:
            raise HostError(host.name, "backup: copy-restored stays: nobody leads the cluster")
        return False

    patch_restore(monkeypatch, "call_agent", ask)
    host = FakeHost("db-2")
    host.programs["docker"] = lambda host, words, stdin: Output(0, "", "")
    host.programs["rm"] = host.programs["sh"] = host.programs["docker"]
    # The replica's data was not removed
    host.answers[DataFact] = lambda host, question: Output(0, "/data/pgdata\n16\n77\n0\n")
    runtime = make_cluster_runtime(context(), {"db-2": host}, FakeHost("here"))
    restore_copy.discard_copy(runtime, "db-2")
    assert asked == ["remove", "remove", "remove"]


@pytest.mark.external
@pytest.mark.parametrize(
    ("container", "moved", "error"),
    [
        ("echo stopped", True, ""),  # though a power cut has left postmaster.pid
        ("echo runs", False, "PostgreSQL is still running\n"),
        ("echo 'it is gone' >&2; exit 1", False, "it is gone\n"),
    ],
)
def test_data_of_a_running_server_is_not_moved_aside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, container: str, moved: bool, error: str
) -> None:
    data, stamp, docker = tmp_path / "data/pgdata", "20261224T120000Z", tmp_path / "docker"
    data.mkdir(parents=True)
    (data / "postmaster.pid").touch()
    docker.write_text(f"#!/bin/sh\n{container}\n")
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    for _ in range(2):  # a killed run is repeated
        done = subprocess.run(
            restore_stop.move_data_aside_command(str(data), stamp),
            capture_output=True,
            text=True,
            check=False,
        )
        assert (done.returncode == 0, done.stderr) == (moved, error)
        there = [each.name for each in data.parent.iterdir()]
        assert there == [f"pgdata.before-{stamp}" if moved else "pgdata"]


@pytest.mark.external
def test_only_a_postgresql_process_is_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a power loss, the PID in postmaster.pid may belong to another process, which a signal would kill."""
    (tmp_path / "postgres").symlink_to(shutil.which("sleep") or "")
    (tmp_path / "pg_ctl").write_text("#!/bin/sh\necho stops\n")
    (tmp_path / "pg_ctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("PGDATA", str(tmp_path))
    for program, code, said in (("sleep", 1, "PostgreSQL is not running\n"), ("postgres", 0, "stops\n")):
        with subprocess.Popen([program, "60"]) as process:
            (tmp_path / "postmaster.pid").write_text(f"{process.pid}\n")
            words = restore_stop.stop_postgres_command("fast")[3:]
            done = subprocess.run(words, capture_output=True, text=True, check=False)
            process.kill()
        assert (done.returncode, done.stdout + done.stderr) == (code, said)


def noting(*names: str) -> dict[str, FakeHost]:
    """Return db hosts that store state files."""
    hosts = {name: FakeHost(name) for name in names}
    for host in hosts.values():
        host.run(["mkdir", "-p", "/opt/keybuzz/kbpg"])
    return hosts


def stages(hosts: dict[str, FakeHost]) -> dict[str, str]:
    """Return the restore's stage according to each host's state file."""
    path = RESTORE_STATE.path(context())
    return {
        name: Cutover(**json.loads(host.files[path].content)).stage
        for name, host in hosts.items()
        if path in host.files
    }


# --- There was a failover after the copy was made -


@pytest.mark.parametrize(
    "seen",
    [
        [("db-2", 2)],  # the copy's host is the primary now
        [("db-3", 2)],
        [("db-1", 3)],  # it became the primary again after another node
        [("db-1", 1), ("db-3", 2)],  # just before Patroni was paused
    ],
)
@pytest.mark.parametrize("name", [COPY, "before-20261223T000000Z"])
def test_cutover_is_refused_if_the_primary_changed_since_the_copy(
    monkeypatch: pytest.MonkeyPatch, seen: list[tuple[str, int]], name: str
) -> None:
    """The copy and the cluster may then both be on timeline 2."""
    done: list[str] = []
    answers = iter(seen)
    patch_restore(monkeypatch, "_prepare_copy_for_cutover", lambda runtime, change: change)
    patch_restore(monkeypatch, "current_primary", lambda runtime: next(answers))

    def pause(site: Any) -> PauseObservation:
        done.append("pause")
        return PauseObservation(paused=True, changed=True, confirmed=(), silent={})

    monkeypatch.setattr(restore.patroni_pause, "pause", pause)
    monkeypatch.setattr(restore.patroni_pause, "resume", lambda runtime: done.append("resume"))
    hosts = noting("db-1", "db-2", "db-3")
    hosts["db-2"].programs["sh"] = lambda *_: Output(0, "intact\n")
    runtime = make_cluster_runtime(context(), hosts, FakeHost("here"), lambda place, text: None)
    with pytest.raises(Refused, match="the primary has changed since the copy was made") as caught:
        restore.cut_over(runtime, replace(CHANGE, name=name))
    assert caught.value.hint == "run the same command again"
    assert done == (["pause", "resume"] if len(seen) > 1 else [])
    assert stages(hosts) == (dict.fromkeys(hosts, COPYING) if name == COPY else {})


def test_undo_records_the_primary_from_before_its_preparation(monkeypatch: pytest.MonkeyPatch) -> None:
    leading = [("db-1", 4)]
    patch_restore(monkeypatch, "current_primary", lambda runtime: leading[-1])
    patch_restore(monkeypatch, "require_volumes_mounted", lambda *_: None)
    patch_restore(monkeypatch, "list_pre_restore_data", lambda runtime: {"db-2": ["20261223T000000Z"]})
    patch_restore(monkeypatch, "discard_pending_copy", lambda runtime: leading.append(("db-3", 5)))
    runtime = make_cluster_runtime(context(), noting("db-2"), FakeHost("here"), lambda place, text: None)
    change = restore_undo.prepare_undo(runtime)
    assert (change.leaving, change.timeline) == ("db-1", 4)
    assert (change.to, change.name) == ("db-2", "before-20261223T000000Z")


# --- The copy has been primary


@pytest.mark.external
@pytest.mark.parametrize(
    ("there", "said"),
    [
        (["pgdata/PG_VERSION", "copy-restored"], "beside"),
        (["pgdata.replica-S", "copy-restored"], ""),  # the cutover was in progress
        (["pgdata.replica-S", "pgdata/PG_VERSION", "pgdata/archive.hold"], "instead"),
        (["pgdata.replica-S", "pgdata/PG_VERSION"], "led"),
        (["pgdata/PG_VERSION"], ""),
    ],
)
def test_copy_location_shows_whether_it_has_been_primary(tmp_path: Path, there: list[str], said: str) -> None:
    for each in there:
        (tmp_path / each).mkdir(parents=True)
    runtime = make_cluster_runtime(context(), {}, FakeHost("here"), lambda place, text: None)
    command = restore_rollback.copy_location_command(runtime, replace(CHANGE, stamp="S"))
    command = command.replace(host_paths(context()).data_mount, str(tmp_path))
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == said


@pytest.mark.external
@pytest.mark.parametrize(("place", "acts"), [("led", False), ("", True)])
def test_guard_does_not_roll_back_a_copy_that_has_been_primary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str, acts: bool
) -> None:
    """The lock may be free at that moment, but the copy has commits all the same."""
    (tmp_path / "docker").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/asked\n')
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    words = ["1", COPY, "S", "0", f"echo {place}"]
    subprocess.run(
        ["sh", "-c", restore_rollback._GUARD_SCRIPT, "guard", *words], stdin=subprocess.DEVNULL, check=True
    )
    asked = (tmp_path / "asked").read_text() if (tmp_path / "asked").exists() else ""
    assert ("give-back" in asked) == ("pg_ctl stop" in asked) == acts


@pytest.mark.parametrize(("stage", "place"), [(SERVING, ""), (CUTTING_OVER, "led")])
def test_data_that_has_been_primary_is_not_rolled_back(stage: str, place: str) -> None:
    """This holds even if it no longer has the lock, whether or not another host has taken over."""
    host = FakeHost("db-2")
    host.programs["sh"] = lambda host, words, stdin: Output(0, f"{place}\n")
    runtime = make_cluster_runtime(context(), {"db-2": host}, FakeHost("here"), lambda place, text: None)
    assert not restore_rollback.roll_back_cutover(runtime, replace(CHANGE, stage=stage))
    assert [words[0] for words in host.journal] == ([] if stage == SERVING else ["sh"])


@pytest.mark.parametrize(("waited", "stage"), [({"px-1": 1.9}, SERVING), ({}, CUTTING_OVER)])
def test_cutover_is_not_rolled_back_after_clients_resume(
    monkeypatch: pytest.MonkeyPatch, waited: dict[str, float], stage: str
) -> None:
    def take_lead(site: Any, change: Cutover, done: restore.CutoverResult, guard: Any) -> None:
        done.waited.update(waited)
        raise HostError("db-2", "the SSH connection was lost")

    seen: list[str] = []
    for name in ("_pause_patroni_for_cutover", "_start_copy", "checkpoint", "allow_single_copy"):
        patch_restore(monkeypatch, name, lambda runtime, _: None)
    patch_restore(monkeypatch, "_prepare_copy_for_cutover", lambda runtime, change: change)
    patch_restore(monkeypatch, "_apply_step_collecting_failures", lambda *_: {})
    patch_restore(monkeypatch, "_switch_clients_to_copy", take_lead)
    patch_restore(monkeypatch, "roll_back_cutover", lambda runtime, change: seen.append(change.stage))
    runtime = make_cluster_runtime(context(), noting("db-2"), FakeHost("here"), lambda place, text: None)
    with pytest.raises(HostError, match="was lost"):
        restore.cut_over(runtime, CHANGE)
    assert seen == [stage]


@pytest.mark.parametrize(
    ("place", "aside", "leads", "found"),
    [
        ("instead", True, False, True),
        ("instead", True, True, False),
        ("instead", False, False, False),  # the old primary can get its data back
        ("beside", True, False, False),
    ],
)
def test_a_copy_whose_host_failed_as_it_took_the_lock_may_have_commits(
    monkeypatch: pytest.MonkeyPatch, place: str, aside: bool, leads: bool, found: bool
) -> None:
    def leader(site: Any) -> str:
        if leads:
            return "db-3"
        raise Refused("nobody")

    patch_restore(monkeypatch, "find_primary", leader)
    hosts = noting("db-1", "db-2")
    hosts["db-1"].programs["test"] = lambda host, words, stdin: Output(int(not aside), "")
    hosts["db-2"].programs["sh"] = lambda host, words, stdin: Output(0, place)
    runtime = make_cluster_runtime(context(), hosts, FakeHost("here"), lambda place, text: None)
    assert restore_resume._copy_may_have_been_primary(runtime, CHANGE) == found


def test_restored_data_is_started_before_patroni_is_resumed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A paused Patroni starts nothing after a power loss, and once resumed it might choose the original data."""
    asked: list[str] = []
    status = NodeStatus("stopped", "replica", 2, "4", "7", False, True, False, ())
    key = NodeFact(context().inventory.ports.patroni).key
    runtime = looking(noting("db-1", "db-2"), context(), lambda name: {key: status})
    patch_restore(monkeypatch, "call_agent", lambda host, request: "/restart" in asked)
    patch_restore(monkeypatch, "request_restart", lambda runtime, seconds: asked.append("/restart"))
    assert restore_resume._ensure_restored_primary(runtime, CHANGE) == "db-2"
    assert asked == ["/restart"]


@pytest.mark.parametrize("cloned", [True, False])
def test_every_host_records_the_serving_stage_before_patroni_is_resumed(
    monkeypatch: pytest.MonkeyPatch, cloned: bool
) -> None:
    """Patroni is resumed later. A host that is the primary or a replica of the restored data by then is not
    stopped.
    """
    hosts = noting("db-1", "db-2", "db-3")
    known: list[dict[str, str]] = []
    hosts["db-1"].programs["sh"] = lambda host, words, stdin: Output(
        int("PG_VERSION" in words[1] and not cloned), ""
    )
    hosts["db-1"].programs["docker"] = lambda host, words, stdin: Output(0, "")
    patch_restore(monkeypatch, "call_agent", lambda host, request: None)
    patch_restore(monkeypatch, "add_placeholder_if_disk_full", lambda runtime, host, like: False)
    monkeypatch.setattr(restore.patroni_pause, "resume", lambda runtime: known.append(stages(hosts)))
    patch_restore(monkeypatch, "await_replicas", lambda runtime: None)
    patch_restore(monkeypatch, "restart_pending_replicas", lambda runtime: None)
    restore_finish.finish_cutover(
        make_cluster_runtime(context(), hosts, FakeHost("here"), lambda place, text: None), CHANGE
    )
    assert known == [dict.fromkeys(hosts, SERVING)]
    assert any("pg_ctl stop" in " ".join(words) for words in hosts["db-1"].journal) != cloned
    assert stages(hosts) == {}


def test_a_copy_that_could_not_be_removed_stays_recorded(
    clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = noting("db-2")
    hosts["db-2"].programs["docker"] = lambda *_: Output(1, "", "the cluster has no primary")
    patch_restore(monkeypatch, "has_placeholder", lambda runtime, host: False)
    runtime = make_cluster_runtime(context(), hosts, FakeHost("here"), lambda place, text: None)
    restore_progress(runtime, CHANGE).record(stage=COPYING)
    restore_copy.discard_copy(runtime, "db-2")
    assert stages(hosts) == {"db-2": COPYING}


def test_a_copy_gets_the_live_verifiers_and_needs_a_new_timeline() -> None:
    hosts, roles = noting("db-1", "db-2"), {}
    hosts["db-2"].programs["docker"] = lambda host, words, stdin: (
        roles.update(json.loads(stdin)) or Output(0, "2")
    )
    live = {RolesFact(context().superuser_login()).key: {"kb_app": {"verifier": "current"}}}
    runtime = looking(hosts, context(), lambda name: live)
    assert restore._prepare_copy_for_cutover(runtime, CHANGE).new_timeline == 2
    assert roles["kb_app"]["verifier"] == "current"
    assert roles["kb_admin"]["verifier"].startswith("SCRAM-SHA-256$")
    with pytest.raises(Refused, match="would reuse timeline 2"):
        restore._prepare_copy_for_cutover(runtime, replace(CHANGE, timeline=2))


# --- Trouble on one node


@pytest.mark.parametrize(
    ("broken", "set_aside", "stopped", "finished"),
    [("db-3", True, False, True), ("db-1", True, False, False), ("db-1", False, True, False)],
)
def test_a_failing_agent_does_not_leave_patroni_paused(monkeypatch, broken, set_aside, stopped, finished):
    hosts, resumed, said = noting("db-1", "db-2", "db-3"), [], []
    denied = Output(1, "", "[Errno 13] Permission denied: '/data/.archive/7'")
    replies = {"keep-for-undo": '"marker"', "discard": "[]"}

    def docker(host, words, stdin):
        if "python3" not in words:
            return Output(0, "")
        return denied if host.name == broken else Output(0, replies.get(words[5], ""))

    for host in hosts.values():
        host.programs["docker"] = docker
    hosts["db-1"].programs["sh"] = lambda host, words, stdin: Output(int("PG_VERSION" in words[1]), "")
    hosts["db-1"].programs["test"] = lambda *_: Output(int(not set_aside), "")
    monkeypatch.setattr(restore.patroni_pause, "resume", resumed.append)
    for name in ("add_placeholder_if_disk_full", "await_replicas", "restart_pending_replicas"):
        patch_restore(monkeypatch, name, lambda *_: None)
    runtime = make_cluster_runtime(context(), hosts, FakeHost("here"), lambda place, text: said.append(text))
    try:
        restore_finish.finish_cutover(runtime, replace(CHANGE, new_timeline=2))
    except HostError as error:
        said.append(error.message)
    assert resumed
    assert f'{broken}: could not access "/data/.archive/7": Permission denied' in said[-1]
    assert any(tuple(words[:2]) == ("docker", "stop") for words in hosts["db-1"].journal) == stopped
    assert (not stages(hosts)) == finished


@pytest.mark.parametrize(
    ("name", "leader", "resumes"),
    [(COPY, "db-1", True), (COPY, "db-2", False), ("before-20261223T000000Z", "db-1", False)],
)
def test_patroni_is_resumed_without_the_copys_host_unless_it_has_unique_data(
    monkeypatch, name, leader, resumes
):
    hosts, resumed, port = noting("db-1", "db-3"), [], context().inventory.ports.patroni
    answers = {
        NodeFact(port).key: NodeStatus(
            "running", "primary", 1, "4", "7", False, True, False, (), name="db-1"
        ),
        ClusterFact(port).key: (Member(leader, "leader", "running", "", 0),),
    }
    for host in hosts.values():
        host.programs["docker"] = lambda *_: Output(0, "")
    monkeypatch.setattr(restore.patroni_pause, "resume", lambda runtime: resumed.append(stages(hosts)))
    with pytest.raises(HostError, match="is unreachable"):
        restore_resume._finish_or_roll_back(
            looking(hosts, context(), lambda _: answers), replace(CHANGE, name=name)
        )
    assert resumed == [dict.fromkeys(hosts, "abandoning")] * resumes
