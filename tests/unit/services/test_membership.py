"""Finding the hosts that were added to or removed from the inventory of an installed cluster."""

from dataclasses import replace

import pytest
from tests.fakes.small_cluster import context
from tests.unit.inventory.test_layouts import inventory

from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.transport.address_book import FILE_NAME, read_address_book, update_address_book
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.hosts import HostSsh
from kbpg.services.files import FileFact, FileState
from kbpg.services.membership import UnlistedHost, find_unlisted_hosts, membership_facts
from kbpg.services.quorum import ConsensusMember
from kbpg.services.templates import render
from kbpg.steps.node import render_patroni_config
from kbpg.steps.resources.new_servers import add_new_hosts, find_new_hosts


def unlisted_hosts(before, after, partners=()):
    """Compare `after` with hosts that have the configuration of `before`, matched by name."""
    old, new, store = replace(context(), inventory=before), replace(context(), inventory=after), FactStore()
    for name, facts in membership_facts(new).items():
        for fact in facts:
            if not isinstance(fact, FileFact):
                store.put(
                    name, {fact.key: ConsensusMember(None, True, 1, 1, 1, dict.fromkeys(partners, False))}
                )
            elif before.is_db(name):
                text = render_patroni_config(old, before.host(name))
                store.put(name, {fact.key: FileState("0:0", 0o600, "", text)})
    return find_unlisted_hosts(new, Facts(store, ""))


def test_nothing_is_removed_from_an_unchanged_or_growing_cluster():
    assert unlisted_hosts(inventory(), inventory(), ["192.0.2.2:7000"]) == []
    assert unlisted_hosts(inventory((1,), (1,)), inventory()) == []


def test_each_lost_role_is_found():
    assert unlisted_hosts(inventory((1, 2, 3), (1, 2, 3, 4)), inventory((1,), (1, 2))) == [
        UnlistedHost("192.0.2.2", frozenset({"db"})),
        UnlistedHost("192.0.2.3", frozenset({"db", "proxy"})),
        UnlistedHost("192.0.2.4", frozenset({"proxy"})),
    ]


def test_a_member_that_only_raft_knows_is_found():
    assert unlisted_hosts(inventory(), inventory(), ["192.0.2.8:7000"]) == [
        UnlistedHost("192.0.2.8", frozenset({"db"}))
    ]


def test_a_new_address_is_not_a_removed_host():
    before = inventory(proxies=(4,))
    moved = before.db[2].model_copy(update={"address": "192.0.2.33"})
    after = before.model_copy(update={"db": (*before.db[:2], moved)})
    assert unlisted_hosts(before, after) == [UnlistedHost("192.0.2.3", frozenset({"db"}), moved="h3")]


def test_the_configuration_of_another_cluster_is_ignored():
    assert unlisted_hosts(inventory(cluster={"name": "kb2"}), inventory((1,), (1,))) == []


@pytest.mark.parametrize("tls", [TlsState("require"), TlsState("off"), TlsState("require", between=True)])
@pytest.mark.parametrize("cluster", [{}, {"virtual_ip": "192.0.2.9", "proxy_listen": "any"}])
def test_new_servers_are_added_to_haproxy_as_its_template_would(tls, cluster):
    before, after = inventory((1,), (4,), cluster), inventory((1, 2, 3), (4,), cluster)
    old, new = (
        render("haproxy/haproxy.cfg.j2", inventory=each, host=each.proxies[0], tls=tls)
        for each in (before, after)
    )
    assert [host.name for host in find_new_hosts(after, old)] == ["h2", "h3"]
    assert add_new_hosts(after, old) == new
    assert find_new_hosts(after, new) == find_new_hosts(after, "") == []


def test_the_address_book_keeps_the_ssh_settings_of_removed_hosts(tmp_path):
    before = inventory()
    ssh = HostSsh(host="198.51.100.3", port=2222, fingerprint=[f"SHA256:{'A' * 43}"])
    update_address_book(
        tmp_path, before.model_copy(update={"db": (before.db[2].model_copy(update={"ssh": ssh}),)})
    )
    update_address_book(tmp_path, inventory((1,), (1,)))
    found = read_address_book(tmp_path)["192.0.2.3"]
    assert (found.name, found.ssh) == ("h3", ssh)
    (tmp_path / FILE_NAME).write_text("[3]")
    assert read_address_book(tmp_path) == {}
