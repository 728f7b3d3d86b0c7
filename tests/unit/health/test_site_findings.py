"""What `status` and `diagnose` make of the nodes' reports about the other site."""

import json
from dataclasses import asdict
from types import SimpleNamespace

import pytest
from tests.fakes.certificates import placeholders
from tests.fakes.small_cluster import CREDENTIALS
from tests.fakes.two_sites import write_inventories

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.capabilities.sites.diagnosis import check_inventories, check_pending_changes, check_settings
from kbpg.capabilities.sites.state import SiteReport, site_fact
from kbpg.capabilities.sites.status import STATUS
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.health.finding import Severity
from kbpg.inventory.load import load
from kbpg.services.membership import find_unlisted_hosts, membership_facts
from kbpg.services.site_changes import PENDING_STATE, SharedChange
from kbpg.steps.node import render_patroni_config


def first_site(directory, **settings):
    inventory = load(write_inventories(directory, settings)[0])
    return Context(inventory, CREDENTIALS, pki=placeholders(inventory), capabilities=CAPABILITIES)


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


def observed(check, context, facts=None):
    return list(check(SimpleNamespace(context=context, inventory=context.inventory, facts=facts)))


def test_pending_changes_are_read_from_the_hosts_and_a_revocation_is_critical(tmp_path):
    context = first_site(tmp_path)
    changes = [SharedChange("role shop"), SharedChange("a revocation", ("access", "revoke", "1a"), True)]
    file = SimpleNamespace(text=json.dumps({"changes": [asdict(each) for each in changes]}))
    role, revocation = observed(check_pending_changes, context, knowing(PENDING_STATE.fact(context), file))
    assert role.remedy == f"kbpg -i {context.inventory.path} apply-all --all-sites"
    assert revocation.remedy.endswith(" access revoke 1a")
    assert (role.severity, revocation.severity) == (None, Severity.CRITICAL)


def test_differences_between_the_inventories(tmp_path):
    same = first_site(tmp_path)
    assert observed(check_settings, same) == observed(check_inventories, same) == []
    (seen,) = observed(check_settings, first_site(tmp_path, postgresql={"parameters": {"jit": "off"}}))
    assert seen.seen.startswith("postgresql.parameters.jit: ")
    (seen,) = observed(check_inventories, first_site(tmp_path, roles=[{"name": "shop"}]))
    assert "roles: must be the same" in seen.evidence[0]


def test_removing_the_site_key_does_not_uninstall_the_other_sites_hosts(tmp_path):
    paired, alone = first_site(tmp_path), first_site(tmp_path, site=None)
    text = render_patroni_config(paired, paired.inventory.first_db)
    assert "replicator 192.0.2.2/32" in text
    fact, *_ = membership_facts(alone)["a-db"]
    assert find_unlisted_hosts(alone, knowing(fact, SimpleNamespace(text=text))) == []
