"""What `diagnose` reports about two primaries."""

import pytest
from tests.fakes.health_scenario import Scenario

from kbpg.health.finding import Finding
from kbpg.services.divergence import Branch, BranchFact, describe_divergence


def branch(timeline: int, lsn: int, history: str = "", xid: int = 700) -> Branch:
    return Branch(timeline, lsn, xid, {f"{timeline:08X}.history": history})


def diagnose(first: Branch | None, second: Branch) -> Finding:
    scenario = Scenario()
    scenario.change("db-3", scenario.ask.node, role="primary", receiving=False)
    fact = BranchFact(scenario.context.superuser_login())
    scenario.report("db-1", fact, first)
    scenario.report("db-3", fact, second)
    (finding,) = scenario.diagnose().findings_with_ids("two-leaders")
    return finding


@pytest.mark.parametrize(
    ("first", "second", "where"),
    [
        (branch(1, 0x90), branch(2, 0x70, "1 0/50"), "at 0/50 on timeline 1"),
        (branch(1, 0x50), branch(2, 0x70, "1 0/50"), "at 0/50 on timeline 1"),
        (branch(2, 0x90, "1 0/40"), branch(2, 0x70, "1 0/50"), "at 0/40 on timeline 1"),
        (branch(2, 0x90, "1 0/50"), branch(3, 0x70, "1 0/50"), "at 0/50 on timeline 1"),
        (branch(2, 0x90, "1 0/10"), branch(4, 0x70, "1 0/10\n2 0/20\n3 0/30"), "at 0/20 on timeline 2"),
        (branch(2, 0x90, "1 0/50"), branch(2, 0x70, "1 0/50"), "at or after 0/50 on timeline 1"),
        (branch(1, 0x90), branch(1, 0x70), "at or after 0/0 on timeline 1"),
    ],
)
def test_the_point_of_divergence(first: Branch, second: Branch, where: str) -> None:
    assert describe_divergence({"a": first, "b": second})[0] == f"they diverged {where}"


def test_transactions_count_more_than_the_timeline_and_the_wal() -> None:
    finding = diagnose(branch(1, 0x90, xid=750), branch(2, 1 << 24, "1 0/50"))
    assert finding.remedy.endswith("failover demote-others --to db-1")
    assert "64 bytes of WAL since then, and 50 more write transactions than db-3" in finding.evidence[1]


def test_no_node_is_recommended_without_a_comparison() -> None:
    assert diagnose(None, branch(2, 0x70, "1 0/50")).remedy.endswith("diagnose")


def test_a_branch_is_read_from_a_primary_only() -> None:
    fact = BranchFact(Scenario().context.superuser_login())
    row = ("0000001A0000000000000000", "0/90", "700", {"0000001A.history": "1 0/50"})
    assert fact.parse([row]) == branch(26, 0x90, "1 0/50")
    assert fact.parse([]) is None
