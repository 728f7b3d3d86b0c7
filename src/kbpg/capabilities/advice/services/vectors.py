"""pgvector's types and operators, and the nearest-neighbor searches in a plan."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import psycopg

from kbpg.capabilities.advice.services.candidates import NAME, unquote
from kbpg.capabilities.advice.services.indexes import Index, read_indexes
from kbpg.capabilities.advice.services.plans import PlanNode, node_types, table_scans, walk

METRICS = {"<->": "l2", "<#>": "ip", "<=>": "cosine", "<+>": "l1", "<~>": "hamming", "<%>": "jaccard"}
"""The middle of an operator class's name, by operator."""
MAX_DIMENSIONS = {"vector": 2000, "halfvec": 4000, "bit": 64_000, "sparsevec": 1_000_000_000}
"""What an HNSW index accepts."""
MIN_ROWS = 2000
"""With fewer rows to compare, an exact search is fast enough."""
SECOND_SORT_KEY_VERSION = 170000
"""From this version on, an incremental sort can follow a vector index."""

_FUNCTIONS = {"l2_distance": "<->", "inner_product": "<#>", "cosine_distance": "<=>", "l1_distance": "<+>"}
_OPERATOR = rf"(?:OPERATOR\({NAME}\.)?(?P<operator>{'|'.join(map(re.escape, METRICS))})\)?"
_CAST = rf"\)::(?:{NAME}\.)?(?P<type>{'|'.join(MAX_DIMENSIONS)})(?:\((?P<dimensions>\d+)\))?"
_COLUMN = rf"(?P<alias>{NAME})\.(?P<column>{NAME})(?:{_CAST})?"
_DISTANCES = (
    re.compile(rf"{_COLUMN} {_OPERATOR} "),
    re.compile(rf" {_OPERATOR} \(?{_COLUMN}\)"),
    re.compile(rf"\b(?P<operator>{'|'.join(_FUNCTIONS)})\(\(?{_COLUMN}"),
)
_SCHEMA_QUERY = "select extnamespace::regnamespace::text from pg_extension where extname = 'vector'"
_COLUMN_TYPE_QUERY = """
select typname, nullif(atttypmod, -1)
  from pg_attribute join pg_type t on t.oid = atttypid
 where attrelid = to_regclass(%s) and attname = %s and typname = any(%s)
"""


@dataclass(frozen=True)
class VectorType:
    name: str
    dimensions: int | None

    def __str__(self) -> str:
        return f"{self.name}({self.dimensions})" if self.dimensions else self.name

    @property
    def can_be_indexed(self) -> bool:
        return self.dimensions is not None and self.dimensions <= MAX_DIMENSIONS[self.name]

    def operator_class(self, operator: str) -> str:
        return f"{self.name}_{METRICS[operator]}_ops"


@dataclass(frozen=True)
class ExactSearch:
    """A `scan` whose rows are all compared with a vector. `obstacle` is why no index could serve it as written."""

    scan: PlanNode
    column: str
    cast: VectorType | None
    operator: str
    obstacle: str | None


def read_pgvector_schema(connection: psycopg.Connection[Any]) -> str | None:
    row = connection.execute(_SCHEMA_QUERY).fetchone()
    return row[0] if row else None


def read_vector_indexes(connection: psycopg.Connection[Any]) -> list[Index]:
    return [each for each in read_indexes(connection) if each.method in ("hnsw", "ivfflat")]


def read_column_type(connection: psycopg.Connection[Any], table: str, column: str) -> VectorType | None:
    """Return None for a type that is not pgvector's: PostGIS and pg_trgm have some of the same operators."""
    row = connection.execute(_COLUMN_TYPE_QUERY, [table, unquote(column), list(MAX_DIMENSIONS)]).fetchone()
    return VectorType(*row) if row else None


def operator_of(index: Index) -> str | None:
    operator_class = index.keys[0].operator_class
    return next((each for each, metric in METRICS.items() if operator_class.endswith(f"_{metric}_ops")), None)


def find_exact_searches(plan: PlanNode, server_version: int) -> Iterator[ExactSearch]:
    for node in walk(plan):
        is_sort = node["Node Type"] == "Sort"
        if node["Plan Rows"] < MIN_ROWS or not (is_sort or node["Node Type"] == "Seq Scan"):
            continue
        text = node["Sort Key"][0] if is_sort else node.get("Filter", "")
        for match in (each for pattern in _DISTANCES for each in pattern.finditer(text)):
            scan = _find_scan(node, unquote(match["alias"]))
            if scan is None:
                continue
            dimensions = int(match["dimensions"]) if match["dimensions"] else None
            yield ExactSearch(
                scan,
                match["column"],
                cast=VectorType(match["type"], dimensions) if match["type"] else None,
                operator=_FUNCTIONS.get(match["operator"], match["operator"]),
                obstacle=_obstacle(plan, node, match, server_version),
            )


def _find_scan(node: PlanNode, alias: str) -> PlanNode | None:
    """Return the scan with this alias, or one of its partitions, unless they have few rows or a vector index."""
    scans = [each for each in table_scans(node) if each["Alias"] == alias]
    scans = scans or [each for each in table_scans(node) if re.sub(r"_\d+$", "", each["Alias"]) == alias]
    scans = [each for each in scans if "Order By" not in each]
    return scans[0] if sum(each["Plan Rows"] for each in scans) >= MIN_ROWS else None


def _obstacle(plan: PlanNode, node: PlanNode, distance: re.Match[str], server_version: int) -> str | None:
    if "Sort Key" not in node:
        return "filters by the distance without sorting by it"
    if distance["operator"] in _FUNCTIONS:
        return f"calls {distance['operator']}() instead of the operator"
    if not _is_outermost(distance):
        return "sorts by an expression around the distance"
    if not distance.string.endswith(")"):
        return "sorts in descending order, or with nulls first"
    if len(node["Sort Key"]) > 1 and server_version < SECOND_SORT_KEY_VERSION:
        return "sorts by more than the distance"
    if "Limit" not in node_types(plan):
        return "has no LIMIT"
    return None


def _is_outermost(distance: re.Match[str]) -> bool:
    """Return whether a sort key is the distance itself. EXPLAIN then prints it in two pairs of parentheses."""
    before = distance.string[: distance.start("operator")]
    before = re.sub(r'"[^"]*"|OPERATOR\(', "", before)
    return before.startswith("((") and before.count("(") - before.count(")") == 2
