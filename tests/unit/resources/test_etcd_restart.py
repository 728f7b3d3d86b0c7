"""When a member of etcd may be restarted or replaced, also while one of them cannot write."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import inspected
from tests.fakes.small_cluster import context

from kbpg.common.errors import NotConverged
from kbpg.engine.compare import compare
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import Runtime
from kbpg.services.consensus import Etcd, member_addresses
from kbpg.services.docker import ETCD_CONTAINER
from kbpg.services.machine import Disk
from kbpg.services.quorum import ConsensusMember
from kbpg.steps import s02_patroni
from kbpg.steps.consensus import store_stages
from kbpg.steps.resources.etcd import MAX_RESTARTS, EtcdContainer, EtcdMembership
from kbpg.steps.selection import StageId

CONTEXT = context("consensus: etcd\n")
ADDRESSES = member_addresses(CONTEXT)
FIRST, SECOND, THIRD = ADDRESSES
STATUS, DISK = Etcd(CONTEXT).status_fact(), Etcd(CONTEXT).disk_fact()
DATA = Etcd(CONTEXT).data_fact()
FULL = Disk(DISK.path, free=0)
DOWN = NotKnown("timed out")


def member(name):
    partners = {address: True for other, address in ADDRESSES.items() if other != name}
    return ConsensusMember(ADDRESSES[FIRST], True, 1, 1, 0, partners, ADDRESSES[name])


def runtime_with(on_third, connected=ADDRESSES):
    store = FactStore()
    for name in ADDRESSES:
        store.put(name, {STATUS.key: member(name), DISK.key: Disk(DISK.path, 1 << 30)})
    store.put(THIRD, {fact.key: value for fact, value in on_third.items()})
    hosts = {name: FakeHost(name) for name in connected}
    return Runtime(THIRD, hosts, FakeHost("controller"), CONTEXT, Facts(store, THIRD), Mock(), Mock())


@pytest.mark.parametrize(
    "fault",
    [{DISK: FULL}, {STATUS: replace(member(THIRD), log_failure="behind")}, {STATUS: DOWN}],
    ids=["full disk", "behind", "responds only to its peers"],
)
def test_only_the_failing_member_may_be_restarted(fault):
    members = EtcdMembership(CONTEXT)
    assert members.keeps_quorum_without(runtime_with({}), SECOND)
    assert not members.keeps_quorum_without(runtime_with(fault), SECOND)
    assert members.keeps_quorum_without(runtime_with(fault), THIRD) is (DOWN not in fault.values())


def test_a_member_on_a_host_without_ssh_counts_if_its_peers_reach_it():
    runtime = runtime_with({STATUS: DOWN}, connected=(FIRST, SECOND))
    assert EtcdMembership(CONTEXT).keeps_quorum_without(runtime, SECOND)


def test_a_member_that_exits_because_of_a_full_disk_keeps_its_data():
    exiting = {"etcd": {"RestartCount": MAX_RESTARTS}}
    runtime = runtime_with({STATUS: DOWN, DISK: FULL, ETCD_CONTAINER: exiting})
    container = Mock(_members=EtcdMembership(CONTEXT))
    with pytest.raises(NotConverged, match="is full"):
        EtcdContainer._replace_if_it_keeps_exiting(container, runtime)
    container._join.assert_not_called()


@pytest.mark.parametrize(
    ("ports", "problem"),
    [
        ("{}", None),
        ("{etcd: 12379}", "ports.etcd cannot be changed from 2379 to 12379 while etcd uses it"),
        ("{etcd_peer: 12380}", "ports.etcd_peer cannot be changed from 2380 to 12380 while etcd uses it"),
    ],
)
def test_the_ports_of_an_existing_member_cannot_be_changed(ports, problem):
    members = next(stage for stage in store_stages(CONTEXT) if stage.title == "etcd members")
    running = {"etcd": {"Config": {"Cmd": list(members.items[-1].resource.spec.command)}}}
    stage = store_stages(context(f"consensus: etcd\nports: {ports}\n"))[0]
    requirement = stage.items[-1].resource
    assert stage.requirement
    assert next(iter(requirement.problem(runtime_with({ETCD_CONTAINER: running}).facts)), None) == problem
    for before_install in ({}, NotKnown("Docker is not installed")):
        assert requirement.problem(runtime_with({ETCD_CONTAINER: before_install}).facts) == []


def changes_before_and_after_nodes(fault, *, status="running", is_outdated=True):
    """Return whether step 02 changes the third member before Patroni's containers, and whether afterwards."""
    stages = s02_patroni.stages(CONTEXT)
    members = [
        [i for i in s.items if i.place == THIRD and isinstance(i.resource, EtcdContainer)] for s in stages
    ]
    spec = next(item.resource.spec for items in members for item in items)
    container = inspected(replace(spec, name="patroni", cpu_shares=0 if is_outdated else spec.cpu_shares))
    container["State"]["Status"] = status
    facts = runtime_with({ETCD_CONTAINER: {"etcd": container}, DATA: True, **fault}).facts
    compared = [[compare(item, facts) for item in items] for items in members]
    assert not any(each.is_unknown for stage in compared for each in stage)
    differs = [any(each.change for each in stage) for stage in compared]
    nodes = [stage.id for stage in stages].index(StageId.NODES)
    return any(differs[:nodes]), any(differs[nodes:])


def test_a_running_member_restarts_after_the_nodes():
    assert changes_before_and_after_nodes({}) == (False, True)
    assert changes_before_and_after_nodes({}, is_outdated=False) == (False, False)


@pytest.mark.parametrize(
    ("fault", "status"),
    [
        ({STATUS: DOWN}, "exited"),
        ({STATUS: DOWN, ETCD_CONTAINER: {}, DATA: False}, "running"),
        ({STATUS: NotKnown("certificate verification failed")}, "running"),
        ({DATA: False}, "running"),
    ],
    ids=["stopped", "missing", "another CA", "data lost"],
)
def test_any_other_member_starts_before_the_nodes(fault, status):
    before, _ = changes_before_and_after_nodes(fault, status=status)
    assert before


def test_a_store_without_nodes_is_updated_too():
    assert store_stages(CONTEXT)[-1].items[0].resource.id == "container:etcd"
