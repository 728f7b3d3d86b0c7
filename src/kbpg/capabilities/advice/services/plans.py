"""Plans, as `EXPLAIN (VERBOSE, FORMAT JSON)` returns them."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.capabilities.advice.services.workload import Statement

PlanNode = Mapping[str, Any]

_TABLE_SCANS = ("Seq Scan", "Index Scan", "Index Only Scan", "Bitmap Heap Scan")
_READ_ALL_INPUT = ("Sort", "Aggregate", "Hash", "SetOp", "Bitmap Heap Scan")


@dataclass(frozen=True)
class PlannedStatement:
    statement: Statement
    plan: PlanNode

    @property
    def cost(self) -> float:
        return float(self.plan["Total Cost"])


def walk(node: PlanNode) -> Iterator[PlanNode]:
    yield node
    for child in node.get("Plans", ()):
        yield from walk(child)


def nodes_that_stop_early(node: PlanNode, *, is_limited: bool = False) -> Iterator[PlanNode]:
    """Yield the nodes whose rows reach a `LIMIT` one by one."""
    if is_limited:
        yield node
    kind = node["Node Type"]
    limits_children = kind == "Limit" or (is_limited and kind not in _READ_ALL_INPUT)
    for child in node.get("Plans", ()):
        supplies_rows = child["Parent Relationship"] in ("Outer", "Member", "Subquery")
        yield from nodes_that_stop_early(child, is_limited=limits_children and supplies_rows)


def table_scans(plan: PlanNode) -> list[PlanNode]:
    return [node for node in walk(plan) if node["Node Type"] in _TABLE_SCANS]


def node_types(plan: PlanNode) -> set[str]:
    return {node["Node Type"] for node in walk(plan)}
