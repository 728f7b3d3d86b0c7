"""A rebuild during a consensus migration: no node starts until all have stopped, and the old store too."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.fakes.failpoints import killed_at
from tests.fakes.fake_docker import shell
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES
from tests.unit.operations import test_consensus_migration as migration
from tests.unit.operations.test_store_rebuild import POSITIONS

from kbpg.common.errors import Refused
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.transport.host import Output
from kbpg.operations import consensus, migration_rebuild, store_rebuild
from kbpg.operations.consensus_migration import ConsensusMigrationPhase
from kbpg.services.consensus_record import ConsensusRecord, with_store
from kbpg.services.data_directory import DataFact
from kbpg.services.files import AnyEntryFact
from kbpg.services.layout import BRIDGE, ETCD, PATRONI, RAFT_VOTER
from kbpg.services.missing_data import MissingData
from kbpg.services.volumes import MissingVolumesFact

cluster = migration.cluster


@pytest.fixture(autouse=True)
def simulated_stores(monkeypatch, cluster):
    data = Output(0, f"{migration.PATHS.pgdata}\n16\n7\n0\n")
    for host in cluster.hosts.values():
        host.answers[DataFact] = lambda *_: data
        host.answers |= dict.fromkeys((AnyEntryFact, MissingVolumesFact), lambda *_: Output(0, ""))
    monkeypatch.setattr(MissingVolumesFact, "parse", lambda *_: {})
    monkeypatch.setattr("kbpg.cluster.outage.reader.replication_role_facts", lambda _: ())
    monkeypatch.setattr("kbpg.operations.raft.read_wal_position", lambda _, host: POSITIONS[host.name])
    monkeypatch.setattr("kbpg.steps.resources.first_primary.read_wal_positions", lambda _: POSITIONS)
    monkeypatch.setattr(migration_rebuild, "empty_hosts", lambda *_: [])
    monkeypatch.setattr(store_rebuild, "_create_etcd_on_connected_hosts", Mock())
    monkeypatch.setattr(store_rebuild, "has_lost_only_keys", lambda _: True)
    monkeypatch.setattr(consensus.ExternalEtcdOperations, "delete_remote_keys", Mock())
    monkeypatch.setattr(consensus, "await_promotion", Mock())
    monkeypatch.setattr(consensus.Rebuild, "run", lambda _, before: before.seed_host)
    monkeypatch.setattr(consensus.Rebuild, "_read_wal_positions", lambda *_: POSITIONS)


def interrupt_migration(cluster, old="raft", new="etcd"):
    cluster.use(old)
    cluster.interrupt(ConsensusMigrationPhase.NEXT_NODE, 2, new)


def stop_primary(cluster):
    """The replicas have noticed, and no longer stream."""
    del cluster.running[cluster.primary]
    status = cluster.node
    cluster.node = lambda host: replace(status(host), receiving=False)


def rebuild(cluster, old="raft", new="etcd", without=()):
    runtime = make_cluster_runtime(with_store(migration.CONTEXT, old), cluster.hosts, FakeHost())
    return migration_rebuild.MigrationRebuild(runtime, ConsensusRecord(old, new, 1), new, without)


def watch_restarts(cluster, new, old_member):
    stopped = {name: set() for name in cluster.hosts}

    def docker(host, argv, stdin):
        if argv[0] == "stop" and PATRONI not in argv:
            stopped[host.name].update(argv)
            return Output(0, "")
        return cluster.docker(host, argv, stdin)

    def sh(host, argv, stdin):
        output = shell(host, argv, stdin)
        if PATRONI not in host.containers:
            cluster.running.pop(host.name, None)
        return output

    def start_node(host):
        assert set(cluster.running.values()) <= {new}
        assert all({BRIDGE, old_member} <= each for each in stopped.values())
        cluster.running[host.name] = new

    cluster.start_node = start_node
    for host in cluster.hosts.values():
        host.programs |= {"docker": docker, "sh": sh}


@pytest.mark.parametrize(
    ("old", "new", "old_member"),
    [("raft", "etcd", RAFT_VOTER), ("etcd", "raft", ETCD), ("etcd", "external-etcd", ETCD)],
)
def test_an_interrupted_rebuild_starts_over(cluster, old, new, old_member):
    interrupt_migration(cluster, old, new)
    watch_restarts(cluster, new, old_member)
    with killed_at(ConsensusMigrationPhase.START_NODE, cluster.hosts.values(), count=2):
        rebuild(cluster, old, new).run()
    assert cluster.records() == {(old, new)}
    cluster.primary = None
    assert rebuild(cluster, old, new).run() == "db-2"
    assert cluster.running == dict.fromkeys(DATABASES, new)
    assert cluster.records() == {(new, False)}


def test_working_stores_are_not_rebuilt(cluster):
    interrupt_migration(cluster)
    with pytest.raises(Refused, match="both stores have a quorum"):
        rebuild(cluster).check()


def test_a_lost_host_must_be_given_up(cluster):
    interrupt_migration(cluster)
    del cluster.hosts["db-1"]
    with pytest.raises(Refused, match="streaming from a primary that kbpg cannot reach"):
        rebuild(cluster, without=("db-1",)).check()
    stop_primary(cluster)
    with pytest.raises(Refused, match="db-1 may have commits") as caught:
        rebuild(cluster).check()
    assert caught.value.hint.endswith("--without db-1")
    rebuild(cluster, without=("db-1",)).check()


def test_a_host_that_looks_empty_must_be_given_up(cluster, monkeypatch):
    interrupt_migration(cluster)
    stop_primary(cluster)
    monkeypatch.setattr(migration_rebuild, "empty_hosts", lambda *_: ["db-1"])
    monkeypatch.setattr(
        "kbpg.cluster.outage.reader.find_missing_data", lambda *_: {"db-1": MissingData("empty")}
    )
    with pytest.raises(Refused, match="db-1 may have commits") as caught:
        rebuild(cluster).check()
    assert caught.value.hint.endswith("--without db-1")
    rebuild(cluster, without=("db-1",)).check()
