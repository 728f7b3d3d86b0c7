"""Inventories with one db host, with hosts that have both roles, and with a virtual IP address."""

import pytest
import yaml

from kbpg.common.errors import InventoryError
from kbpg.credentials.certificate_store import required_alt_names
from kbpg.inventory.load import parse
from kbpg.steps.resources.firewall import VRRP, port_rules


def hosts(*numbers):
    return [{"name": f"h{n}", "address": f"192.0.2.{n}"} for n in numbers]


def inventory(db=(1, 2, 3), proxies=(1, 2, 3), cluster=None, **sections):
    tree = {
        "cluster": {"name": "kb", **(cluster or {})},
        "db": hosts(*db),
        "proxies": hosts(*proxies),
        "ports": {"postgresql": 5434},
    }
    return parse(yaml.safe_dump(tree | sections), "inventory.yaml")


def test_a_combined_host_is_one_host_with_the_ports_of_both_roles():
    found = inventory(proxies=(1, 4), backup={"repositories": [{"type": "host", "host": "h1"}]})
    assert [host.name for host in found.hosts] == ["h1", "h2", "h3", "h4"]
    assert {rule.port for rule in port_rules(found, found.host("h1"))} == {
        7000,
        8008,
        5434,
        8432,
        5432,
        5433,
        6432,
        8404,
    }
    assert "192.0.2.4" in required_alt_names(found)["h1"].as_strings()


def test_the_virtual_ip_address_is_in_every_certificate_and_only_proxies_may_send_vrrp():
    found = inventory(proxies=(4, 5), cluster={"virtual_ip": "192.0.2.9", "proxy_listen": "any"})
    assert all("192.0.2.9" in names.as_strings() for names in required_alt_names(found).values())
    (rule,) = (each for each in port_rules(found, found.host("h4")) if each.port == VRRP)
    assert rule.sources_by_family == [("ip", ["192.0.2.4", "192.0.2.5"])]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"db": (1, 2)}, "db: expected one host or three, got 2: a quorum would need both"),
        (
            {"ports": {}},
            "for a new cluster set ports.postgresql: 5434, for an installed one change ports.primary",
        ),
        (
            {"ports": {"postgresql": 5434, "raft": 6432}},
            "ports.pgbouncer: 6432 is already used by ports.raft on h1",
        ),
        ({"proxies": (1, 1)}, 'proxies[1].name: "h1" is also the name of proxies[0]'),
        ({"db": (1,), "cluster": {"synchronous": "strict"}}, "strict needs a replica"),
        ({"db": (1,), "haproxy": {"read_fallback": "none"}}, "none needs a replica"),
        ({"cluster": {"virtual_ip": "192.0.2.9"}}, "requires cluster.proxy_listen: any"),
        ({"cluster": {"virtual_ip": "192.0.2.2", "proxy_listen": "any"}}, "is the address of h2"),
        ({"proxies": (1,), "monitoring": {"server": "h2"}}, '"h2" is a db host'),
    ],
)
def test_conflicts_are_refused_with_their_cause(given, message):
    with pytest.raises(InventoryError) as error:
        inventory(**given)
    assert message in str(error.value)
