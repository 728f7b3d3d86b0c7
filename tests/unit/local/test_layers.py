"""Who imports whom: docs/architecture.md, "Rooms"."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

SOURCE = Path(__file__).parents[3] / "src" / "kbpg"
ROOMS = (
    {"__version__", "errors", "secret", "ask", "local", "unfinished"},
    {"backup_agent"},
    {"inventory"},
    {"credentials"},
    {"hosts"},
    {"engine"},
    {"services"},
    {"handover"},
    {"resources"},
    {"steps"},
    {"operations"},
    {"health"},
    {"lab"},
    {"drills"},
    {"report"},
    {"session"},
    {"cli"},
    {"__main__"},
)
"""Packages and the modules beside them, the lowest first: each imports only itself and what stands below it."""


def imported(module: Path) -> Iterator[tuple[str, bool]]:
    """Yield what a module imports of kbpg, and whether at its top: annotations do not count."""
    tree = ast.parse(module.read_text(encoding="utf-8"))
    annotations = {
        id(inner)
        for node in ast.walk(tree)
        if isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"
        for inner in ast.walk(node)
    }
    top = {id(node) for node in tree.body}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module and id(node) not in annotations:
            for alias in node.names:
                yield f"{node.module}.{alias.name}", id(node) in top


@cache
def imports(module: Path) -> list[tuple[str, bool]]:
    return list(imported(module))


def name_of(module: Path) -> str:
    """Return the dotted name of a file below `src`."""
    return ".".join(module.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__")


MODULES = {name_of(path): path for path in SOURCE.rglob("*.py")}


def module_of(name: str) -> str | None:
    """Return the module that an imported name is, or is in; None for what is not kbpg's."""
    return next((found for found in (name, name.rpartition(".")[0]) if found in MODULES), None)


def test_everything_has_a_room() -> None:
    packages = {path.parent.name for path in SOURCE.glob("*/*.py")}
    modules = {path.stem for path in SOURCE.glob("*.py")} - {"__init__"} | {"__version__"}
    assert packages | modules == set().union(*ROOMS)
    assert sum(map(len, ROOMS)) == len(packages | modules)


def test_no_import_runs_up() -> None:
    ranks = {name: rank for rank, room in enumerate(ROOMS) for name in room}
    up = [
        f"{name} -> {target}"
        for name, path in MODULES.items()
        for target, _ in imports(path)
        if target.startswith("kbpg.") and name != "kbpg"
        if ranks[target.split(".")[1]] > ranks[name.split(".")[1]]
    ]
    assert up == []


def test_no_modules_import_each_other_in_a_circle() -> None:
    below = {
        name: {
            found for target, top in imports(path) if top and (found := module_of(target)) and found != name
        }
        for name, path in MODULES.items()
    }
    done: set[str] = set()
    while free := {name for name, needs in below.items() if name not in done and needs <= done}:
        done |= free
    assert sorted(set(below) - done) == []
