"""The inventories of two sites, and what is derived from both."""

import pytest
from tests.fakes.two_sites import write_inventories

from kbpg.common.errors import InventoryError
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.load import load, parse
from kbpg.services.postgres import max_connections
from kbpg.services.standby_site import first_site_config
from kbpg.services.templates import render
from kbpg.steps.resources.firewall import port_rules
from kbpg.steps.resources.new_servers import add_new_hosts


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"cluster": {"name": "other"}}, "cluster.name: must be the same as in"),
        ({"credentials": "own.env"}, "credentials: must be the same"),
        ({"roles": [{"name": "shop"}]}, "roles: must be the same"),
        ({"monitoring": {}}, "monitoring: must be the same"),
        ({"db": [{"name": "b-db", "address": "192.0.2.99"}]}, "both sites have b-db"),
        ({"site": {"name": "b", "peer": "../b/inventory.yaml"}}, "site.name: is also the name"),
        ({"site": {"name": "a", "peer": "inventory.yaml"}}, "a directory of its own"),
        ({"site": {"name": "a", "peer": "../c/inventory.yaml"}}, "c/inventory.yaml: no such file"),
        ({"tls": "off"}, "two sites need tls: require"),
        ({"versions": {"patroni": "4.0.7"}}, "Patroni 4.1"),
        ({"backup": {"repositories": [{"type": "host"}]}}, "is lost with its site"),
        ({"postgresql": {"parameters": {"max_slot_wal_keep_size": -1}}}, "fills the source's disk"),
    ],
)
def test_refused(tmp_path, settings, message):
    path = write_inventories(tmp_path, settings)[0]
    with pytest.raises(InventoryError) as error:
        parse(path.read_bytes(), path)
    assert message in "\n".join(error.value.lines())


@pytest.mark.parametrize(
    ("keys", "matches"), [({"pool_size": 20}, True), ({"pool_size": 21}, False), ({"locale": "C"}, False)]
)
def test_one_site_may_spell_out_the_default_pool_size(tmp_path, keys, matches):
    first = {"databases": [{"name": "shop", **keys}]}
    second = {"databases": [{"name": "shop"}]}
    inventory = load(write_inventories(tmp_path, first, second)[0])
    assert (inventory.pair_error is None) == matches


def test_the_other_inventory_must_name_this_one(tmp_path):
    inventory = load(write_inventories(tmp_path, second={"site": None})[0])
    assert "must name this file" in "\n".join(inventory.pair_error.lines())
    assert inventory.peer_is_missing


def test_sites_of_different_sizes_admit_each_other_and_have_the_same_limits(tmp_path):
    proxies = [{"name": f"px-{n}", "address": f"192.0.2.2{n}"} for n in range(3)]
    first, second = map(load, write_inventories(tmp_path, {"proxies": proxies}))
    assert max_connections(first) == max_connections(second)
    admitted = {rule.port: set(map(str, rule.sources)) for rule in port_rules(first, first.first_db)}
    assert {"192.0.2.2/32", "192.0.2.12/32"} <= admitted[5432] & admitted[8008] - admitted[7000]


def test_new_db_hosts_are_added_only_next_to_their_own_sites_servers(tmp_path):
    db = [{"name": f"a-{n}", "address": f"192.0.2.3{n}"} for n in range(3)]
    after = load(write_inventories(tmp_path, {"db": db})[0])
    before = after.model_copy(update={"db": after.db[:1]})
    old, new = (
        render("haproxy/haproxy.cfg.j2", inventory=each, host=each.proxies[0], tls=TlsState("require"))
        for each in (before, after)
    )
    assert after.peer.db[0].name in old
    assert add_new_hosts(after, old) == new


def test_empty_hosts_of_either_site_clone_the_other(tmp_path):
    hosts = [first_site_config(load(path))["standby_cluster"]["host"] for path in write_inventories(tmp_path)]
    assert hosts == ["192.0.2.2", "192.0.2.1"]
