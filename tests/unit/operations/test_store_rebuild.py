"""Rebuilding an etcd without a quorum: wherever it is interrupted, only the most advanced node may be promoted."""

import math
from unittest.mock import MagicMock

import pytest
from tests.fakes.failpoints import every_phase, killed_at
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.health_scenario import Scenario
from tests.fakes.outage_hosts import EMPTY, OutageHosts
from tests.fakes.small_cluster import DATABASES, context, looking

from kbpg.cluster.outage.state import WalPosition
from kbpg.cluster.patroni_change import STORE_MARGIN
from kbpg.common.errors import Refused
from kbpg.engine.transport.host import Output
from kbpg.operations import store_rebuild
from kbpg.operations.consensus import store_operations
from kbpg.operations.raft import ELECTION_TIMEOUT
from kbpg.services.consensus import consensus_store
from kbpg.services.data_directory import DataFact, DataState, ownership_record_path
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import PATRONI, host_paths
from kbpg.services.patroni import ConfigFact, NoConfiguration, NodeFact
from kbpg.services.quorum import ConsensusMember
from kbpg.steps.node import cluster_healthy_probe
from kbpg.steps.resources.first_primary import StoreRebuildPhase

CONFIG = ConfigFact(8008)
CONTEXT = context("consensus: etcd\n")
PATHS, STORE = host_paths(CONTEXT), consensus_store(CONTEXT)
DATA = f"{PATHS.etcd_data_dir}/data"
POSITIONS = {name: WalPosition(2, lsn, "7") for name, lsn in zip(DATABASES, (10, 30, 20), strict=True)}


class Cluster:
    """Three replicas. db-3 has the permission of an earlier attempt."""

    def __init__(self):
        self.quorum, self.primary = False, ""
        self.hosts = {name: with_docker(FakeHost(name), DATA, PATHS.raft_dir) for name in DATABASES}
        for host in self.hosts.values():
            host.containers[PATRONI] = {"State": {"Status": "running"}, "Config": {"Cmd": ["guard.py"]}}
            host.programs["test"] = lambda host, argv, _: Output(int(argv[1] not in host.directories), "")
        self.hosts["db-3"].files[PATHS.first_primary_file] = FakeFile(b"/service/kb/")

    def facts(self, name):
        host = self.hosts.get(name) or FakeHost()
        return {
            DB_CONTAINERS.key: host.containers,
            DataFact(PATHS.data_mount).key: DataState(PATHS.pgdata, True, "16"),
            FileFact(ownership_record_path(PATHS.base)).key: FileState("0:0", 0o600, "", "{}"),
            STORE.data_fact().key: DATA in host.directories,
            STORE.status_fact().key: ConsensusMember(
                "x", self.quorum, 1, 1, 1, {}, has_keys=bool(self.primary)
            ),
        }

    def allowed(self):
        return [name for name, host in self.hosts.items() if PATHS.first_primary_file in host.files]

    def create_members(self, runtime):
        assert self.allowed() == ["db-2"]
        assert not any(DATA in host.directories for host in self.hosts.values())
        self.quorum = True

    def promote(self, runtime, name):
        assert self.quorum
        (self.primary,) = self.allowed()

    def rebuild(self):
        runtime = looking(self.hosts, CONTEXT, self.facts)
        return store_rebuild.rebuild(runtime, store_operations(runtime).plan_rebuild(()))


@pytest.fixture
def cluster(monkeypatch, clock):
    fake = Cluster()
    monkeypatch.setattr(store_rebuild, "_create_etcd_on_connected_hosts", fake.create_members)
    monkeypatch.setattr(store_rebuild, "await_promotion", fake.promote)
    monkeypatch.setattr("kbpg.operations.raft.read_wal_position", lambda _, host: POSITIONS[host.name])
    monkeypatch.setattr("kbpg.steps.resources.first_primary.read_wal_positions", lambda _: POSITIONS)
    return fake


@every_phase(StoreRebuildPhase)
def test_rebuild_is_resumed_from_every_failpoint(cluster, phase):
    with killed_at(phase, cluster.hosts.values(), count=2 if phase is StoreRebuildPhase.RESET_HOST else 1):
        cluster.rebuild()
    assert len(cluster.allowed()) <= 1
    assert (cluster.rebuild(), cluster.primary) == (True, "db-2")
    for host in cluster.hosts.values():
        assert sum(path.startswith(f"{DATA}.before-") for path in host.directories) == 1


def configuration_stored_at(clock, second):
    return {CONFIG.key: {"ttl": 30} if clock.now >= second else NoConfiguration("HTTP 502")}


@pytest.mark.parametrize("second", [10, math.inf])
def test_rebuild_waits_for_the_configuration_but_does_not_need_it(cluster, clock, second):
    facts = cluster.facts
    cluster.facts = lambda name: facts(name) | configuration_stored_at(clock, promoted_at + second)
    promoted_at = ELECTION_TIMEOUT  # the plan waits that long for a quorum
    assert cluster.rebuild()
    assert clock.now == pytest.approx(
        promoted_at + min(second, CONTEXT.inventory.timers.ttl + STORE_MARGIN), abs=1
    )


def test_apply_all_waits_for_the_configuration(clock):
    node = NodeFact(8008)
    answers = Scenario().answers

    def facts(name):
        return {node.key: answers[name][node.key]} | configuration_stored_at(clock, 10)

    cluster_healthy_probe(CONTEXT).wait_for_condition(looking(Cluster().hosts, CONTEXT, facts))
    assert clock.now == 10


def test_a_working_store_is_not_rebuilt(cluster):
    cluster.quorum, cluster.primary = True, "db-1"
    with pytest.raises(Refused, match="it has a quorum"):
        cluster.rebuild()


def test_an_unreachable_host_prevents_the_rebuild(cluster):
    del cluster.hosts["db-2"]
    with pytest.raises(Refused, match="db-2 may have commits that the other nodes lack") as caught:
        cluster.rebuild()
    assert caught.value.hint.startswith("bring db-2 back")
    assert caught.value.hint.endswith("kbpg consensus rebuild --without db-2")
    assert not any(host.journal for host in cluster.hosts.values())


@pytest.fixture
def outage(monkeypatch, clock):
    fake = OutageHosts(CONTEXT)
    fake.lose_quorum()
    monkeypatch.setattr("kbpg.operations.raft.read_wal_position", lambda _, host: fake.positions[host.name])
    monkeypatch.setattr("kbpg.steps.resources.first_primary.read_wal_positions", lambda _: fake.positions)
    return fake


def test_an_excluded_host_that_is_still_up_prevents_the_rebuild(outage):
    outage.disconnect("db-1")
    assert store_operations(outage.runtime()).plan_rebuild(("db-1",)).primary == "db-2"
    outage.report_up("px-1", "db-1")
    with pytest.raises(Refused, match="HAProxy on px-1 reports db-1 as up"):
        store_operations(outage.runtime()).plan_rebuild(("db-1",))


@pytest.mark.parametrize("sender", ["192.0.2.1", None])
def test_no_rebuild_while_replicas_stream_from_a_hung_primary(outage, sender):
    outage.hang_patroni("db-1")
    outage.stream("db-2", sender)
    with pytest.raises(Refused, match="db-2 is streaming from a primary that is not responding") as caught:
        store_operations(outage.runtime()).plan_rebuild(DATABASES)
    assert "kill its patroni container" in caught.value.hint


@pytest.mark.parametrize("sender", ["192.0.2.1", None])
def test_replicas_that_stream_from_a_demoted_primary_do_not_prevent_the_rebuild(outage, sender):
    outage.stream("db-2", sender)
    assert store_operations(outage.runtime()).plan_rebuild(()).primary == "db-1"


def test_the_only_node_with_data_needs_no_readable_position(outage):
    outage.set_positions({"db-1": EMPTY, "db-2": EMPTY, "db-3": "could not read its WAL position: timed out"})
    assert store_operations(outage.runtime()).plan_rebuild(("db-1", "db-2")).primary == "db-3"


def test_no_member_is_created_on_a_host_that_lacks_its_data_and_files(monkeypatch):
    monkeypatch.setattr(store_rebuild, "empty_hosts", lambda *_: ["db-1", "db-2"])
    monkeypatch.setattr(store_rebuild, "read_hosts_without_data", lambda _: {"db-1": "", "db-3": ""})
    monkeypatch.setattr(store_rebuild, "Run", run := MagicMock())
    cluster = Cluster()
    store_rebuild._create_etcd_on_connected_hosts(looking(cluster.hosts, CONTEXT, cluster.facts))
    assert list(run.call_args.args[0].db_names) == ["db-2", "db-3"]
