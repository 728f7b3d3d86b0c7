"""Only the modules that select a consensus store's implementation may depend on which store it is."""

import ast
import re
from pathlib import Path
from typing import get_args

import pytest

from kbpg.inventory.consensus import STORE_PROFILES, StoreProfile
from kbpg.inventory.model import ConsensusName
from kbpg.operations.consensus import STORE_OPERATIONS
from kbpg.services.consensus import STORES
from kbpg.services.external_etcd import ExternalConsensus, ExternalEtcdView, ExternalSummary
from kbpg.steps.consensus import STORE_STAGES

ROOT = Path(__file__).parents[3]
NAMES = set(get_args(ConsensusName))
CLASSES = (*STORES.values(), *STORE_STAGES.values(), *STORE_OPERATIONS.values(), StoreProfile)
CLASSES += (ExternalConsensus, ExternalEtcdView, ExternalSummary)
WORDS = {*NAMES, "EXTERNAL_ETCD", *(each.__name__ for each in CLASSES)}
EXEMPT = (
    "inventory/rules/ports.py",
    "inventory/rules/external_services.py",
    "services/external_etcd.py",
)
"""The inventory's validation, and an implementation that recognizes its own results."""


def operands(node):
    match node:
        case ast.Compare():
            return [node.left, *node.comparators]
        case ast.MatchValue(value=value) | ast.MatchClass(cls=value):
            return [value]
        case ast.Call(
            func=ast.Name(id="isinstance" | "issubclass") | ast.Attribute(attr="startswith" | "endswith")
        ):
            return node.args[-1:]
    return []


def names_a_store(node):
    match node:
        case ast.Constant(value=word) | ast.Name(id=word) | ast.Attribute(attr=word):
            return word in WORDS and (isinstance(node, ast.Constant) or word not in NAMES)
        case ast.Tuple() | ast.List() | ast.Set() | ast.BinOp():
            return any(map(names_a_store, ast.iter_child_nodes(node)))
    return False


def comparisons(text):
    nodes = ast.walk(ast.parse(text)) if any(word in text for word in WORDS) else ()
    return [ast.unparse(node) for node in nodes if any(map(names_a_store, operands(node)))]


@pytest.mark.parametrize(
    "code",
    [
        "inventory.consensus != 'raft'",
        "store.title == 'Raft'",
        "name in (EXTERNAL_ETCD, other)",
        "name.endswith('etcd')",
        "isinstance(store, consensus.Etcd | None)",
        "type(store) is Raft",
        "match name:\n  case 'etcd': pass",
    ],
)
def test_a_comparison_is_recognized(code):
    assert comparisons(code)


def test_no_module_compares_the_type_of_the_store():
    paths = [path for path in (ROOT / "src").rglob("*.py") if not path.as_posix().endswith(EXEMPT)]
    assert [(path, each) for path in paths for each in comparisons(path.read_text(encoding="utf-8"))] == []


def test_no_template_compares_it():
    condition = re.compile(r"\b(el)?if\b.*inventory\.consensus\b")
    paths = (ROOT / "templates").rglob("*.j2")
    assert [path for path in paths if condition.search(path.read_text(encoding="utf-8"))] == []


def test_no_flag_restates_it():
    assert [
        (each, name) for each in CLASSES for name in dir(each) if isinstance(getattr(each, name, None), bool)
    ] == []


@pytest.mark.parametrize("table", [STORE_PROFILES, STORES, STORE_STAGES, STORE_OPERATIONS])
def test_every_layer_implements_every_store(table):
    assert table.keys() == NAMES
