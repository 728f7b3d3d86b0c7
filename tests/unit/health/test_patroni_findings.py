"""Findings about Patroni's release, and about a node that is kept from becoming the primary."""

import pytest
from tests.fakes.health_scenario import Scenario

from kbpg.health.finding import Severity
from kbpg.services.patroni import ProbeReport


def findings(scenario):
    return {each.id: each for each in scenario.diagnose().findings}


@pytest.mark.parametrize(
    ("version", "reported"), [("3.3.11", True), ("4.1.6", True), ("4.1.10", True), ("5.0.0", False)]
)
def test_releases_with_faults_in_synchronous_replication(version, reported):
    scenario = Scenario()
    for host in scenario.context.db_names:
        scenario.change(host, scenario.ask.node, version=version)
    found = findings(scenario).get("patroni-outdated")
    assert (found and found.severity) == (Severity.WARNING if reported else None)


def test_the_remedy_promotes_the_node_with_the_later_timeline():
    scenario = Scenario()
    waiting = ProbeReport(later_timeline="192.0.2.3 has timeline 2, and this node only 1")
    scenario.change(
        "db-1", scenario.ask.node, role="replica", replicas=(), progress=waiting, received_lsn=900
    )
    scenario.change("db-2", scenario.ask.node, receiving=False, timeline=2, received_lsn=100)
    scenario.change("db-3", scenario.ask.node, receiving=False, timeline=2, received_lsn=200)
    finding = findings(scenario)["no-leader"]
    assert finding.remedy.startswith("copy the data directory of db-1, whose WAL may have diverged")
    assert finding.remedy.endswith("failover --to db-3 --accept-loss")
    assert waiting.later_timeline in finding.evidence[0]
