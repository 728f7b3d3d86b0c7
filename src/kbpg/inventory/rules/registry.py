"""What all rules share: their declaration, and the check for duplicates."""

from collections.abc import Callable, Iterable, Iterator

from kbpg.inventory.document import Loc
from kbpg.inventory.model import Inventory

Violation = tuple[Loc, str]
"""The path at which a rule is violated, and the error message."""
Rule = Callable[[Inventory], Iterator[Violation]]
ALL_RULES: list[tuple[list[Loc], Rule]] = []


def rule(*paths: str) -> Callable[[Rule], Rule]:
    """Register a rule, with the paths that must be valid for it to run."""

    def register(check: Rule) -> Rule:
        ALL_RULES.append(([tuple(path.split(".")) for path in paths], check))
        return check

    return register


def find_duplicates(place: Loc, names: Iterable[str]) -> Iterator[Violation]:
    seen: set[str] = set()
    for position, name in enumerate(names):
        if name in seen:
            yield (*place, position), f'"{name}" is listed twice'
        seen.add(name)
