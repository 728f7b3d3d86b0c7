"""Resetting a damaged Raft log: only if the other members keep their quorum, and without touching the data."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context, looking

from kbpg.cluster.replicas import ReplicaInspector
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output
from kbpg.health import repair
from kbpg.health.finding import Action, Repair
from kbpg.operations import raft
from kbpg.operations.raft import reset_raft_log
from kbpg.services.checkpointer import NO_DEADLINE
from kbpg.services.consensus import member_addresses
from kbpg.services.data_directory import DataState
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.layout import host_paths
from kbpg.services.patroni import NodeStatus, StreamingReplica
from kbpg.services.quorum import ConsensusMember

CONTEXT = context()
PATHS = host_paths(CONTEXT)
MEMBERS = member_addresses(CONTEXT)
START, STOP = ["docker", "start", "patroni"], ["docker", "stop", "--time", str(NO_DEADLINE), "patroni"]


@dataclass
class Cluster:
    """db-1 is the primary. Patroni on db-2 exits at every start until its Raft directory is moved aside."""

    leader: str = "db-1"
    away: str = ""
    """A member that the others cannot reach."""
    answers: bool = False
    """Whether the member on db-2 always responds."""
    joins: bool = True
    lost_at_stop: bool = False
    """Whether the primary is lost once Patroni on db-2 has been stopped."""
    hosts: dict[str, FakeHost] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for number, name in enumerate(DATABASES, 1):
            host = with_docker(FakeHost(name, f"192.0.2.{number}"), PATHS.raft_dir, PATHS.pgdata)
            host.containers["patroni"] = {"State": {"Status": "restarting"}}
            host.programs["test"] = lambda h, argv, _: Output(0 if argv[1] in h.directories else 1, "")
            self.hosts[name] = host

    def runtime(self) -> Runtime:
        return looking(self.hosts, CONTEXT, self.seen)

    def seen(self, name: str) -> dict[str, object]:
        watch = ReplicaInspector(CONTEXT, "db-2")
        up = name != "db-2" or self.answers or self._started()
        leader = "" if self.lost_at_stop and STOP in self.hosts["db-2"].journal else self.leader
        replicas = tuple(StreamingReplica(n, "streaming", "quorum") for n in DATABASES if n != name)
        role = "primary" if name == leader else "replica"
        node = NodeStatus(
            "running", role, 1, "4.1.5", "7", False, False, True, replicas if role == "primary" else ()
        )
        return {
            watch.node.key: node if up else NotKnown("refused"),
            watch.member.key: self._raft(name) if up else NotKnown("refused"),
            watch._self.key: ((name != leader, "7"),) if up else NotKnown("refused"),
            watch._space.key: (1 << 30, 1 << 33),
            watch._data.key: DataState(PATHS.pgdata, True, "16", "7"),
            watch._record.key: None,
            DB_CONTAINERS.key: dict(self.hosts[name].containers),
        }

    def _started(self) -> bool:
        return START in self.hosts["db-2"].journal and self.joins

    def _raft(self, name: str) -> ConsensusMember:
        gone = {self.away} if self.answers or self._started() else {self.away, "db-2"}
        partners = {MEMBERS[n]: n not in gone for n in DATABASES if n != name}
        return ConsensusMember(MEMBERS[self.leader], True, 1, 9, 9, partners, MEMBERS[name], "follower")

    def done(self) -> list[list[str]]:
        """Return the commands that changed something on db-2."""
        return [words for words in self.hosts["db-2"].journal if words[0] != "test"]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> Cluster:
    monkeypatch.setattr(raft, "directory_timestamp", lambda: "20261129T221500Z")
    return Cluster()


def test_the_log_is_moved_aside_between_stop_and_start_and_kept(cluster: Cluster) -> None:
    aside = f"{PATHS.raft_dir}.before-20261129T221500Z"
    said = reset_raft_log(cluster.runtime(), "db-2")
    assert cluster.done() == [
        STOP,
        ["mv", "-T", PATHS.raft_dir, aside],
        ["install", "-d", "-m", "0700", PATHS.raft_dir],
        ["chown", "999:999", PATHS.raft_dir],
        START,
    ]
    directories = cluster.hosts["db-2"].directories
    assert aside in directories
    assert (directories[PATHS.raft_dir].owner, directories[PATHS.raft_dir].mode) == ("999:999", 0o700)
    assert said.startswith("db-2 has rejoined Raft")
    assert f"rm -rf {aside}" in said
    assert not cluster.hosts["db-1"].journal + cluster.hosts["db-3"].journal


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"answers": True}, "the member is responding"),
        ({"leader": "nobody"}, "there is no primary"),
        ({"away": "db-3"}, "Raft would lose its quorum without db-2"),
    ],
)
def test_reset_is_refused_if_the_log_may_be_needed(
    cluster: Cluster, change: dict[str, Any], reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(MEMBERS, "nobody", "192.0.2.9:7000")
    changed = replace(cluster, **change, hosts={})
    with pytest.raises(Refused, match=reason):
        reset_raft_log(changed.runtime(), "db-2")
    assert changed.done() == []


def test_losing_the_primary_keeps_the_log_and_restarts_patroni(cluster: Cluster) -> None:
    cluster.lost_at_stop = True
    with pytest.raises(Refused, match="there is no primary"):
        reset_raft_log(cluster.runtime(), "db-2")
    assert cluster.done() == [STOP, START]


def test_member_that_does_not_rejoin_times_out(cluster: Cluster, clock: Clock) -> None:
    cluster.joins = False
    with pytest.raises(NotConverged, match=r"timed out after \d+ s waiting for db-2 to rejoin Raft"):
        reset_raft_log(cluster.runtime(), "db-2")


def test_log_stays_moved_if_patroni_cannot_start(cluster: Cluster) -> None:
    docker = cluster.hosts["db-2"].programs["docker"]

    def fails(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        if argv[0] == "start":
            raise HostError("db-2", "no room")
        return docker(host, argv, stdin)

    cluster.hosts["db-2"].programs["docker"] = fails
    with pytest.raises(HostError, match="no room"):
        reset_raft_log(cluster.runtime(), "db-2")
    assert f"{PATHS.raft_dir}.before-20261129T221500Z" in cluster.hosts["db-2"].directories


def test_repair_resets_the_raft_log(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    awaited: list[str] = []
    monkeypatch.setattr(repair, "wait_until_streaming_or_primary", lambda _, host: awaited.append(host))
    bench = repair.RepairContext(cluster.runtime(), None, ())
    said = repair.perform_repair(bench, Repair(Action.RENEW_RAFT_LOG, "db-2", "begin anew"))
    assert said.startswith("db-2 has rejoined Raft")
    assert awaited == ["db-2"]
