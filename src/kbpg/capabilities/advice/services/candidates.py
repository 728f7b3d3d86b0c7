"""Derive the B-tree indexes that might help a plan. The planner judges them, so a wrong guess costs only time.

No SQL is parsed: `EXPLAIN (VERBOSE)` prints conditions in one canonical form, with each column as `alias.column`.
"""

import math
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from kbpg.capabilities.advice.services.plans import PlanNode, node_types, table_scans, walk
from kbpg.capabilities.advice.services.tables import Table

MAX_KEYS = 3
MAX_CANDIDATES_PER_SCAN = 30
MAX_PARTITION_INDEXES = 1000
"""For each scan. hypopg compares every hypothetical index with every partition, and has about 2,500 OIDs."""

NAME = r'(?:"(?:[^"]|"")+"|[a-z_][a-z0-9_]*)'
COLUMN = rf"(?P<alias>{NAME})\.(?P<column>{NAME})(?P<cast>\)::text)?"
_OPERAND = re.compile(rf"(?:\b(?P<function>lower|upper|md5)\(\(?)?{COLUMN}(?(function)\))")
_SORT_KEY = re.compile(rf"\(*{COLUMN}\)*(?P<descending> DESC)?(?P<nulls> NULLS (?:FIRST|LAST))?")
_EXTREME = re.compile(rf"\b(?:min|max)\(\(?(?:{NAME}\.)?({NAME})\)")
_EQUALITY = ("=", "IS NULL")
_RANGE = ("<", "<=", ">", ">=", "IS NOT NULL")
_SCAN_CONDITIONS = ("Filter", "Index Cond", "Recheck Cond")
_JOIN_CONDITIONS = ("Hash Cond", "Merge Cond", "Join Filter", "Index Cond")


@dataclass(frozen=True)
class Candidate:
    table: Table
    keys: tuple[str, ...]

    def __str__(self) -> str:
        return self.on(self.table.name)

    def on(self, relation: str) -> str:
        return f"{relation} ({', '.join(self.keys)})"

    def is_prefix_of(self, other: Candidate) -> bool:
        return other.keys[: len(self.keys)] == self.keys

    @property
    def has_expression(self) -> bool:
        return any(key.endswith(")") for key in self.keys)

    @property
    def exists(self) -> bool:
        indexed = {each.leaf for each in self.table.indexes if each.is_valid and each.begins_with(self.keys)}
        return len(indexed) == len(self.table.leaves)


@dataclass(frozen=True)
class Scan:
    """The `node` of a `plan` that reads `table`."""

    plan: PlanNode
    node: PlanNode
    table: Table

    def candidates(self) -> list[Candidate]:
        key_lists = [tuple(dict.fromkeys(keys))[:MAX_KEYS] for keys in self._key_lists() if keys]
        found = [Candidate(self.table, keys) for keys in dict.fromkeys(key_lists)]
        if len(table_scans(self.plan)) > 1:  # hypopg applies an expression to a statement's first table
            found = [each for each in found if not each.has_expression]
        limit = min(MAX_CANDIDATES_PER_SCAN, math.ceil(MAX_PARTITION_INDEXES / len(self.table.leaves)))
        return [each for each in found if not each.exists][:limit]

    @property
    def filters_indexed_column(self) -> bool:
        """Whether actual values may allow an index that the generic plan cannot use, such as a partial one."""
        filtered = {match["column"] for match in self._operands([self.node.get("Filter", "")])}
        return any(
            filtered.intersection(re.findall(NAME, f"{index.first_key} {index.expressions}"))
            for index in self.table.indexes
            if index.is_valid
        )

    @property
    def matches_indexed_pattern(self) -> bool:
        """Whether it has `LIKE` on an indexed column. A generic plan never uses a B-tree for that."""
        matched = self._compared_keys([self.node.get("Filter", "")], ["~~"])
        return any(index.first_key in matched for index in self.table.indexes)

    def _key_lists(self) -> Iterator[list[str]]:
        own = [self.node.get(name, "") for name in _SCAN_CONDITIONS]
        others = [node for node in walk(self.plan) if node is not self.node]
        joins = [node[name] for node in others for name in _JOIN_CONDITIONS if name in node]
        equal = self._compared_keys(own, _EQUALITY) + self._flags(own)
        ranges = self._compared_keys(own + joins, _RANGE)
        joined = self._compared_keys(joins, _EQUALITY)

        for key in (*equal, *joined, *ranges):
            yield [key]
        yield equal
        yield joined
        for order in self._orders():
            yield order
            yield equal[:2] + order
            yield from ([key, *order] for key in equal)
        for key in ranges:
            yield [*equal[:2], key]
        for key in joined:
            yield [key, *equal[:1], *ranges[:1]]

    def _compared_keys(self, conditions: Iterable[str], operators: Iterable[str]) -> list[str]:
        """Return the keys next to one of these operators, the most selective first."""
        distinct_values = {}
        for match in self._operands(conditions):
            before = match.string[: match.start()].rstrip("(")
            after = match.string[match.end() :]
            if any(before.endswith(f" {each} ") or re.match(f" {each}[ )]", after) for each in operators):
                distinct_values[_index_key(match)] = self.table.columns[match["column"]].distinct_values
        return sorted(distinct_values, key=lambda key: -distinct_values[key])

    def _flags(self, conditions: Iterable[str]) -> list[str]:
        """Return the columns with two values. A boolean is a condition without an operator."""
        names = [match["column"] for match in self._operands(conditions)]
        return [name for name in names if self.table.columns[name].distinct_values <= 2]

    def _orders(self) -> Iterator[list[str]]:
        """Yield the orders in which the scan could stop early."""
        is_limited = "Limit" in node_types(self.plan)
        for node in walk(self.plan):
            if is_limited and "Sort Key" in node:
                yield self._sort_keys(node["Sort Key"])
            if node["Node Type"] == "Aggregate":
                extremes = _EXTREME.findall(" ".join(node.get("Output", ())))
                yield from ([column] for column in extremes if column in self.table.columns)
        if is_limited:  # the plan may follow an index for its order, and discard most rows
            followed = [each for each in self.table.indexes if each.relation == self.node.get("Index Name")]
            yield [each.first_key for each in followed if each.first_key in self.table.columns]

    def _sort_keys(self, texts: Iterable[str]) -> list[str]:
        matches = []
        for text in texts:
            match = _SORT_KEY.fullmatch(text)
            if not match or not self._is_own(match):
                break
            matches.append(match)
        if all(match["descending"] and not match["nulls"] for match in matches):
            return [match["column"] for match in matches]  # an index can be read backwards
        return [match.expand(r"\g<column>\g<descending>\g<nulls>") for match in matches]

    def _operands(self, conditions: Iterable[str]) -> list[re.Match[str]]:
        return [match for text in conditions for match in _OPERAND.finditer(text) if self._is_own(match)]

    def _is_own(self, match: re.Match[str]) -> bool:
        aliases = {self.node["Alias"]}
        if self.table.is_partitioned:  # the partitions of `t` are `t_1`, `t_2` and so on
            aliases.add(re.sub(r"_\d+$", "", self.node["Alias"]))
        return unquote(match["alias"]) in aliases and match["column"] in self.table.columns


def unquote(name: str) -> str:
    return name[1:-1].replace('""', '"') if name.startswith('"') else name


def _index_key(operand: re.Match[str]) -> str:
    column = operand["column"]
    if not operand["function"]:
        return column
    argument = f"({column})::text" if operand["cast"] else column
    return f"{operand['function']}({argument})"
