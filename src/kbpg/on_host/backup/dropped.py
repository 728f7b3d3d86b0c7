"""Find what was dropped together with a table or schema, and which of that can be defined again."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from kbpg.on_host.backup import dependencies
from kbpg.on_host.backup.dependencies import PG_CLASS, PG_NAMESPACE, PG_REWRITE, Address, CatalogObject
from kbpg.on_host.backup.instance import Session

_DEPENDENCIES = """
select classid, objid, objsubid, refclassid, refobjid, refobjsubid, deptype::text from pg_depend where objid >= 16384
"""
_INCOMPLETE_DEFINITIONS = ("table", "table column", "sequence", "extension")
"""These would come back without their data."""
_PREREQUISITES = {*dependencies.MOVABLE, "view", "schema"}
"""The kinds of objects that are also defined again if they were dropped separately."""


class _Node(NamedTuple):
    """A whole object if `column` is 0."""

    address: Address
    column: int = 0


class _Dependency(NamedTuple):
    """A row of pg_depend."""

    user: _Node
    used: _Node
    type: str


@dataclass(frozen=True)
class Outcome:
    """The objects to define again, including their internal parts, and descriptions of the others."""

    defined: set[Address]
    missing: list[str]


class Comparison:
    """Compares the copy, in which nothing has been renamed yet, with the live database."""

    def __init__(self, copy: Session, live: Session) -> None:
        self._copy = copy
        self._live = live
        self._objects: dict[_Node, CatalogObject] = {}
        self._is_live: dict[_Node, bool] = {}
        self._uses: dict[Address, list[_Dependency]] = defaultdict(list)
        self._users: dict[Address, list[_Dependency]] = defaultdict(list)
        for row in copy.execute(_DEPENDENCIES):
            dependency = _Dependency(_Node(row[0:2], row[2]), _Node(row[3:5], row[5]), row[6])
            self._uses[dependency.user.address].append(dependency)
            self._users[dependency.used.address].append(dependency)

    def identify(self, address: Address, column: int = 0) -> CatalogObject:
        node = _Node(address, column)
        if node not in self._objects:
            self._objects[node] = dependencies.identify(self._copy, address, column)
        return self._objects[node]

    def is_live(self, address: Address, column: int = 0) -> bool:
        """Return whether the live database has an object of this kind and name."""
        if column and self.identify(address).kind != "table":  # no other column can be looked up
            column = 0
        node = _Node(address, column)
        if node not in self._is_live:
            self._is_live[node] = dependencies.live_address(self._live, self.identify(*node)) is not None
        return self._is_live[node]

    def schema_of(self, address: Address) -> Address:
        return next(each.used.address for each in self._uses[address] if each.used.address[0] == PG_NAMESPACE)

    def parts_of(self, address: Address, types: str = "iP") -> set[Address]:
        """Return the object, and those that depend on it with these types of dependency."""

        def direct_parts(node: _Node) -> list[_Node]:
            return [_Node(each.user.address) for each in self._users[node.address] if each.type in types]

        return {node.address for node in _reach([_Node(address)], direct_parts)}

    def find_missing(self, root: Address, loaded: set[Address]) -> list[str]:
        """Describe what the `loaded` objects lack, and what used `root` and no longer exists."""
        return self._describe(
            node
            for node in self._dropped_with(root, loaded)
            if self._parents(node) & loaded or not self.is_live(*node)
        )

    def find_definable(
        self,
        root: Address,
        schemas: set[Address],
        restored: set[Address],
        replaced: set[Address],
        can_define: Callable[[Address], bool],
    ) -> Outcome:
        """Decide what to define after the `restored` objects have moved back into their `schemas`.

        Nothing that uses one of the `replaced` objects is defined, because the live one of that name is different.
        """
        candidates = self._dropped_with(root, restored | replaced) | set(map(_Node, schemas))
        lost = {node for node in candidates if not self.is_live(*node)}

        def lacks(node: _Node) -> set[_Node]:
            needs = (each for each in self._needs(node) if each.address not in restored)
            return {each for each in needs if each.address in replaced or not self.is_live(*each)}

        def is_definable(node: _Node) -> bool:
            kind = self.identify(*node).kind
            return (
                (node in lost or kind in _PREREQUISITES)
                and kind not in _INCOMPLETE_DEFINITIONS
                and node.address not in replaced
                and can_define(node.address)
            )

        definable = set(filter(is_definable, _reach(lost, lacks)))
        while blocked := {node for node in definable if not lacks(node) <= definable}:
            definable -= blocked
        defined = {part for node in _reach(lost & definable, lacks) for part in self.parts_of(node.address)}
        # Such as a domain's constraint, which is in the domain's definition
        inline = {node for node in lost if self._parents(node) & defined and not can_define(node.address)}
        return Outcome(defined, self._describe(lost - definable - inline))

    def _dropped_with(self, root: Address, excluded: set[Address]) -> set[_Node]:
        """Return what DROP … CASCADE removes, without internal parts and the columns of dropped relations."""

        def cascade(node: _Node) -> list[_Node]:
            users = [each.user for each in self._users[node.address] if node.column in (0, each.used.column)]
            owners = [each.used for each in self._uses[node.address] if (each.user, each.type) == (node, "i")]
            return users + owners

        dropped = _reach([_Node(root)], cascade)
        return {
            node
            for node in dropped
            if node.address not in excluded
            and self._whole(node) == node
            and not (node.column and _Node(node.address) in dropped)
        }

    def _whole(self, node: _Node) -> _Node:
        """Return the object of which this is an internal part, such as a row type's table; otherwise itself."""
        for each in self._uses[node.address]:
            if each.type in "iPe" and not each.user.column:
                return self._whole(each.used)
        return node

    def _parents(self, node: _Node) -> set[Address]:
        """Return the objects to which it belongs, such as a trigger's table."""
        return {each.used.address for each in self._uses[node.address] if each.type == "a"}

    def _needs(self, node: _Node) -> set[_Node]:
        """Return what its definition refers to. A view's is in a rule, and a composite type's in a relation."""
        parts = {part for part in self.parts_of(node.address, "i") if part[0] in (PG_CLASS, PG_REWRITE)}
        used = {self._whole(each.used) for part in parts | {node.address} for each in self._uses[part]}
        # Only a table's columns are dropped on their own
        needs = {
            each if self.identify(each.address).kind == "table" else _Node(each.address) for each in used
        }
        return needs - {node}

    def _describe(self, nodes: Iterable[_Node]) -> list[str]:
        """A table stands for its indexes and constraints too."""
        listed = set(nodes)
        whole = {node.address for node in listed if not node.column}
        return sorted(str(self.identify(*node)) for node in listed if not self._parents(node) & whole)


def _reach(start: Iterable[_Node], neighbours: Callable[[_Node], Iterable[_Node]]) -> set[_Node]:
    reached = set(start)
    pending = list(reached)
    while pending:
        found = set(neighbours(pending.pop())) - reached
        reached |= found
        pending += found
    return reached
