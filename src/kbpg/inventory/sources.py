"""The files from which one site's inventory is read: its own, and the one that it shares with the other site."""

from dataclasses import dataclass, field
from pathlib import Path

from kbpg.inventory.document import InventoryProblem, Loc, Node

SHARED_KEY = ("site", "shared")
_OWN_KEYS = (("site", "name"), ("site", "peer"), SHARED_KEY, ("db",), ("proxies",))


@dataclass
class Sources:
    """The contents of both files, and their merged `root`. Inventories with the same settings are equal."""

    own: bytes = field(default=b"", compare=False, repr=False)
    root: Node = field(default_factory=lambda: Node(0), compare=False, repr=False)
    shared_path: Path | None = None
    shared: bytes | None = field(default=None, compare=False, repr=False)

    def own_sets(self, loc: Loc) -> bool:
        node = self.root.find(loc)[1]
        return node is not None and node.file is None

    def shared_sets(self, loc: Loc) -> bool:
        node = self.root.find(loc)[1]
        return node is not None and node.file is not None


def merge_shared(own: Node, shared: Node) -> list[InventoryProblem]:
    """Add the shared file's keys to `own`, in place. Sections are merged; any other key may be in only one file."""
    misplaced = [loc for loc in _OWN_KEYS if shared.find(loc)[1]]
    if misplaced:
        return [shared.problem_at(loc, "belongs in each site's own inventory") for loc in misplaced]
    return _merge_sections(own, shared, ())


def _merge_sections(own: Node, shared: Node, loc: Loc) -> list[InventoryProblem]:
    problems = []
    for key, theirs in shared.children.items():
        ours = own.children.get(key)
        if ours is None or (ours.value is None and isinstance(theirs.value, dict)):
            assert isinstance(own.value, dict)  # noqa: S101 (only sections are merged)
            own.children[key] = theirs
            own.value[key] = theirs.value
        elif isinstance(ours.value, dict) and (theirs.value is None or isinstance(theirs.value, dict)):
            problems += _merge_sections(ours, theirs, (*loc, key))
        elif ours.value is not None or theirs.value is not None:
            text = f"is also set in {theirs.file}:{theirs.line}: remove one of them"
            problems.append(InventoryProblem(ours.line, (*loc, key), text))
    return problems
