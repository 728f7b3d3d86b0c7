"""A renamed host is still the same node while Patroni uses its former name, which it does until a restart."""

import dataclasses
from typing import Any

from tests.fakes.health_scenario import Scenario
from tests.fakes.validation_scenario import subject

from kbpg.cli.report.acceptance import build_topology
from kbpg.health.acceptance.check import CheckOutcome
from kbpg.health.acceptance.cluster import check_single_primary

FORMER = {"db-1": "old-1", "db-2": "old-2"}


def renamed() -> Scenario:
    """Return a healthy cluster in which Patroni still uses the former names of the primary and one replica."""
    scenario = Scenario()

    def former(each: Any) -> Any:
        return dataclasses.replace(each, name=FORMER.get(each.name, each.name))

    for host in scenario.context.db_names:
        node = scenario.get(host, scenario.ask.node)
        replicas = tuple(map(former, node.replicas))
        scenario.change(host, scenario.ask.node, name=FORMER.get(host, host), replicas=replicas)
        members = tuple(map(former, scenario.get(host, scenario.members_fact)))
        scenario.report(host, scenario.members_fact, members)
    return scenario


def test_replica_with_a_former_name_counts_as_streaming() -> None:
    scenario = renamed()
    assert scenario.snapshot().streaming_replicas == {"db-2", "db-3"}
    assert scenario.diagnose().healthy, [found.id for found in scenario.diagnose().findings]


def test_lag_is_reported_for_a_replica_with_a_former_name() -> None:
    scenario = renamed()
    scenario.lag("old-2", 1 << 30)
    assert ("replica-lag", "db-2") in {(found.id, found.host) for found in scenario.diagnose().findings}


def test_primary_check_passes_while_the_primary_has_a_former_name() -> None:
    verdict = check_single_primary(subject(renamed()))
    assert (verdict.outcome, verdict.summary) == (
        CheckOutcome.PASSED,
        "db-1 is the primary and accepts writes, 3 nodes agree",
    )


def test_primary_check_reports_a_disagreement_by_host_name() -> None:
    scenario = renamed()
    members = tuple(
        dataclasses.replace(member, role="leader" if member.name == "old-2" else "replica")
        for member in scenario.get("db-3", scenario.members_fact)
    )
    scenario.report("db-3", scenario.members_fact, members)
    verdict = check_single_primary(subject(scenario))
    assert (verdict.outcome, verdict.summary) == (CheckOutcome.FAILED, "db-3 reports db-2 as the primary")


def test_report_topology_shows_the_lag_of_a_replica_with_a_former_name() -> None:
    scenario = renamed()
    scenario.lag("old-2", 4096)
    topology = build_topology(subject(scenario))
    assert topology["leader"] == "db-1"
    assert [
        (node["name"], node["state"], node["synchronous"], node["lag_bytes"], node["problem"])
        for node in topology["nodes"][1:]
    ] == [("db-2", "streaming", "quorum", 4096, None), ("db-3", "streaming", "quorum", 0, None)]
