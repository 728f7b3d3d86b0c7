"""The order of a Raft rebuild, and resuming an interrupted one. Data directories are never changed."""

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
import yaml
from tests.fakes.clock import Clock
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, context
from tests.unit.operations.test_raft_admin import why_not_rebuild

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import to_plain_text
from kbpg.cli.recovering import consensus as raft_commands
from kbpg.cli.session import Session
from kbpg.cluster.outage.state import Data, Node, Outage, Store, WalPosition
from kbpg.common.errors import HostError, Refused
from kbpg.engine.context import SiblingCluster
from kbpg.engine.facts import Fact, Facts, FactStore, NotKnown
from kbpg.engine.model import Runtime
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.operations import raft
from kbpg.operations.raft import (
    BeforeRebuild,
    RaftRebuildPhase,
    Rebuild,
)
from kbpg.services.consensus import member_addresses
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.files import FileFact, FileState
from kbpg.services.haproxy import HaproxyFact, Server
from kbpg.services.layout import host_paths
from kbpg.services.patroni import NodeFact, NodeStatus, StreamingReplica
from kbpg.services.quorum import Consensus, ConsensusMember
from kbpg.services.raft import RaftFact
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.node import render_patroni_config

CONTEXT = context()
PATHS = host_paths(CONTEXT)
MEMBERS = member_addresses(CONTEXT)
CONFIG = f"{PATHS.patroni_dir}/patroni.yml"
NOTE = f"{PATHS.base}/kbpg/raft-rebuild.json"
POSITIONS = {
    "db-1": WalPosition(2, 10, "7"),
    "db-2": WalPosition(2, 30, "7"),
    "db-3": WalPosition(2, 20, "7"),
}


RECORD = FileState("0:0", 0o600, "", '{"cluster": "kb", "system_identifier": "7"}')
HAPROXY = HaproxyFact(CONTEXT.inventory.ports.stats)
SENDER = RowsFact(CONTEXT.superuser_login(), "WAL sender host", "", live=True).key


def _server(name: str, *, up: bool) -> Server:
    return Server("replicas", name, "UP" if up else "DOWN", "L4TOUT")


@dataclass
class Cluster:
    """Three nodes without a quorum. A node that starts without partners becomes the primary; later ones join it."""

    hosts: dict[str, FakeHost] = field(default_factory=dict)
    journal: list[tuple[str, str]] = field(default_factory=list)
    leader: str = ""
    joined: list[str] = field(default_factory=list)
    dies_after: tuple[str, str] | None = None
    data: dict[str, DataState] = field(default_factory=dict)
    mute: str = ""
    """The host whose Docker is unresponsive."""
    gone: tuple[str, ...] = ()
    """The hosts that are not connected."""
    proxies: Mapping[str, frozenset[str] | None] = field(default_factory=dict)
    """The connected proxies, each with the db hosts that its HAProxy has up, or None if it is unresponsive."""
    senders: Mapping[str, str] = field(default_factory=dict)
    """The addresses from which nodes stream, by node."""
    recorded: tuple[str, ...] = ()
    """The hosts that have recorded the system identifier."""

    def __post_init__(self) -> None:
        for number, name in enumerate(DATABASES, 1):
            host = with_docker(
                FakeHost(name, f"192.0.2.{number}"), PATHS.raft_dir, PATHS.patroni_dir, PATHS.pgdata
            )
            host.directories |= {f"{PATHS.base}/kbpg": host.directories[PATHS.raft_dir]}
            host.containers["patroni"] = {"State": {"Status": "running"}}
            host.programs |= {n: self._noted(n, p) for n, p in host.programs.items()}
            host.programs["test"] = lambda h, argv, _: Output(0 if argv[1] in h.directories else 1, "")
            self.hosts[name] = host

    def _noted(self, name: str, program: Callable[..., Output]) -> Callable[..., Output]:
        def run(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
            did = (host.name, f"{name} {argv[0]}" if name == "docker" else name)
            self.journal.append(did)
            output = program(host, argv, stdin)
            if did[1] == "docker start":
                self._start(host)
            if did == self.dies_after:
                raise HostError(host.name, "killed here")
            return output

        return run

    def _start(self, host: FakeHost) -> None:
        alone = not yaml.safe_load(host.files[CONFIG].content)["raft"]["partner_addrs"]
        assert alone == (not self.leader), "one node starts alone, and it is the first"
        if alone:
            self.leader = host.name
        else:
            self.joined.append(host.name)

    def runtime(self) -> Runtime:
        knowledge = FactStore()

        def look(wanted: Mapping[str, Sequence[Fact[object]]]) -> None:
            for name in wanted.keys() & connected.keys():
                knowledge.put(name, self._seen(name))

        proxies = {name: FakeHost(name, "192.0.2.11") for name in self.proxies}
        connected = {name: host for name, host in (self.hosts | proxies).items() if name not in self.gone}
        return Runtime(
            "cluster",
            connected,
            FakeHost("c"),
            CONTEXT,
            Facts(knowledge, "cluster"),
            look,
            lambda text: None,
        )

    def _seen(self, name: str) -> dict[str, object]:
        if name in self.proxies:
            found = self.proxies[name]
            servers = None if found is None else tuple(_server(n, up=n in found) for n in DATABASES)
            return {HAPROXY.key: servers or NotKnown("no answer")}
        host, up = self.hosts[name], name == self.leader or name in self.joined
        note = host.files.get(NOTE)
        return {
            NodeFact(8008).key: self._node(name) if up else NotKnown("no answer"),
            RaftFact(7000, CREDENTIALS.raft_password).key: self._raft(name) if up else NotKnown("no answer"),
            DataFact(PATHS.data_mount).key: self.data.get(
                name, DataState(PATHS.pgdata, True, system_identifier="7")
            ),
            DB_CONTAINERS.key: NotKnown("no answer") if name == self.mute else dict(host.containers),
            FileFact(NOTE).key: FileState("0:0", 0o600, "", note.content.decode()) if note else None,
            FileFact(f"{PATHS.base}/kbpg/cluster.json").key: RECORD if name in self.recorded else None,
            SENDER: ((self.senders[name],),) if name in self.senders else (),
        }

    def _node(self, name: str) -> NodeStatus:
        leads = name == self.leader
        replicas = (
            tuple(StreamingReplica(each, "streaming", "quorum") for each in self.joined) if leads else ()
        )
        role = "primary" if leads else "replica"
        return NodeStatus("running", role, 3, "4.1.5", "7", False, False, not leads, replicas)

    def _raft(self, name: str) -> ConsensusMember:
        partners = {MEMBERS[each]: True for each in (self.leader, *self.joined) if each != name}
        return ConsensusMember(MEMBERS[self.leader], True, 1, 9, 9, partners, MEMBERS[name], "follower")


NODES = tuple(Node(name, Data.READABLE, position=position) for name, position in POSITIONS.items())
LOST = BeforeRebuild(
    Outage(NODES, Store.NO_QUORUM), Consensus(MEMBERS, {}), dict.fromkeys(DATABASES, "running"), {}
)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> Cluster:
    monkeypatch.setattr(raft, "read_wal_position", lambda _, host: POSITIONS[host.name])
    asked: list[Any] = []
    monkeypatch.setattr(raft, "request_patroni_change", lambda *words: asked.append(words[2:4]))
    return Cluster()


def test_most_advanced_node_starts_alone_and_the_others_join_it(cluster: Cluster) -> None:
    assert Rebuild(cluster.runtime()).run(LOST) == "db-2"
    assert cluster.joined == ["db-1", "db-3"]
    words = [what for _, what in cluster.journal]
    first_start = words.index("docker start")
    assert cluster.journal[first_start] == ("db-2", "docker start")
    assert sorted(words[:first_start]) == sorted(["docker stop", "mv", "install", "chown"] * 3)
    assert "docker stop" not in words[words.index("mv") :]


def test_rebuild_restores_the_full_configuration_and_removes_the_state_file(cluster: Cluster) -> None:
    Rebuild(cluster.runtime()).run(LOST)
    for name, host in cluster.hosts.items():
        assert host.files[CONFIG].content.decode() == render_patroni_config(
            CONTEXT, CONTEXT.inventory.host(name)
        )
        assert (host.files[CONFIG].owner, host.files[CONFIG].mode) == ("999:999", 0o600)
        assert NOTE not in host.files


def test_raft_is_moved_aside_and_data_is_not_touched(cluster: Cluster) -> None:
    Rebuild(cluster.runtime()).run(LOST)
    for host in cluster.hosts.values():
        moves = [words for words in host.journal if words[0] in ("mv", "rm", "install", "chown", "chmod")]
        assert [words[2] for words in moves if words[0] == "mv"] == [PATHS.raft_dir]
        assert not [words for words in moves if PATHS.data_mount in " ".join(words)]
        assert sum(path.startswith(f"{PATHS.raft_dir}.before-") for path in host.directories) == 1
        assert (host.directories[PATHS.raft_dir].owner, host.directories[PATHS.raft_dir].mode) == (
            "999:999",
            0o700,
        )


@pytest.mark.parametrize("what", ["docker stop", "mv", "install", "docker start", "rm"])
@pytest.mark.parametrize("where", DATABASES)
def test_rebuild_killed_at_any_step_is_finished_by_the_next_run(
    cluster: Cluster, what: str, where: str
) -> None:
    cluster.dies_after = (where, what)
    with pytest.raises(HostError, match="killed here"):
        Rebuild(cluster.runtime()).run(LOST)
    cluster.dies_after = None
    for host in cluster.hosts.values():
        notes = [json.loads(file.content)["id"] for path, file in host.files.items() if path == NOTE]
        assert notes or what == "rm"
    before = Rebuild(cluster.runtime()).read_state()
    if what != "rm":
        assert before.started
        assert Rebuild(cluster.runtime()).run(before) == "db-2"
    assert cluster.leader == "db-2"
    assert sorted(cluster.joined) == ["db-1", "db-3"]
    assert {host.files[CONFIG].content.decode() for host in cluster.hosts.values()} == {
        render_patroni_config(CONTEXT, CONTEXT.inventory.host(name)) for name in DATABASES
    }


def assert_resumes(cluster: Cluster) -> None:
    work = Rebuild(cluster.runtime())
    before = work.read_state()
    assert why_not_rebuild(before) is None
    assert (work.run(before), cluster.joined) == ("db-2", ["db-1", "db-3"])
    for name, host in cluster.hosts.items():
        assert host.files[CONFIG].content.decode() == render_patroni_config(
            CONTEXT, CONTEXT.inventory.host(name)
        )
        assert NOTE not in host.files


@every_phase(RaftRebuildPhase)
def test_rebuild_is_resumed_from_every_failpoint(cluster: Cluster, phase: RaftRebuildPhase) -> None:
    with killed_at(phase, cluster.hosts.values()):
        Rebuild(cluster.runtime()).run(LOST)
    released_format = rb'\{"id": "\d{8}T\d{6}Z", "doing": "kbpg consensus rebuild"\}\n'
    assert all(re.fullmatch(released_format, host.files[NOTE].content) for host in cluster.hosts.values())
    assert_resumes(cluster)


def test_state_file_of_the_first_release_is_resumed(cluster: Cluster) -> None:
    for host in cluster.hosts.values():
        host.write(
            NOTE, b'{"id": "20261123T135809Z", "doing": "kbpg raft rebuild"}\n', owner="0:0", mode=0o600
        )
        host.run(["docker", "stop", "patroni"])
    assert_resumes(cluster)


def unreadable(monkeypatch: pytest.MonkeyPatch, *names: str) -> None:
    found = POSITIONS | dict.fromkeys(names, "could not read its WAL position: no pg_control")
    monkeypatch.setattr(raft, "read_wal_position", lambda _, host: found[host.name])


def test_unreadable_data_after_the_stop_aborts_and_restarts_the_containers(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    unreadable(monkeypatch, "db-2")
    monkeypatch.setattr(cluster, "_start", lambda host: None)  # with the partners that they had
    with pytest.raises(Refused, match="db-2 may have commits that the other nodes lack") as caught:
        Rebuild(cluster.runtime()).run(LOST)
    assert "db-2: could not read its WAL position: no pg_control" in caught.value.detail
    assert "no Raft directory was moved; started again: db-1, db-2, db-3" in caught.value.detail
    words = [what for _, what in cluster.journal]
    assert words == ["docker stop"] * 3 + ["docker start", "rm"] * 3
    assert not any(NOTE in host.files for host in cluster.hosts.values())


def test_abort_keeps_stopped_containers_and_an_earlier_state_file(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    unreadable(monkeypatch, "db-2")
    before = replace(LOST, started="20261123T135809Z", states=dict.fromkeys(DATABASES, "exited"))
    with pytest.raises(Refused) as caught:
        Rebuild(cluster.runtime()).run(before)
    assert "no Raft directory was moved; started again: none" in caught.value.detail
    assert all(NOTE in host.files for host in cluster.hosts.values())


def test_excluded_node_stays_stopped_and_the_next_best_becomes_primary(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    unreadable(monkeypatch, "db-2")
    rebuild = Rebuild(cluster.runtime(), ("db-2",))
    assert rebuild.run(rebuild.read_state()) == "db-3"
    assert cluster.joined == ["db-1"]
    assert ("db-2", "docker stop") in cluster.journal


def test_node_that_never_had_data_does_not_block_the_rebuild(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    unreadable(monkeypatch, "db-1")
    cluster.data["db-1"] = DataState(PATHS.pgdata, present=False)
    assert Rebuild(cluster.runtime()).read_state().outage.node("db-1").data is Data.NOT_CREATED
    assert Rebuild(cluster.runtime()).run(LOST) == "db-2"
    assert cluster.joined == ["db-1", "db-3"]


@pytest.mark.parametrize("has_files", [True, False], ids=["data volume", "volume at base_dir"])
def test_node_with_missing_data_must_be_given_up(cluster: Cluster, has_files: bool) -> None:
    cluster.recorded = tuple(name for name in DATABASES if has_files or name != "db-2")
    cluster.data["db-2"] = DataState(PATHS.pgdata, present=False)
    cluster.hosts["db-2"].containers["patroni"]["State"]["Status"] = "exited"
    assert why_not_rebuild(Rebuild(cluster.runtime()).read_state()).hint.endswith(
        "kbpg consensus rebuild --without db-2"
    )

    rebuild = Rebuild(cluster.runtime(), ("db-2",))
    before = rebuild.read_state()
    assert why_not_rebuild(before) is None
    assert rebuild.run(before) == "db-3"
    assert cluster.joined == ["db-1"]
    assert ("db-2", "docker stop") in cluster.journal
    assert (CONFIG in cluster.hosts["db-2"].files) is has_files


def test_host_with_unresponsive_docker_is_reported_and_can_be_excluded(cluster: Cluster) -> None:
    cluster.mute = "db-3"
    seen = Rebuild(cluster.runtime()).read_state()
    assert seen.states == {"db-1": "running", "db-2": "running", "db-3": "unknown"}
    assert seen.outage.node("db-3").problem == "could not read its WAL position: Docker is not responding"
    assert "--without db-3" in why_not_rebuild(seen).message
    work = Rebuild(cluster.runtime(), ("db-3",))
    before = work.read_state()
    assert why_not_rebuild(before) is None
    assert "stop Patroni and PostgreSQL on db-1, db-2" in to_plain_text(
        raft_commands.format_rebuild_plan(before)
    )
    assert work.run(before) == "db-2"
    assert cluster.joined == ["db-1"]
    assert cluster.hosts["db-3"].journal == []


def test_docker_failure_during_the_rebuild_is_a_host_error(cluster: Cluster) -> None:
    before, cluster.mute = Rebuild(cluster.runtime()).read_state(), "db-3"
    with pytest.raises(HostError, match="db-3: Docker is not responding") as caught:
        Rebuild(cluster.runtime()).run(before)
    assert caught.value.hint == "run the same command again to resume"


def ordered(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, meanwhile: Callable[[], None]) -> None:
    """Run the command, and call `meanwhile` during the confirmation prompt."""

    @contextmanager
    def working(*_: object, **__: object) -> Iterator[Session]:
        yield Session(CONTEXT, None, cluster.hosts, FakeHost(), None)

    monkeypatch.setattr("kbpg.cli.session_setup.open_session_with_spinner", working)
    monkeypatch.setattr("kbpg.cli.session_setup.runtime_for_session", lambda *_: cluster.runtime())
    monkeypatch.setattr(raft_commands, "_require_confirmation_word", lambda console: meanwhile())
    raft_commands.rebuild_store(Options(capabilities=CAPABILITIES), ())


def test_quorum_restored_before_confirmation_refuses_the_rebuild(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def back() -> None:
        cluster.leader, cluster.joined = "db-1", ["db-2", "db-3"]

    with pytest.raises(Refused, match="cannot rebuild Raft: it has a quorum"):
        ordered(cluster, monkeypatch, back)
    assert cluster.journal == []


def test_primary_lost_before_confirmation_refuses_the_rebuild(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.dies_after = ("db-2", "docker start")
    with pytest.raises(HostError, match="killed here"):
        Rebuild(cluster.runtime()).run(LOST)
    cluster.journal.clear()

    def dies() -> None:
        cluster.leader = ""

    with pytest.raises(Refused, match="db-2 is no longer the primary"):
        ordered(cluster, monkeypatch, dies)
    assert cluster.journal == []


def cut_off(cluster: Cluster, **seen: Any) -> BeforeRebuild:
    """Return the cluster as seen from db-3's side of a partition, with the other hosts excluded."""
    cluster.gone = ("db-1", "db-2")
    for name, value in seen.items():
        setattr(cluster, name, value)
    return Rebuild(cluster.runtime(), cluster.gone).read_state()


def test_proxies_are_asked_whether_excluded_hosts_are_up(cluster: Cluster) -> None:
    proxy, other = CONTEXT.proxy_names
    before = cut_off(cluster, proxies={proxy: frozenset({"db-1", "db-2"}), other: None})
    assert f"HAProxy on {proxy} reports db-1 as up" in why_not_rebuild(before).message
    before = cut_off(cluster, proxies={proxy: frozenset(), other: frozenset()})
    assert why_not_rebuild(before) is None
    shown = to_plain_text(raft_commands.format_rebuild_plan(before))
    assert "db-1, db-2 must stay powered off, which kbpg cannot verify" in shown


@pytest.mark.parametrize("proxies", [{}, dict.fromkeys(CONTEXT.proxy_names)])
def test_plan_warns_if_no_proxy_responds(cluster: Cluster, proxies: dict[str, None]) -> None:
    before = cut_off(cluster, proxies=proxies)
    assert why_not_rebuild(before) is None
    assert "db-1, db-2 must stay powered off, which kbpg cannot verify" in to_plain_text(
        raft_commands.format_rebuild_plan(before)
    )


@pytest.mark.parametrize("address", ["192.0.2.1", "198.51.100.1"])
def test_replica_that_is_still_streaming_blocks_the_rebuild(cluster: Cluster, address: str) -> None:
    before = cut_off(cluster, senders={"db-3": address})
    assert "db-3 is streaming from a primary that kbpg cannot reach" in why_not_rebuild(before).message


def test_plan_requires_no_power_off_if_all_hosts_are_reachable(cluster: Cluster) -> None:
    before = Rebuild(cluster.runtime()).read_state()
    assert "powered off" not in to_plain_text(raft_commands.format_rebuild_plan(before))


def during_upgrade(cluster: Cluster) -> Runtime:
    sibling = SiblingCluster(frozenset({"db-2"}), 17, False)
    return replace(cluster.runtime(), context=replace(CONTEXT, sibling=sibling))


def test_the_other_version_of_an_upgrade_joins_last_with_an_empty_log(cluster: Cluster) -> None:
    config = b"raft: {partner_addrs: [others]}"
    cluster.hosts["db-2"].files[CONFIG] = FakeFile(config)
    rebuild = Rebuild(during_upgrade(cluster))
    assert rebuild.run(rebuild.read_state()) == "db-3"
    assert cluster.joined == ["db-1", "db-2"]
    assert cluster.journal.index(("db-2", "mv")) < cluster.journal.index(("db-3", "docker start"))
    assert cluster.hosts["db-2"].files[CONFIG].content == config


def test_a_lost_host_of_the_other_version_must_be_excluded(cluster: Cluster) -> None:
    cluster.gone = ("db-2",)
    assert why_not_rebuild(Rebuild(during_upgrade(cluster)).read_state()).hint.endswith("--without db-2")
    assert why_not_rebuild(Rebuild(during_upgrade(cluster), ("db-2",)).read_state()) is None
