"""Findings about read-only routing, and about databases and roles that are not in the inventory."""

import dataclasses

import pytest
from tests.fakes.health_scenario import INVENTORY, Scenario

from kbpg.health.finding import Action, Severity


def no_replica_for_readers(scenario: Scenario) -> None:
    """Leave HAProxy on both proxies without a replica for reads, as when all of them lag."""
    for proxy in scenario.context.proxy_names:
        servers = tuple(
            dataclasses.replace(s, status="DOWN", check="L7STS") if s.proxy == "replicas" else s
            for s in scenario.get(proxy, scenario.ask.haproxy)
        )
        scenario.report(proxy, scenario.ask.haproxy, servers)


def test_read_only_connections_still_on_the_primary_are_a_notice() -> None:
    scenario = Scenario()
    scenario.report("proxy-2", scenario.ask.views.reads, ((False, "192.0.2.1"),))
    found = scenario.diagnose()
    assert found.healthy
    (notice,) = found.findings_with_ids("reads-on-leader")
    assert (notice.host, notice.severity) == ("proxy-2", Severity.NOTICE)
    assert notice.repair
    assert notice.repair.action is Action.RECONNECT_POOLER


@pytest.mark.parametrize(
    ("fallback", "instead"), [("primary", "the primary serves reads"), ("none", "no node serves reads")]
)
def test_finding_names_the_read_fallback_when_no_replica_is_available(fallback: str, instead: str) -> None:
    scenario = Scenario(INVENTORY + f"haproxy: {{read_fallback: {fallback}}}\n")
    no_replica_for_readers(scenario)
    for proxy in scenario.context.proxy_names:
        for view in (scenario.ask.views.replicas, scenario.ask.views.reads):
            if fallback == "none":
                scenario.silence(proxy, view, "server closed the connection unexpectedly")
            else:
                scenario.report(proxy, view, ((False, "192.0.2.1"),))
    found = scenario.diagnose()
    above = {finding.id for finding in found.findings if finding.severity > Severity.NOTICE}
    assert above == {"haproxy-replica-down"}
    assert not found.findings_with_ids("reads-on-leader")
    assert all(instead in finding.seen for finding in found.findings_with_ids("haproxy-replica-down"))


def test_role_that_is_not_in_the_inventory_is_a_notice() -> None:
    scenario = Scenario()
    more = {"gone": {"verifier": None, "login": True}}
    scenario.report("db-1", scenario.ask.roles, {**scenario.get("db-1", scenario.ask.roles), **more})
    found = scenario.diagnose()
    assert found.healthy
    (notice,) = found.findings_with_ids("unmanaged")
    assert (notice.host, notice.subject, notice.severity) == ("cluster", "role gone", Severity.NOTICE)
    assert notice.repair is None
