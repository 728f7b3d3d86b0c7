"""Firewall policy: allowed sources per port, the rules file, the systemd unit and inventory validation."""

import re
import shutil
import subprocess
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kbpg.common.errors import InventoryError
from kbpg.inventory.load import parse
from kbpg.inventory.model import Inventory
from kbpg.steps.resources import firewall
from kbpg.steps.resources.firewall import (
    PortRule,
    format_network,
    merge_networks,
    port_rules,
    render_rules_file,
)

HOSTS = """
db:
  - {name: db-1, address: 10.0.0.120}
  - {name: db-2, address: 10.0.0.121}
  - {name: db-3, address: 10.0.0.122}
proxies:
  - {name: px-1, address: 10.0.0.11}
  - {name: px-2, address: 10.0.0.12}
"""
DATABASES = "10.0.0.120 10.0.0.121 10.0.0.122"
EVERYWHERE = f"10.0.0.11 10.0.0.12 {DATABASES}"


def inventory(prepare: str = "firewall: managed", more: str = "", hosts: str = HOSTS) -> Inventory:
    return parse(f"cluster: {{name: kb{more}}}\nprepare: {{{prepare}}}\n{hosts}", "i.yaml")


def table(inv: Inventory, name: str) -> dict[int, str | None]:
    return {
        each.port: None if each.sources is None else " ".join(map(format_network, each.sources))
        for each in port_rules(inv, inv.host(name))
    }


def refused(prepare: str, more: str = "") -> str:
    with pytest.raises(InventoryError) as caught:
        parse(f"cluster: {{name: kb}}\nprepare: {{{prepare}}}\n{more}{HOSTS}", "i.yaml")
    return "\n".join(caught.value.lines())


def test_firewall_defaults_to_managed_and_accepts_only_managed_or_off() -> None:
    assert parse(f"cluster: {{name: kb}}{HOSTS}", "i.yaml").prepare.firewall == "managed"
    assert inventory("firewall: off").prepare.firewall == "off"
    assert "expected managed or off" in refused("firewall: report")


def test_db_hosts_allow_all_hosts_but_raft_allows_only_db_hosts() -> None:
    assert table(inventory("firewall: managed, allowed_clients: [10.9.0.0/16]"), "db-2") == {
        7000: DATABASES,
        8008: EVERYWHERE,
        5432: EVERYWHERE,
    }


def test_proxies_allow_every_client_but_no_scraper_without_allowed_clients() -> None:
    assert table(inventory(), "px-1") == {**dict.fromkeys((5432, 5433, 6432)), 8404: EVERYWHERE}


def test_proxies_allow_hosts_clients_and_load_balancer() -> None:
    inv = inventory(
        'firewall: managed, allowed_clients: [10.9.0.0/16, "2001:db8::/32"]', ", load_balancer: 10.0.0.10"
    )
    clients = f"10.0.0.10 {EVERYWHERE} 10.9.0.0/16 2001:db8::/32"
    assert table(inv, "px-2") == dict.fromkeys((5432, 5433, 6432, 8404), clients)


def test_scrapers_reach_only_metrics_ports() -> None:
    """That includes Patroni's port, where changes additionally require authentication."""
    watched = "monitoring: {scrape_from: [10.20.0.5]}\n"
    inv = inventory("firewall: managed, allowed_clients: [10.9.0.0/16]", hosts=watched + HOSTS)
    scrapers, clients = f"{EVERYWHERE} 10.20.0.5", f"{EVERYWHERE} 10.9.0.0/16"
    assert table(inv, "db-1") == {
        7000: DATABASES,
        5432: EVERYWHERE,
        **dict.fromkeys((8008, 9100, 9187), scrapers),
    }
    assert table(inv, "px-1") == {
        **dict.fromkeys((5432, 5433, 6432), clients),
        8404: f"{clients} 10.20.0.5",
        9100: scrapers,
        9127: scrapers,
    }


def test_empty_allowed_clients_allows_only_the_hosts() -> None:
    inv = inventory("firewall: managed, allowed_clients: []", ", load_balancer: db.example.org")
    assert set(table(inv, "px-1").values()) == {EVERYWHERE}


def test_only_inventory_hosts_are_allowed_on_db_ports() -> None:
    more = HOSTS.replace(
        "proxies:", "  - {name: db-4, address: 10.0.0.123}\n  - {name: db-5, address: 10.0.1.5}\nproxies:"
    )
    before, after = inventory(), inventory(hosts=more)
    for name in ("db-1", "db-2", "db-3"):
        for port, sources in table(after, name).items():
            assert str(sources).endswith(f"{DATABASES} 10.0.0.123 10.0.1.5"), port
    assert "10.0.1.5" not in str(table(before, "db-1"))


networks = st.builds(
    lambda address, length: ip_network((int(address), length), strict=False),
    st.ip_addresses(v=4),
    st.integers(1, 32),
) | st.builds(
    lambda address, length: ip_network((int(address), length), strict=False),
    st.ip_addresses(v=6),
    st.integers(1, 128),
)


@settings(max_examples=200)
@given(st.lists(networks, max_size=6))
def test_merged_networks_hold_the_same_addresses_and_never_overlap(given: list[firewall.Network]) -> None:
    found = merge_networks(given)
    for index, each in enumerate(found):
        assert not any(each.version == o.version and each.overlaps(o) for o in found[index + 1 :])  # type: ignore[arg-type]
    for each in given:
        for edge in (each.network_address, each.broadcast_address):
            assert any(edge in other for other in found)
    for each in found:
        for edge in (each.network_address, each.broadcast_address):
            assert any(edge in other for other in given)


# --- the file ----------------------------------------------------------------------------------------


def statements(text: str) -> list[str]:
    return [line.strip() for line in text.splitlines() if line.strip() and not line.strip().startswith("#")]


def test_rules_file_replaces_only_kbpgs_table() -> None:
    inv = inventory('firewall: managed, allowed_clients: [10.9.0.0/16, "2001:db8::/32"]')
    for host in inv.hosts:
        found = statements(render_rules_file(inv, host).decode())
        assert found[:6] == [
            "add table inet kbpg",
            "delete table inet kbpg",
            "table inet kbpg {",
            "chain input {",
            "type filter hook input priority filter; policy accept;",
            'iifname "lo" accept comment "from the host itself"',
        ]
        assert not re.search(r"flush|policy drop|reject|dport (22|ssh)\b", "\n".join(found))
        # Every drop rule names one port, and follows the rules that accept its allowed sources
        assert all(re.fullmatch(r"tcp dport \d+ counter drop", line) for line in found if "drop" in line)


def test_drops_follow_accepts_and_apply_only_to_new_connections() -> None:
    inv = inventory('firewall: managed, allowed_clients: ["2001:db8::/32"]')
    found = statements(render_rules_file(inv, inv.host("px-1")).decode())
    at = found.index('tcp flags & (fin | syn | rst | ack) != syn accept comment "no attempt to connect"')
    assert all(found.index(line) > at for line in found if "dport" in line)
    mine = [line for line in found if "dport 6432 " in line]
    assert [line.split()[0] for line in mine] == ["ip", "ip6", "tcp"]


def test_direct_from_opens_only_the_postgresql_port() -> None:
    roles = "roles: [{name: watcher, direct_from: [10.9.0.7, 10.8.0.0/16]}, {name: other}]\n"
    without, with_it = (table(inventory(hosts=more + HOSTS), "db-2") for more in ("\n", f"\n{roles}"))
    assert {port for port in with_it if with_it[port] != without[port]} == {5432}
    assert set(str(with_it[5432]).split()) - set(str(without[5432]).split()) == {"10.9.0.7", "10.8.0.0/16"}
    assert table(inventory(hosts=f"\n{roles}{HOSTS}"), "px-1") == table(inventory(), "px-1")


def test_unrestricted_port_has_no_rule() -> None:
    inv = inventory()
    assert "dport 6432" not in "\n".join(statements(render_rules_file(inv, inv.host("px-1")).decode()))


@given(st.lists(networks, max_size=5))
@settings(max_examples=100)
def test_rules_file_lists_networks_under_their_address_family(given: list[firewall.Network]) -> None:
    text = firewall.render(
        "firewall/firewall.nft.j2", guarded=[PortRule(6432, "PgBouncer", merge_networks(given))]
    )
    found: list[firewall.Network] = []
    for family, sources in re.findall(r"(ip6?) saddr \{ (.*?) \} tcp", text):
        for each in sources.split(", "):
            network = ip_network(each)
            assert network.version == (6 if family == "ip6" else 4)
            found.append(network)
    assert merge_networks(found) == merge_networks(given)
    assert text.count("{") == text.count("}")


@pytest.mark.external
@pytest.mark.skipif(
    not shutil.which("systemd-analyze"),
    reason="needs systemd-analyze (systemd)",
)
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    inv = inventory()
    (tmp_path / "firewall.nft").write_bytes(render_rules_file(inv, inv.host("db-1")))
    unit = tmp_path / firewall.FIREWALL_UNIT
    text = firewall.render_unit_file(inv).decode()
    unit.write_text(text.replace("/usr/sbin/nft", "/bin/true"))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert not [line for line in done.stderr.splitlines() if firewall.FIREWALL_UNIT in line], done.stderr
    assert "/opt/keybuzz/kbpg/firewall.nft" in text


# --- inventory validation ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("network", "says"),
    [
        ("10.9.0.1/16", "has host bits set: write the network 10.9.0.0/16"),
        ("0.0.0.0/0", "matches every address"),
        ('"::/0"', "matches every address"),
        ("clients.example.org", "expected an address or network (firewall rules cannot use host names)"),
        ("10.9.0.0/33", "expected a network such as 10.20.0.0/16"),
        ("10.9.0.0-10.9.0.9", "expected a network such as"),
        (
            '"10.9.0.0/16 }; flush ruleset"',
            "expected an address or network (firewall rules cannot use host names)",
        ),
        ('"10.9.0.0/16\\n"', "a line break"),
        ('"::ffff:10.9.0.0/112"', "is an IPv4-mapped address: write it as IPv4"),
        ('"fe80::1%eth0"', "expected a network such as"),
        ('"fe80::1%} accept; flush ruleset #"', "expected a network such as"),
        ("127.0.0.0/8", "is a loopback address"),
        ("224.0.0.0/4", "is a multicast address"),
        ('""', "must not be empty"),
        ("7", "expected text"),
    ],
)
def test_invalid_networks_are_refused(network: str, says: str) -> None:
    assert says in refused(f"firewall: managed, allowed_clients: [{network}]")


def test_networks_that_together_cover_every_address_are_refused() -> None:
    said = refused("firewall: managed, allowed_clients: [0.0.0.0/1, 128.0.0.0/1]")
    assert "prepare.allowed_clients: these networks together cover every IPv4 address" in said


def test_allowed_clients_without_a_firewall_is_refused() -> None:
    assert "is not enforced while prepare.firewall is off" in refused(
        "firewall: off, allowed_clients: [10.9.0.0/16]"
    )


def test_invalid_list_entry_is_reported_once() -> None:
    assert refused("firewall: managed, allowed_clients: [nonsense, 10.9.0.0/16]").count("i.yaml:") == 1


@pytest.mark.parametrize(
    "ssh", ["ssh: {port: 7000}\n", "ssh: {port: 8008, jump: boss@jump:22}\n", "ssh: {port: 6432}\n"]
)
def test_ssh_port_must_not_be_a_filtered_port(ssh: str) -> None:
    assert "is also the SSH port of" in refused("firewall: managed", ssh)


def test_ssh_port_conflict_is_refused_with_a_separate_ssh_address() -> None:
    hosts = HOSTS.replace("10.0.0.11}", "10.0.0.11, ssh: {host: 192.0.2.1, port: 6432}}")
    inventory("firewall: off", hosts=hosts)
    with pytest.raises(InventoryError) as caught:
        inventory(hosts=hosts)
    lines = caught.value.lines()
    assert len([line for line in lines if "ports.pgbouncer: 6432 is also the SSH port of px-1" in line]) == 1


def test_each_host_allows_its_own_address_for_ssh_tunnels() -> None:
    inv = inventory("firewall: managed, allowed_clients: []")
    for host in inv.hosts:
        for each in port_rules(inv, host):
            assert any(ip_address(host.address) in network for network in each.sources or ()), each.title
