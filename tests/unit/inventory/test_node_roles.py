"""Replica-only hosts and zones: validation, and the configuration that follows from them."""

from dataclasses import replace

import pytest
import yaml
from tests.fakes.small_cluster import context
from tests.unit.inventory.test_layouts import hosts
from tests.unit.services.test_membership import unlisted_hosts

from kbpg.capabilities.monitoring.alerts import DELAYED_REPLICA_EXCEPTIONS, alert_rules
from kbpg.common.errors import InventoryError, Refused
from kbpg.engine.context import SiblingCluster
from kbpg.inventory.load import parse
from kbpg.inventory.zones import zone_risks
from kbpg.operations.host_removal import HostToRemove, with_hosts_to_remove
from kbpg.services.consensus import member_addresses
from kbpg.services.node_roles import node_startup_settings
from kbpg.services.patroni import build_dynamic_config
from kbpg.steps.node import render_patroni_config

VOTER, REPLICA, DELAYED = {}, {"replica_only": True}, {"delay": "1h"}
THREE = (VOTER,) * 3


def inventory(*roles, proxies=({},), **sections):
    tree = {
        "cluster": {"name": "kb"},
        "db": [hosts(number)[0] | role for number, role in enumerate(roles, 1)],
        "proxies": [hosts(number)[0] | keys for number, keys in enumerate(proxies, 11)],
    }
    return parse(yaml.safe_dump(tree | sections), "inventory.yaml")


def context_of(found):
    return replace(context(), inventory=found)


def config(found, name):
    return yaml.safe_load(render_patroni_config(context_of(found), found.host(name)))


@pytest.mark.parametrize(
    ("roles", "sections", "message"),
    [
        ((VOTER, VOTER, REPLICA), {}, "without replica_only or delay, got 2"),
        ((REPLICA,), {}, "without replica_only or delay, got 0"),
        (({"memory": "1GB"},), {}, "db[0].memory: requires replica_only"),
        ((VOTER, DELAYED | {"reads": True}), {}, "outdated data"),
        ((VOTER, DELAYED | {"replica_only": False}), {}, "never becomes the primary"),
        ((VOTER, DELAYED | {"parameters": {"hot_standby_feedback": True}}), {}, "always off"),
        ((VOTER, REPLICA | {"parameters": {"max_wal_senders": 30}}), {}, "the same on all nodes"),
        ((VOTER, REPLICA | {"parameters": {"fsync": False}}), {}, "must stay on"),
        ((VOTER, {"delay": "soon"}), {}, "db[1].delay"),
        ((VOTER, REPLICA), {"cluster": {"name": "kb", "synchronous": "strict"}}, "strict needs a replica"),
        ((VOTER, DELAYED), {"haproxy": {"read_fallback": "none"}}, "a replica that serves reads"),
        (({"zone": "a"},), {}, "proxies[0].zone: missing"),
    ],
)
def test_contradictions_are_refused(roles, sections, message):
    with pytest.raises(InventoryError) as caught:
        inventory(*roles, **sections)
    assert message in "\n".join((caught.value.message, *caught.value.detail))


def test_only_voters_are_counted():
    found = inventory(REPLICA, *THREE, DELAYED)
    assert found.first_db.name == "h2"
    assert list(member_addresses(context_of(found))) == ["h2", "h3", "h4"]
    assert build_dynamic_config(found, {})["synchronous_node_count"] == 1
    assert config(found, "h2")["raft"]["partner_addrs"] == ["192.0.2.3:7000", "192.0.2.4:7000"]
    assert len(config(inventory(*THREE, REPLICA, consensus="etcd"), "h4")["etcd3"]["hosts"]) == 3
    with pytest.raises(Refused, match="cannot upgrade with replica-only hosts: h1, h5"):
        context_of(found).topology.require_only_voters("upgrade")


def test_a_delayed_replica_is_a_client_of_a_single_voter():
    found = inventory(VOTER, DELAYED)
    own = config(found, "h2")
    assert not found.has_failover
    assert own["raft"] == {"partner_addrs": ["192.0.2.1:7000"], "data_dir": "/var/lib/raft"}
    assert all(own["tags"][tag] is True for tag in ("nofailover", "nosync", "noloadbalance"))
    assert own["postgresql"]["recovery_conf"] == {"recovery_min_apply_delay": "3600s"}
    assert own["postgresql"]["parameters"]["hot_standby_feedback"] == "off"


def test_own_settings_override_those_of_the_cluster():
    text = "a': #{b}"
    own = REPLICA | {"memory": "2GB", "parameters": {"work_mem": "9MB", "app.note": text}}
    found = inventory(VOTER, own, postgresql={"parameters": {"shared_buffers": "16GB"}})
    parameters = config(found, "h2")["postgresql"]["parameters"]
    assert [parameters[name] for name in ("shared_buffers", "work_mem", "app.note")] == ["512MB", "9MB", text]
    assert context_of(found).topology.with_shared_sizing == ["h1"]
    assert node_startup_settings(found, "h2") != node_startup_settings(inventory(VOTER, REPLICA), "h2")


def test_a_host_that_loses_its_vote_is_removed_as_a_voter():
    before, after = inventory(*THREE, REPLICA), inventory(DELAYED, *THREE)
    assert unlisted_hosts(after, after, ["192.0.2.1:7001"]) == []
    (found,) = unlisted_hosts(before, after)
    assert (found.address, found.loses_vote) == ("192.0.2.1", True)
    assert unlisted_hosts(after, after, ["192.0.2.1:7000"]) == [found]
    both = with_hosts_to_remove(after, [HostToRemove(after.db[0], found)])
    assert len(both.db) == len(both.topology.voters) == 4


def test_alerts_make_exceptions_only_with_a_delayed_replica():
    plain, delayed = (list(alert_rules(inventory(*THREE, role))) for role in (REPLICA, DELAYED))
    assert {each.name for each in delayed if each not in plain} == DELAYED_REPLICA_EXCEPTIONS.keys()


EXTERNAL = {"consensus": "external-etcd", "external_etcd": {"endpoints": ["http://192.0.2.50:2379"]}}


@pytest.mark.parametrize(
    ("voters", "proxies", "sections", "risks"),
    [
        ("abc", "ab", {}, {}),
        ("aabbc", "ab", {}, {}),
        ("aab", "ab", {}, {"a": ["quorum", "writes"]}),
        ("aab", "ab", EXTERNAL, {"a": ["writes"]}),
        ("abc", "dd", {}, {"d": ["proxy"]}),
        ("a", "a", {}, {"a": ["primary", "proxy", "writes"]}),
        ("abc", "ab", {"cluster": {"name": "kb", "synchronous": "off"}}, {z: ["writes"] for z in "abc"}),
    ],
)
def test_zone_risks(voters, proxies, sections, risks):
    roles = [*({"zone": zone} for zone in voters), *[REPLICA | {"zone": "c"}] * 2]
    lines = zone_risks(inventory(*roles, proxies=[{"zone": zone} for zone in proxies], **sections))
    words = ("primary", "quorum", "proxy", "writes")
    assert {line.split()[2][0]: [word for word in words if word in line] for line in lines} == risks


@pytest.mark.parametrize("store", ["raft", "etcd"])
def test_the_vote_of_a_host_that_cannot_be_read_is_known_from_the_others(store):
    before = inventory(VOTER, REPLICA, consensus=store)
    after = inventory(REPLICA | {"name": "unread"}, VOTER, consensus=store)
    assert [(each.address, each.loses_vote) for each in unlisted_hosts(before, after)] == [
        ("192.0.2.1", True)
    ]


def test_the_topology_follows_from_the_roles():
    topology = inventory(*THREE, REPLICA, REPLICA | {"reads": False}, DELAYED).topology
    assert topology.voters == topology.promotable == ["h1", "h2", "h3"]
    assert topology.replica_only == ["h4", "h5", "h6"]
    assert topology.current == ["h1", "h2", "h3", "h4", "h5"]
    assert topology.delayed == ["h6"]
    assert topology.serving_clients == ["h1", "h2", "h3", "h4"]


def test_during_an_upgrade_all_hosts_vote_but_only_the_own_cluster_has_candidates():
    sibling = SiblingCluster(frozenset({"h3"}), major=17, serves_clients=False)
    upgrading = replace(context_of(inventory(*THREE)), sibling=sibling)
    assert upgrading.inventory.topology.voters == ["h1", "h2", "h3"]
    assert upgrading.topology.promotable == ["h1", "h2"]
