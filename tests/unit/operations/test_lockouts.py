"""The clients that a narrower firewall, or a PgBouncer without the superuser, would lock out."""

import socket
import subprocess
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import DATABASES, PROXIES, context

from kbpg.cli.session.client_effects import confirm_effects_on_clients
from kbpg.common.errors import Refused
from kbpg.engine.transport.host import Output
from kbpg.operations.lockouts import UNSEEN, PeersFact, RoleClientsFact, find_lockouts
from kbpg.steps.resources.firewall import LoadedRules, RulesFact, expected_rule_lines, port_rules

SCRAPER = "198.51.100.5"
FORMER_HOSTS = ["192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"]


def runtime(desired, *, applied=None, peers=None, superusers=()):
    """`applied` has the loaded rules. `peers` are px-1's, by listening port; None if they cannot be read."""

    def answer(fact, host):
        if isinstance(fact, RulesFact):
            old = applied and applied.inventory
            return LoadedRules(expected_rule_lines(port_rules(old, old.host(host))) if old else None)
        if isinstance(fact, RoleClientsFact):
            return superusers
        if host != "px-1":
            return {}
        return peers and {port: set(map(ip_address, peers[port])) for port in peers.keys() & fact.ports}

    facts = SimpleNamespace(get_or_none=answer)
    return SimpleNamespace(context=desired, hosts=(*DATABASES, *PROXIES), refresh_facts=lambda _: facts)


def lockouts(desired, *, had_superuser_access=False, **hosts):
    return find_lockouts(runtime(desired, **hosts), FORMER_HOSTS, had_superuser_access=had_superuser_access)


def test_the_first_firewall_names_only_the_addresses_that_it_blocks():
    desired = context("monitoring: {scrape_from: [198.51.100.6]}\n", "name: kb, load_balancer: 198.51.100.7")
    peers = {8404: [SCRAPER, "198.51.100.6", "198.51.100.7", "192.0.2.12"], 6432: ["198.51.100.8"]}
    found = lockouts(desired, peers=peers)
    assert found.clients == [
        f"px-1: the firewall blocks {SCRAPER}, now connected to port 8404 HAProxy's statistics"
    ]
    assert UNSEEN in found.lines()


def test_empty_hosts_and_unchanged_rules_lock_out_nobody():
    assert lockouts(context(), peers={}, had_superuser_access=True).lines() == []
    assert lockouts(context(), applied=context(), peers={8404: [SCRAPER]}).lines() == []
    assert lockouts(context("prepare: {firewall: off}\n"), peers={8404: [SCRAPER]}).lines() == []


def test_narrower_rules_name_the_networks_that_lose_access_but_no_removed_host():
    applied = context("prepare: {allowed_clients: [198.51.100.0/24, 192.0.2.4]}\n")
    desired = context("prepare: {allowed_clients: [198.51.100.128/25]}\n")
    found = lockouts(desired, applied=applied, peers={6432: [SCRAPER, "198.51.100.200", "192.0.2.4"]})
    assert found.clients == [f"px-1: the firewall blocks {SCRAPER}, now connected to port 6432 PgBouncer"]
    assert found.risks == ["the firewall restricts port 6432 PgBouncer, so far open to 198.51.100.0/24"]


def test_a_load_balancer_that_is_given_by_name_is_known_to_be_blocked():
    desired = context(cluster="name: kb, load_balancer: db.example.org")
    assert "health checks of db.example.org" in lockouts(desired, peers={8404: []}).clients[0]
    assert "health checks of db.example.org" in lockouts(desired, peers={}).risks[0]


def test_what_cannot_be_read_is_reported():
    lines = lockouts(context(), peers=None, superusers=None, had_superuser_access=True).lines()
    assert "px-1: could not list the connections that the firewall would block" in lines
    assert "px-1: could not list PgBouncer's clients" in lines


def test_the_sessions_of_the_superuser_are_named_when_it_loses_access():
    hosts = {"applied": context(), "peers": {6432: []}, "superusers": [SCRAPER]}
    found = lockouts(context(), had_superuser_access=True, **hosts)
    assert found.clients == [f"px-1: PgBouncer rejects kb_admin, now connected from {SCRAPER}"]
    assert lockouts(context(), **hosts).lines() == []
    kept = context("pgbouncer: {superuser_access: true}\n")
    assert lockouts(kept, had_superuser_access=True, **hosts).lines() == []


@pytest.mark.parametrize(
    ("peers", "yes", "answer", "continues"),
    [
        ([SCRAPER], False, None, False),
        ([SCRAPER], True, None, True),
        ([SCRAPER], False, True, True),
        ([], False, False, False),
        ([], False, None, True),
    ],
)
def test_confirmation(peers, yes, answer, continues):
    warnings = []
    records = SimpleNamespace(
        changed_defaults=list, warn=warnings.append, former_hosts=[], record=SimpleNamespace(revisions=[])
    )
    opening = SimpleNamespace(
        options=SimpleNamespace(yes=yes), make_runtime=lambda: runtime(context(), peers={8404: peers})
    )
    try:
        confirm_effects_on_clients(opening, records, None if answer is None else lambda _: answer)
    except Refused:
        assert not continues
    else:
        assert continues
    assert UNSEEN in warnings[0].detail


def test_peers_of_both_address_families_are_parsed():
    any_address, mapped = "0" * 32, "0000000000000000FFFF0000"
    lines = [
        "0B0200C0:20D4 00000000",
        "0B0200C0:20D4 056433C6",
        "0B0200C0:20D4 0B0200C0",
        f"{any_address}:238C {any_address}",
        f"{mapped}0B0200C0:238C {mapped}056433C6",
        "0B0200C0:1920 056433C6",
    ]
    found = PeersFact((8404, 9100, 6432)).parse(Output(0, "\n".join(lines)))
    assert found == {8404: {ip_address(SCRAPER)}, 9100: {ip_address(SCRAPER)}}


@pytest.mark.external
def test_the_script_finds_a_listener():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        fact = PeersFact((server.getsockname()[1],))
        text = subprocess.check_output(["sh", "-c", fact.script], text=True)
    assert fact.parse(Output(0, text)) == {fact.ports[0]: set()}
