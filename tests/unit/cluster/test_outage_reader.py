"""From the hosts' facts to an `Outage`."""

from dataclasses import replace

import pytest
from tests.fakes.outage_hosts import EMPTY, UNMOUNTED, OutageHosts
from tests.fakes.small_cluster import DATABASES, context
from tests.unit.inventory.test_node_roles import REPLICA, THREE, context_of, inventory

from kbpg.cluster.outage.reader import UNREACHABLE, read_outage
from kbpg.cluster.outage.state import Data, Member, Service, Store, SyncState, WalPosition
from kbpg.engine.context import SiblingCluster
from kbpg.engine.transport.trust import OLD_SUFFIX
from kbpg.services.etcd import NO_SPACE_ALARM
from kbpg.services.external_etcd import key_prefix
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import host_paths
from kbpg.services.patroni import ConfigFact
from kbpg.steps.resources.wal_position import NO_DATA

ETCD = context("consensus: etcd\n")
RAFT = context("consensus: raft\n")
EXTERNAL = context("consensus: external-etcd\nexternal_etcd: {endpoints: ['http://192.0.2.31']}\n")
STREAMING = "db-3 is streaming from a primary that kbpg cannot reach"


@pytest.fixture
def cluster():
    return OutageHosts(ETCD)


# --- Data ---


@pytest.mark.parametrize(
    ("on_disk", "data", "problem"),
    [
        (WalPosition(2, 10, "7"), Data.READABLE, None),
        (NO_DATA, Data.NOT_CREATED, "it has no data yet"),
        (EMPTY, Data.EMPTY, EMPTY.reason),
        (UNMOUNTED, Data.UNMOUNTED, UNMOUNTED.reason),
        ("could not read its WAL position", Data.UNREADABLE, "could not read its WAL position"),
        (UNREACHABLE, Data.UNREACHABLE, UNREACHABLE),
    ],
)
def test_data(cluster, on_disk, data, problem):
    cluster.set_positions({"db-1": on_disk})
    node = cluster.read().node("db-1")
    assert (node.data, node.problem) == (data, problem)
    assert node.position == (on_disk if data is Data.READABLE else None)
    assert bool(node.mount_command) is (data is Data.UNMOUNTED)


def test_a_host_without_data_may_have_had_some_if_a_record_cannot_be_read(cluster):
    cluster.set_positions({"db-1": NO_DATA, "db-2": UNREACHABLE})
    assert cluster.read().node("db-1").data is Data.EMPTY


@pytest.mark.parametrize("identifier", ["", "8"], ids=["damaged", "another cluster"])
def test_pg_control_must_have_the_recorded_identifier(cluster, identifier):
    cluster.set_identifier("db-1", identifier)
    node = cluster.read().node("db-1")
    assert (node.data, node.position) == (Data.UNREADABLE, None)
    assert "global/pg_control is damaged or missing" in node.problem


def test_without_the_disks_only_running_nodes_have_a_position(cluster):
    cluster.stop_patroni("db-1")
    cluster.set_status("db-2", received_lsn=30, current_lsn=20)
    cluster.set_status("db-3", received_lsn=0, current_lsn=10)
    outage = read_outage(cluster.runtime())
    assert [node.position for node in outage.nodes] == [
        None,
        WalPosition(4, 30, "7"),
        WalPosition(4, 10, "7"),
    ]
    assert outage.node("db-1").data is Data.READABLE


# --- Services and members ---


@pytest.mark.parametrize(
    ("container", "service", "problem"),
    [
        ("running", Service.NOT_READY, "Patroni is not responding"),
        ("restarting", Service.NOT_READY, "Patroni is not responding"),
        ("exited", Service.STOPPED, "the container patroni is stopped"),
        ("created", Service.STOPPED, "the container patroni is stopped"),
        ("paused", Service.STOPPED, "the container patroni is stopped"),
        ("dead", Service.STOPPED, "the container patroni is stopped"),
        (None, Service.NO_CONTAINER, "there is no container patroni"),
    ],
)
def test_the_container_decides_if_patroni_does_not_respond(cluster, container, service, problem):
    cluster.stop_patroni("db-1", container)
    node = cluster.read().node("db-1")
    assert (node.service, node.problem) == (service, problem)


def test_a_node_is_running_only_if_its_postgresql_responds(cluster):
    cluster.hang_docker("db-1")
    cluster.set_status("db-2", state="starting")
    assert [(node.service, node.problem) for node in cluster.read().nodes] == [
        (Service.NOT_READY, "neither Patroni nor Docker is responding"),
        (Service.NOT_READY, "its PostgreSQL is `starting`"),
        (Service.RUNNING, None),
    ]


@pytest.mark.parametrize("given", [ETCD, RAFT], ids=["etcd", "raft"])
@pytest.mark.parametrize(
    ("container", "has_data", "member"),
    [
        ("exited", True, Member.STOPPED),
        (None, True, Member.STOPPED),
        ("exited", False, Member.UNAVAILABLE),
        ("running", True, Member.UNAVAILABLE),
        ("restarting", True, Member.UNAVAILABLE),
    ],
)
def test_a_member_is_stopped_only_if_it_can_be_started(given, container, has_data, member):
    cluster = OutageHosts(given)
    cluster.stop_member("db-1", container)
    cluster.set_member_data("db-1", exists=has_data)
    assert [node.member for node in cluster.read().nodes] == [member, Member.RUNNING, Member.RUNNING]


def test_a_member_is_unavailable_without_its_host_or_docker(cluster):
    cluster.disconnect("db-1")
    cluster.hang_docker("db-2")
    assert [node.member for node in cluster.read().nodes[:2]] == [Member.UNAVAILABLE] * 2


# --- The store ---


@pytest.mark.parametrize(
    ("status", "store"),
    [
        ({}, Store.WORKING),
        ({"has_quorum": False, "leader": None}, Store.NO_QUORUM),
        ({"leader": None}, Store.NO_QUORUM),
        ({"has_keys": False}, Store.NO_KEYS),
        ({"alarms": (NO_SPACE_ALARM,)}, Store.FULL),
        ({"alarms": ("CORRUPT",)}, Store.ALARM),
        ({"alarms": (NO_SPACE_ALARM, "CORRUPT")}, Store.ALARM),
    ],
)
def test_store(cluster, status, store):
    cluster.set_members(**status)
    assert cluster.read().store is store


@pytest.mark.parametrize(("lost", "store"), [(["db-1"], Store.NO_QUORUM), (["db-1", "db-2"], Store.LOST)])
def test_the_store_is_lost_with_the_data_of_most_members(cluster, lost, store):
    cluster.lose_quorum()
    for name in lost:
        cluster.stop_member(name)
        cluster.set_member_data(name, exists=False)
    assert cluster.read().store is store


def test_the_chosen_node_counts_only_while_the_store_is_empty(cluster):
    choice = FileState("0:0", 0o600, "", key_prefix(ETCD.inventory))
    cluster.put("db-2", FileFact(host_paths(ETCD).first_primary_file), choice)
    assert cluster.read().chosen is None
    cluster.set_members(has_keys=False)
    assert cluster.read().chosen == "db-2"


@pytest.mark.parametrize(
    ("given", "is_managed"), [(ETCD, True), (RAFT, True), (EXTERNAL, False)], ids=["etcd", "raft", "external"]
)
def test_kind_of_store(given, is_managed):
    assert OutageHosts(given).read().manages_store == is_managed


def test_an_unreachable_host_of_the_other_version_is_a_lost_member():
    cluster = OutageHosts(replace(ETCD, sibling=SiblingCluster(frozenset({"db-2"}), 17, False)))
    assert cluster.read().lost_members == ()
    cluster.disconnect("db-2")
    outage = cluster.read()
    assert ([node.name for node in outage.nodes], outage.lost_members) == (["db-1", "db-3"], ("db-2",))


def test_one_node_is_enough_to_show_a_lock_a_pause_or_a_standby_site(cluster):
    outage = cluster.read()
    assert (outage.is_locked, outage.is_paused, outage.is_standby_site) == (False, False, False)
    cluster.set_status("db-3", sees_leader_lock=True, paused=True)
    cluster.put("db-3", ConfigFact(8008), {"standby_cluster": {}})
    outage = cluster.read()
    assert (outage.is_locked, outage.is_paused, outage.is_standby_site) == (True, True, True)


# --- The /sync key ---


def test_the_sync_key_comes_from_the_nodes(cluster):
    cluster.disconnect("db-1")
    cluster.report_sync("db-1 db-2 db-3", 1, "db-2", "db-3")
    assert cluster.read().sync == SyncState(frozenset(DATABASES), 1)


def test_members_are_mapped_to_renamed_hosts_ignoring_case(cluster):
    cluster.set_status("db-2", name="Old-DB-2")
    cluster.report_sync("DB-1 old-db-2 removed", 1, *DATABASES)
    assert cluster.read().sync == SyncState(frozenset({"db-1", "db-2", "the former member removed"}), 1)


def test_a_host_does_not_stand_in_for_the_member_whose_name_it_has_taken(cluster):
    """The lost host ran as db-2. The host that the inventory now calls db-2 still runs under its former name."""
    cluster.disconnect("db-1")
    cluster.set_status("db-2", name="old")
    cluster.report_sync("db-2", 0, "db-2", "db-3")
    sync = cluster.read().sync
    assert sync is None or not sync.is_covered_by(["db-2", "db-3"])


@pytest.mark.parametrize(("members", "quorum"), [("db-1", 1), ("db-1 db-2", 0)])
def test_the_sync_key_is_unknown_if_the_nodes_disagree(cluster, members, quorum):
    cluster.report_sync("db-1 db-2", 1, "db-2")
    cluster.report_sync(members, quorum, "db-3")
    assert cluster.read().sync is None


def test_nodes_of_an_older_release_report_no_sync_key(cluster):
    assert cluster.read().sync is None
    cluster.report_sync("db-1 db-2", 0, "db-3")
    assert cluster.read().sync == SyncState(frozenset({"db-1", "db-2"}), 0)


@pytest.mark.parametrize("status", [{"has_quorum": False}, {"has_keys": False}, {"alarms": ("CORRUPT",)}])
def test_the_sync_key_counts_only_if_the_store_works(cluster, status):
    cluster.report_sync("db-1 db-2", 0, *DATABASES)
    cluster.set_members(**status)
    assert cluster.read().sync is None


# --- Primaries ---


def test_a_primary_is_reported_by_patroni_or_accepts_writes(cluster):
    cluster.hang_patroni("db-1")
    cluster.accept_writes("db-1")
    cluster.set_status("db-2", role="primary", state="stopped")
    cluster.set_status("db-3", role="primary")
    assert cluster.read().primaries == ("db-1", "db-3")


@pytest.mark.parametrize("fault", [OutageHosts.disconnect, OutageHosts.hang_docker])
@pytest.mark.parametrize("server", ["db-1", f"db-1{OLD_SUFFIX}"])
def test_haproxy_reveals_a_host_that_is_out_of_reach(cluster, fault, server):
    fault(cluster, "db-1")
    assert cluster.read().unseen_primary is None
    cluster.report_up("px-1")
    cluster.report_up("px-2", "db-3")
    assert cluster.read().unseen_primary is None
    cluster.report_up("px-2", server, "db-3")
    evidence = cluster.read().unseen_primary
    assert evidence == "HAProxy on px-2 reports db-1 as up, so it is running and may be the primary"


@pytest.mark.parametrize(
    ("check", "is_running", "is_primary"),
    [
        ("L7STS Service Unavailable", True, True),
        ("L7RSP HTTP content check did not match", True, False),
        ("L4CON Patroni is unreachable", False, False),
        ("L7TOUT", False, False),
    ],
)
def test_a_failed_health_check_may_reveal_a_host_too(cluster, check, is_running, is_primary):
    cluster.disconnect("db-1")
    cluster.report_down("px-2", "db-1", check)
    outage = cluster.read()
    assert (bool(outage.answering_hosts), outage.has_primary_out_of_reach) == (is_running, is_primary)


def test_a_host_that_kbpg_can_stop_is_not_out_of_reach(cluster):
    cluster.hang_patroni("db-1")
    cluster.report_up("px-1", "db-1")
    assert cluster.read().unseen_primary is None


def test_a_replica_only_host_is_never_an_unseen_primary():
    cluster = OutageHosts(context_of(inventory(*THREE, REPLICA)))
    cluster.disconnect("h4")
    cluster.report_up(cluster.context.proxy_names[0], "h4")
    assert cluster.read().unseen_primary is None


@pytest.mark.parametrize(
    ("sender", "evidence"),
    [("192.0.2.1", STREAMING), ("198.51.100.1", STREAMING), (None, STREAMING), ("192.0.2.2", None)],
    ids=["unreachable", "unlisted", "unknown", "reachable"],
)
def test_a_streaming_replica_reveals_a_primary(cluster, sender, evidence):
    cluster.disconnect("db-1")
    cluster.stream("db-3", sender)
    assert cluster.read().unseen_primary == evidence


def test_a_visible_primary_explains_only_an_unknown_sender(cluster):
    cluster.disconnect("db-1")
    cluster.set_status("db-2", role="primary")
    cluster.stream("db-3", None)
    assert cluster.read().unseen_primary is None
    cluster.stream("db-3", "192.0.2.1")
    assert cluster.read().unseen_primary == STREAMING


def test_an_unreachable_proxy_is_noticed(cluster):
    assert cluster.read().reaches_all_proxies
    cluster.disconnect("px-1")
    assert not cluster.read().reaches_all_proxies
