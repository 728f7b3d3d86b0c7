"""Reinitializing a replica: the order of steps, the recheck before its data is moved, and the need for a primary."""

import socket
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import pytest
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context, looking
from tests.fakes.steps import ALL_STEPS

from kbpg.capabilities.backup.operations import reinit as from_backup
from kbpg.cluster.patroni_change import PatroniRefused
from kbpg.cluster.replicas import ReplicaInspector
from kbpg.common.errors import CommandFailed, CommandTimeout, HostError, NotConverged, Refused
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.health import repair as acts
from kbpg.health.finding import Action, Repair
from kbpg.on_host.backup.messages import ReplicaRestore
from kbpg.operations import reinit
from kbpg.operations.reinit import (
    reinitialize,
    reinitialize_keeping_old_data,
    restart_patroni,
    start_container,
)
from kbpg.services.consensus import consensus_store
from kbpg.services.data_directory import DataState
from kbpg.services.docker import DB_CONTAINERS, ContainersFact
from kbpg.services.files import FileState
from kbpg.services.layout import host_paths
from kbpg.services.machine import Disk
from kbpg.services.missing_data import data_volumes_fact
from kbpg.services.node_work import Activity, NodeWork, NodeWorkFact, Process
from kbpg.services.patroni import CLONING_STATE, NodeStatus, StreamingReplica
from kbpg.services.quorum import ConsensusMember
from kbpg.services.state_file import RAFT_REBUILD_STATE
from kbpg.services.volumes import MissingLinkTargetFact

pytestmark = pytest.mark.usefixtures("clock")

CONTEXT = context()
PATHS = host_paths(CONTEXT)
GB = 1 << 30
WHOLE = DataState(PATHS.pgdata, True, "16", "7")
RECORD = '{"cluster": "kb", "system_identifier": "7"}'


@dataclass
class Cluster:
    """db-1 is the primary and db-3 streams. db-2 has broken data, and streams once its container is restarted."""

    leader: str | None = "db-1"
    free: int = 10 * GB
    answers: bool = False
    recovers: bool = True
    silent: bool = False
    rebuilding: str = ""
    """The host that has the state file of an unfinished Raft rebuild."""
    data: DataState = WHOLE
    record: str = RECORD
    missing_volumes: dict[str, str] = field(default_factory=dict)
    missing_target: str | None = None
    started: list[str] = field(default_factory=lambda: [""])
    """The start time of db-2's postmaster at each poll. The last one repeats."""
    hosts: dict[str, FakeHost] = field(default_factory=dict)

    def runtime(self) -> Runtime:
        return looking(self.hosts, CONTEXT, self.seen)

    def seen(self, name: str) -> dict[str, object]:
        watch, host = ReplicaInspector(CONTEXT, "db-2"), self.hosts[name]
        up = self.answers or name != "db-2" or self._started()
        role = "primary" if name == self.leader else "replica"
        replicas = tuple(
            StreamingReplica(n, "streaming", "quorum") for n in DATABASES if n != name and self._streams(n)
        )
        node = NodeStatus("running", role, 1, "4.1.5", "7", False, False, True, replicas)
        if name == "db-2":
            node = replace(node, started=self.started[0])
            self.started = self.started[1:] or self.started
        partners = {f"192.0.2.{n}:7000": True for n in (1, 2, 3) if f"db-{n}" != name}
        raft = ConsensusMember(
            "192.0.2.1:7000", True, 1, 9, 9, partners, f"192.0.2.{name[-1]}:7000", "follower"
        )
        return {
            watch.node.key: node if up else NotKnown("no answer"),
            watch.member.key: raft,
            watch._self.key: ((name != self.leader, "7"),) if up else NotKnown("no answer"),
            watch._space.key: (GB, self.free),
            watch._data.key: self.data,
            data_volumes_fact(CONTEXT).key: self.missing_volumes,
            MissingLinkTargetFact(PATHS.data_mount).key: self.missing_target,
            RAFT_REBUILD_STATE.fact(CONTEXT).key: FileState("0:0", 0o600, "", "{}")
            if name == self.rebuilding
            else None,
            watch._record.key: FileState("0:0", 0o600, "", self.record),
            ContainersFact(("haproxy",)).key: dict(host.containers),
            DB_CONTAINERS.key: NotKnown("Docker is not responding") if self.silent else dict(host.containers),
        }

    def _streams(self, name: str) -> bool:
        return name != "db-2" or (self.recovers and self._started())

    def _started(self) -> bool:
        return ["docker", "start", "patroni"] in self.hosts["db-2"].journal

    def did(self) -> list[str]:
        """Return a description of the operations on db-2."""
        return [" ".join(words[:2]) for words in self.hosts["db-2"].journal]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with socket.create_server(("127.0.0.1", 0)) as postgresql:
        found = Cluster()
        for number, name in enumerate(DATABASES, 1):
            host = with_docker(FakeHost(name, f"192.0.2.{number}"), PATHS.data_mount, PATHS.pgdata)
            host.containers["patroni"] = {"State": {"Status": "running"}}
            host.services["192.0.2.1", 5432] = postgresql.getsockname()
            found.hosts[name] = host
        yield found


def test_data_is_moved_between_stop_and_start_and_kept(cluster: Cluster) -> None:
    said = reinitialize_keeping_old_data(cluster.runtime(), "db-2")
    assert cluster.did() == ["docker stop", "mv -T", "docker start"]
    _, _, old, new = next(words for words in cluster.hosts["db-2"].journal if words[0] == "mv")
    assert old == PATHS.pgdata
    assert new.startswith(f"{PATHS.pgdata}.broken-2")
    assert f"rm -rf {new}" in said
    assert new in cluster.hosts["db-2"].directories
    assert cluster.hosts["db-1"].journal == cluster.hosts["db-3"].journal == []


def test_a_node_is_not_cloned_without_its_volume(cluster: Cluster) -> None:
    cluster.data = DataState(PATHS.pgdata, present=False)
    cluster.missing_volumes = {PATHS.data_mount: "/mnt/data"}
    with pytest.raises(Refused, match="db-2 may have its data on a volume"):
        reinitialize(cluster.runtime(), "db-2")
    assert cluster.did() == []


def test_a_node_is_not_cloned_behind_a_dangling_link(cluster: Cluster) -> None:
    cluster.data = DataState(PATHS.pgdata, present=False)
    cluster.missing_target = "/mnt/data/kbpg-data-1"
    with pytest.raises(Refused, match="has been replaced"):
        reinitialize(cluster.runtime(), "db-2")
    assert cluster.did() == []


def test_data_with_a_damaged_pg_control_is_identified_by_the_ownership_record(cluster: Cluster) -> None:
    cluster.data = DataState(PATHS.pgdata, True, "16", "", readable=False)
    reinitialize_keeping_old_data(cluster.runtime(), "db-2")
    assert cluster.did() == ["docker stop", "mkdir -p", "mv -T", "docker start"]


@pytest.mark.parametrize("record", ["", '{"cluster": "kb"}', '{"cluster": "kb", "system_identifier": "8"}'])
def test_data_with_a_damaged_pg_control_is_kept_without_a_matching_record(
    cluster: Cluster, record: str
) -> None:
    cluster.data, cluster.record = DataState(PATHS.pgdata, True, "16", "", readable=False), record
    with pytest.raises(Refused, match="refusing to replace the data on db-2"):
        reinitialize_keeping_old_data(cluster.runtime(), "db-2")
    assert cluster.did() == []


def test_without_patroni_the_data_is_moved_aside(cluster: Cluster) -> None:
    reinitialize(cluster.runtime(), "db-2")
    assert "mv -T" in cluster.did()


OLD, NEW = "2026-11-29 10:00:00.1+00:00", "2026-11-29 10:00:09.1+00:00"


@pytest.fixture
def asked(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The requests sent to Patroni on db-2, which streams before and after."""
    cluster.answers = True
    cluster.hosts["db-2"].journal.append(["docker", "start", "patroni"])
    words: list[object] = []
    monkeypatch.setattr(reinit, "request_patroni_change", lambda *given: words.append(given[2:]))
    return words


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([OLD, OLD], [OLD, OLD, "", "", NEW]),  # it streams for two more polls, then is cloned
        ([OLD, OLD], [NEW]),
        (["", ""], ["", "", NEW]),  # it had not started, or did not answer
    ],
)
def test_reinit_of_a_streaming_replica_waits_for_the_new_postmaster(
    cluster: Cluster, asked: list[object], before: list[str], after: list[str]
) -> None:
    cluster.started = [*before, *after, "a look too many"]
    assert reinitialize(cluster.runtime(), "db-2") == "db-2 was reinitialized from db-1 and is streaming"
    assert asked == [("POST", "/reinitialize", {"force": False})]
    assert cluster.started == ["a look too many"]


@pytest.mark.parametrize(("rejections", "stopped"), [(1, False), (2, True)])
def test_a_busy_patroni_is_asked_again_or_stopped_but_never_forced(
    cluster, asked, monkeypatch, rejections, stopped
):
    def request(*given):
        asked.append(given[4])
        if len(asked) <= rejections:
            raise PatroniRefused("db-2", "HTTP 503: restarting after failure already in progress")

    monkeypatch.setattr(reinit, "request_patroni_change", request)
    monkeypatch.setattr(Runtime, "poll", lambda *arguments, **options: iter(range(2)))
    monkeypatch.setattr(reinit, "await_streaming", lambda *arguments, **options: None)
    cluster.hosts["db-2"].programs["rm"] = lambda *arguments: Output(0, "", "")
    reinitialize(cluster.runtime(), "db-2")
    assert asked == [{"force": False}] * 2
    commands = [" ".join(each[:2]) for each in cluster.hosts["db-2"].journal[1:]]
    assert commands == ["docker stop", "mv -T", "rm -rf", "docker start"] * stopped


def test_replica_still_running_on_its_old_data_is_an_error(cluster: Cluster, asked: list[object]) -> None:
    cluster.started = [OLD]
    with pytest.raises(NotConverged) as failed:
        reinit.await_streaming(cluster.runtime(), "db-2", seconds=0, former=OLD)
    assert failed.value.message == (
        "db-2 is not streaming yet: Patroni reports `running`, and PostgreSQL is still running on the old data"
    )


@pytest.mark.parametrize("leader", [None, "db-2"])
def test_reinit_is_refused_unless_another_node_is_primary(cluster: Cluster, leader: str | None) -> None:
    cluster.leader, cluster.answers = leader, True
    for act in (reinitialize, reinitialize_keeping_old_data):
        with pytest.raises(Refused) as refused:
            act(cluster.runtime(), "db-2")
        assert "docker stop" in (refused.value.hint or "")
        assert "data that exists only there becomes unavailable" in (refused.value.hint or "")
    assert cluster.did() == []


def test_insufficient_disk_space_is_refused_before_anything_stops(cluster: Cluster) -> None:
    cluster.free = GB
    with pytest.raises(Refused, match="free"):
        reinitialize_keeping_old_data(cluster.runtime(), "db-2")
    assert cluster.did() == []


def test_primary_lost_meanwhile_keeps_the_data_and_restarts_the_node(cluster: Cluster) -> None:
    docker = cluster.hosts["db-2"].programs["docker"]

    def losing(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Any:
        if argv[0] == "stop":
            cluster.leader = None
        return docker(host, argv, stdin)

    cluster.hosts["db-2"].programs["docker"] = losing
    with pytest.raises(Refused, match="no healthy primary"):
        reinitialize_keeping_old_data(cluster.runtime(), "db-2")
    assert cluster.did() == ["docker stop", "docker start"]
    assert PATHS.pgdata in cluster.hosts["db-2"].directories


def failing(cluster: Cluster, *broken: str) -> None:
    """Make these Docker commands time out on db-2."""
    docker = cluster.hosts["db-2"].programs["docker"]

    def run(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Any:
        if argv[0] in broken:
            raise CommandTimeout(host.name, f"`docker {argv[0]}` timed out after 150 s")
        return docker(host, argv, stdin)

    cluster.hosts["db-2"].programs["docker"] = run


def test_stop_timeout_does_not_leave_the_node_stopped(cluster: Cluster) -> None:
    failing(cluster, "stop")
    with pytest.raises(CommandTimeout, match="docker stop"):
        reinitialize_keeping_old_data(cluster.runtime(), "db-2")
    assert cluster.did() == ["docker stop", "docker restart"]
    assert PATHS.pgdata in cluster.hosts["db-2"].directories


def test_failed_start_is_reported_with_the_original_error(cluster: Cluster) -> None:
    failing(cluster, "start")
    cluster.hosts["db-2"].programs["mv"] = lambda host, argv, stdin: Output(1, "", "read-only file system")
    with pytest.raises(CommandFailed, match="mv") as caught:
        reinitialize_keeping_old_data(cluster.runtime(), "db-2")
    assert caught.value.detail[0] == "read-only file system"
    assert caught.value.detail[1].startswith("could not start Patroni again: `docker start` timed out")
    assert "docker start patroni" in caught.value.detail[1]


def test_unresponsive_docker_does_not_hide_the_original_error(cluster: Cluster) -> None:
    def mv(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        cluster.silent = True
        return Output(1, "", "read-only file system")

    cluster.hosts["db-2"].programs["mv"] = mv
    with pytest.raises(CommandFailed, match="mv"):
        reinitialize_keeping_old_data(cluster.runtime(), "db-2")
    assert cluster.did() == ["docker stop", "mv -T", "docker start"]


@pytest.mark.parametrize("act", [reinitialize_keeping_old_data, partial(start_container, name="patroni")])
def test_unresponsive_docker_is_a_host_error(cluster: Cluster, act: Callable[[Runtime, str], str]) -> None:
    cluster.silent = True
    with pytest.raises(HostError, match="db-2: Docker is not responding"):
        act(cluster.runtime(), "db-2")
    assert cluster.did() == []


def own_data(runtime: Runtime, host: str) -> str:
    repair = Repair(
        Action.OWN_DATA, host, "own it", parameters={"path": PATHS.pgdata, "container": "patroni"}
    )
    return acts.perform_repair(acts.RepairContext(runtime, None, ALL_STEPS), repair)


def by_repair(runtime: Runtime, host: str) -> str:
    repair = Repair(Action.START_CONTAINER, host, "start it", parameters={"container": "patroni"})
    return acts.perform_repair(acts.RepairContext(runtime, None, ALL_STEPS), repair)


@pytest.mark.parametrize("noted", DATABASES)
@pytest.mark.parametrize("act", [reinitialize_keeping_old_data, restart_patroni, by_repair, own_data])
def test_patroni_is_not_started_during_an_unfinished_raft_rebuild(
    cluster: Cluster, act: Callable[[Runtime, str], str], noted: str
) -> None:
    """It may still have the old Raft state, and form a second cluster with other nodes that do."""
    cluster.rebuilding = noted
    cluster.hosts["db-2"].containers["patroni"] = {"State": {"Status": "exited"}}
    with pytest.raises(Refused, match=f"a Raft rebuild is unfinished .state file on {noted}") as refused:
        act(cluster.runtime(), "db-2")
    assert refused.value.hint == "kbpg consensus rebuild"
    assert cluster.did() == []


def test_other_containers_start_during_an_unfinished_raft_rebuild(cluster: Cluster) -> None:
    cluster.rebuilding = "db-2"
    cluster.hosts["db-2"].containers["haproxy"] = {"State": {"Status": "exited"}}
    start_container(cluster.runtime(), "db-2", "haproxy")
    assert cluster.did() == ["docker start"]


def test_replica_that_does_not_start_streaming_is_reported_with_its_log(cluster: Cluster) -> None:
    cluster.recovers = False
    with pytest.raises(NotConverged, match="db-2 is not streaming yet") as failed:
        reinit.await_streaming(cluster.runtime(), "db-2", seconds=0)
    assert any("FATAL" in line for line in failed.value.detail)


def test_primary_is_not_restarted(cluster: Cluster) -> None:
    cluster.leader, cluster.answers = "db-2", True
    with pytest.raises(Refused, match="switch over first"):
        restart_patroni(cluster.runtime(), "db-2")
    assert cluster.did() == []


def test_a_replica_is_not_restarted_while_another_voter_has_a_full_disk(cluster, monkeypatch):
    usual, disk = cluster.seen, consensus_store(CONTEXT).disk_fact()
    full = {"db-3": {disk.key: Disk(disk.path, free=0)}}
    monkeypatch.setattr(cluster, "seen", lambda name: usual(name) | full.get(name, {}))
    with pytest.raises(Refused, match="would lose its quorum without db-2"):
        restart_patroni(cluster.runtime(), "db-2")
    assert cluster.did() == []


def test_a_replica_is_restarted_alone(cluster: Cluster) -> None:
    cluster.hosts["db-2"].journal.append(["docker", "start", "patroni"])  # it streams before and after
    restart_patroni(cluster.runtime(), "db-2")
    assert cluster.did() == ["docker start", "docker restart"]


@pytest.mark.parametrize(("is_copying", "requests"), [(True, 0), (False, 1)])
def test_a_running_clone_is_not_started_again(cluster, asked, monkeypatch, clock, is_copying, requests):
    usual = cluster.seen
    node = ReplicaInspector(CONTEXT, "db-2").node.key

    def cloning(name):
        clock.now += 1
        facts = usual(name)
        if name == "db-2":
            facts[node] = replace(facts[node], state=CLONING_STATE)
        return facts | {NodeWorkFact().key: NodeWork((Process(Activity.CLONE, 7, 1),) * is_copying)}

    monkeypatch.setattr(cluster, "seen", cloning)
    monkeypatch.setattr(reinit, "await_streaming", lambda *arguments, **options: None)
    reinitialize(cluster.runtime(), "db-2")
    assert len(asked) == requests


@pytest.mark.parametrize(
    ("statuses", "stalls", "requests", "source"),
    [
        pytest.param(["requested", "running", "done"], False, 1, "backup F", id="restored"),
        pytest.param(["running", "done"], False, 0, "backup F", id="already running"),
        pytest.param(["requested", "failed"], False, 1, "db-1", id="Patroni clones"),
        pytest.param(["requested", "done"], True, 2, "db-1", id="replay stalls"),
    ],
)
def test_reinit_from_a_backup(cluster, asked, monkeypatch, statuses, stalls, requests, source):
    def await_streaming(*arguments, **options):
        if stalls:
            raise NotConverged("db-2 is not streaming yet")

    replies = (ReplicaRestore(status, backup="F") for status in statuses)
    monkeypatch.setattr(from_backup, "require_backups", lambda runtime: None)
    monkeypatch.setattr(from_backup, "call_agent", lambda *arguments: next(replies))
    monkeypatch.setattr(from_backup, "await_streaming", await_streaming)
    monkeypatch.setattr(reinit, "await_streaming", lambda *arguments, **options: None)
    summary = from_backup.reinitialize_from_backup(cluster.runtime(), "db-2")
    assert summary == f"db-2 was reinitialized from {source} and is streaming"
    assert len(asked) == requests


def test_a_backup_replaces_no_data_without_a_primary(cluster, monkeypatch):
    cluster.leader = None
    monkeypatch.setattr(from_backup, "require_backups", lambda runtime: None)
    with pytest.raises(Refused, match="no healthy primary"):
        from_backup.reinitialize_from_backup(cluster.runtime(), "db-2")
    assert cluster.did() == []


def test_a_replica_whose_failed_clone_left_no_data_directory_is_reinitialized(cluster: Cluster) -> None:
    cluster.data = DataState(PATHS.pgdata, False, "", "")
    del cluster.hosts["db-2"].directories[PATHS.pgdata]
    assert "was reinitialized" in reinitialize_keeping_old_data(cluster.runtime(), "db-2")
