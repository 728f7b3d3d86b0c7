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
"""The capabilities. Each imports only those before it. Their subpackages belong to the layer of the same name."""
LAYERS = (
    {
        "errors",
        "secret",
        "prompts",
        "local",
        "wait",
        "meter",
        "text",
        "time_range",
        "phases",
        "wal",
        "checkpointer",
        "durable",
        "own_sessions",
        "version",
    },
    {"log_parsing"},
    {"node"},
    {"agent"},
    {"inventory"},
    {"credentials"},
    {"needs"},
    {"hosts"},
    {"engine"},
    {"services"},
    {"workflow"},
    {"records"},
    {"cluster"},
    {"resources"},
    {"steps"},
    {"operations"},
    {"health"},
    {"lab"},
    {"drills"},
    {"report"},
    {"session"},
    {"cli"},
    {"capability", "capabilities"},
    {"__main__"},
)
"""Lowest first. A layer imports only itself and the layers below it."""
MODULES = {
    ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in SOURCE.rglob("*.py")
}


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


def layer(module):
    """Return a module's layer; None for the `__init__` of kbpg and of a capability."""
    parts = module.split(".")[1:]
    if parts and parts[0] in PACKAGES:
        parts = parts[1:]
    return parts[0] if parts else None


def test_every_module_belongs_to_one_layer():
    assert sorted(set(map(layer, MODULES)) - {None}) == sorted(name for names in LAYERS for name in names)


def test_no_module_imports_a_higher_layer():
    ranks = {None: -1} | {name: rank for rank, names in enumerate(LAYERS) for name in names}
    upward = [
        f"{module} -> {target}"
        for module in MODULES
        for target in imports(module)
        if ranks[layer(target)] > ranks[layer(module)]
    ]
    assert upward == []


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
        if path.is_relative_to(SOURCE / package)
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


def names_a_capability(module):
    """Return whether a module imports a capability, or has the name of one of its modules in a string."""
    pattern = re.compile(rf"kbpg\.({'|'.join(PACKAGES)})\b")
    return any(map(pattern.search, [*imports(module), MODULES[module].read_text(encoding="utf-8")]))


def test_only_the_list_of_capabilities_names_one():
    core = [module for module, path in MODULES.items() if path.relative_to(SOURCE).parts[0] not in PACKAGES]
    assert list(filter(names_a_capability, core)) == ["kbpg.capabilities.registry"]
