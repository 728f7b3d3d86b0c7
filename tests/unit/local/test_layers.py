"""Which module may import which: docs/architecture.md, "Layers". Imports for type annotations count too."""

import ast
import re
from functools import cache
from pathlib import Path

SOURCE = Path(__file__).parents[3] / "src" / "kbpg"
PACKAGES = (
    "backup",
    "cdc",
    "monitoring",
    "sites",
    "migration",
    "history",
    "advice",
    "log_shipping",
    "maintenance",
)
"""The capabilities. Each imports only those before it."""
LAYERS = (
    "common",
    "on_host",
    "inventory",
    "credentials",
    "engine.transport",
    "engine",
    "services",
    "cluster",
    "steps.resources",
    "steps",
    "operations",
    "health",
    "drills.lab",
    "drills",
    "cli.report",
    "cli.session",
    "cli",
    "capabilities",
    "__main__",
)
"""Lowest first. A layer imports only itself and the layers below it."""
MODULES = {
    ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in SOURCE.rglob("*.py")
}
COMPAT = [module for module, path in MODULES.items() if path.name.startswith("compat_")]


@cache
def imports(module):
    """Return the modules of kbpg that a module imports, anywhere in its text, or names in a string."""
    names = set()
    for node in ast.walk(ast.parse(MODULES[module].read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"{module} has a relative import"
            full = (f"{node.module}.{alias.name}" for alias in node.names)
            names |= {name if name in MODULES else node.module for name in full}
        elif (
            isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value.startswith("kbpg.")
        ):
            names.add(node.value.partition(":")[0])
    return names & MODULES.keys() - {module}


def rank(name):
    """Return the position of the layer that a dotted name begins with, or -1."""
    return next((index for index, layer in enumerate(LAYERS) if f"{name}.".startswith(f"{layer}.")), -1)


def module_rank(module, prefix):
    return rank(re.sub(prefix, "", module))


def upward_imports(modules, prefix):
    ranks = {module: module_rank(module, prefix) for module in MODULES}
    return [
        f"{module} -> {target}"
        for module in modules
        for target in imports(module)
        if ranks[target] > ranks[module] >= 0
    ]


def test_every_module_belongs_to_a_layer():
    assert {module_rank(module, r"^kbpg\.") for module in MODULES.keys() - {"kbpg"}} == set(
        range(len(LAYERS))
    )


def test_no_module_imports_a_higher_layer():
    assert upward_imports(MODULES, r"^kbpg\.") == []


def test_a_capabilitys_subpackages_are_ordered_like_the_layers_of_the_same_name():
    modules = [module for module in MODULES if module.startswith("kbpg.capabilities.")]
    assert upward_imports(modules, r"^kbpg\.(capabilities\.\w+\.)?") == []


def test_each_compat_module_names_a_release_that_needs_it():
    assert COMPAT
    for module in COMPAT:
        docstring = ast.get_docstring(ast.parse(MODULES[module].read_text(encoding="utf-8"))) or ""
        assert re.search(r"kbpg \d+\.\d+", docstring), module


def test_there_are_no_import_cycles():
    done = set()
    while free := {module for module in MODULES.keys() - done if imports(module) <= done}:
        done |= free
    assert sorted(MODULES.keys() - done) == []


def test_a_capability_imports_only_those_before_it():
    ranks = {
        module: rank
        for rank, package in enumerate(PACKAGES)
        for module, path in MODULES.items()
        if path.is_relative_to(SOURCE / "capabilities" / package)
    }
    upward = [
        f"{module} -> {target}"
        for module in ranks
        for target in imports(module) & ranks.keys()
        if ranks[target] > ranks[module]
    ]
    assert upward == []


def test_only_the_entry_point_imports_the_list_of_capabilities():
    assert [module for module in MODULES if "kbpg.capabilities.registry" in imports(module)] == [
        "kbpg.__main__"
    ]
