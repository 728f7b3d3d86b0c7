"""What `status` and `diagnose` make of the nodes' reports about the other site."""

from types import SimpleNamespace

import pytest
from tests.fakes.certificates import placeholders
from tests.fakes.small_cluster import CREDENTIALS
from tests.fakes.two_sites import write_inventories

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.inventory.load import load
from kbpg.services.membership import find_unlisted_hosts, membership_facts
from kbpg.sites.health.status import STATUS
from kbpg.sites.services.state import SiteReport, site_fact
from kbpg.steps.node import render_patroni_config


def first_site(directory, **settings):
    inventory = load(write_inventories(directory, settings)[0])
    return Context(inventory, CREDENTIALS, pki=placeholders(inventory))


def knowing(fact, value):
    store = FactStore()
    store.put("a-db", {fact.key: value})
    return Facts(store, "a-db")


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"streaming": True, "lag": 60}, []),
        ({"streaming": True, "lag": 61}, ["site-lag: site b is lagging: lag 61.0 s, limit 60 s"]),
        ({}, ["site-not-streaming: site b is not streaming: lag unknown"]),
        (
            {"standby": True, "peer_writable": True, "lag": 3},
            ["site-not-streaming: site a is not streaming: lag 3.0 s"],
        ),
        ({"standby": True, "lag": 9}, ["site-source-lost: no primary responds at site b: lag 9.0 s"]),
        (
            {"standby": True, "releasing": 5},
            ["site-switchover-unfinished: the switchover to site b has not finished"],
        ),
        ({"fenced": True}, ["site-fenced: site a is fenced: site b was promoted"]),
    ],
)
def test_problems(tmp_path, values, expected):
    context = first_site(tmp_path)
    facts = knowing(site_fact(context), SiteReport(leader=True, **values))
    assert [f"{each.kind.findings[0]}: {each}" for each in STATUS.problems(context, facts)] == expected


def test_removing_the_site_key_does_not_uninstall_the_other_sites_hosts(tmp_path):
    paired, alone = first_site(tmp_path), first_site(tmp_path, site=None)
    text = render_patroni_config(paired, paired.inventory.first_db)
    assert "replicator 192.0.2.2/32" in text
    fact, *_ = membership_facts(alone)["a-db"]
    assert find_unlisted_hosts(alone, knowing(fact, SimpleNamespace(text=text))) == []
