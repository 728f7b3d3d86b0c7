"""Fact keys are unique and contain no secrets."""

import ast
import dataclasses
import inspect
import itertools
import pkgutil
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import kbpg
from kbpg.common.secret import Secret
from kbpg.credentials.model import ExtraSecrets
from kbpg.engine.facts import Fact
from kbpg.engine.transport.sql import Login
from kbpg.services.host_probes import RunProbesFact, StoredProbesFact

HIDDEN = "hunter2"
SECRET = Secret(HIDDEN)
TEXTS = ("a", "a,b", "a\\", "a\\,b", "a:b")
VALUES: dict[str, tuple[Any, ...]] = {
    "str": TEXTS,
    "Path": tuple(map(Path, TEXTS)),
    "int": (1, 2),
    "float": (0.0, 1.0),
    "float | None": (None, 1.0),
    "bool": (False, True),
    "tuple[str, ...]": (*((text,) for text in TEXTS), *itertools.permutations(TEXTS, 2)),
    "tuple[int, ...]": ((1,), (2,), (12,), (1, 2)),
    "tuple[Endpoint, ...]": ((("127.0.0.1", 1),),),
    "tuple[Application, ...]": ((),),
    "tuple[Page, ...]": ((),),
    "ExtraSecrets": (ExtraSecrets(), ExtraSecrets(("a",))),
    "Condition | None": (None,),
    "ContainerProbe[Any]": (),  # WithoutDocker is another way to read the same fact
    "ExternalEtcd": (None,),
    "ExternalCertificates | None": (None,),
    "Secret": (SECRET,),
    "Secret | None": (None, SECRET),
    "Login": tuple(
        Login(user, SECRET, database, port, former=SECRET)
        for user, database, port in itertools.product(("u", "v"), ("d", "e"), (1, 2))
    ),
}
"""Sample values for a fact's fields, by type. They must lead to different keys."""
LEFT_OUT = {
    "ClockFact": {"limit"},
    "ConnectivityFact": {"endpoints"},
    "CredentialsFact": {"extra_secrets"},
    "FileFact": {"secret"},
    "LibrariesFact": {"directory"},
    "PatroniInUseFact": {"secrets"},
    "PoolerInUseFact": {"path"},
    "WrittenSecretsFact": {"path"},
    "EtcdFact": {"port", "password", "settling"},
    "ExternalEtcdFact": {"settings", "password", "certificates", "settling"},
    "PatroniLoginFact": {"port", "password"},
    "RaftFact": {"password", "former", "settling"},
    "DirectorySpaceFact": {"mount"},
    "RowsFact": {"sql", "pooled", "live", "only_if"},
    "WriteObstaclesFact": {"login"},
    "TrialFact": {"major"},
    "ValidPagesFact": {"pgdata", "pages"},
}
"""The fields that are left out of a fact's name, because they follow from other fields or the inventory, or only
control how it is queried.
"""
SAME_FACTS = (RunProbesFact, StoredProbesFact)
"""Two ways to read a `ProbesFact`."""


def classes(base: type[Any] = Fact) -> Iterator[type[Any]]:
    """Yield all of kbpg's fact classes."""
    for each in base.__subclasses__():
        if each.__module__.startswith("kbpg.") and not inspect.isabstract(each) and each not in SAME_FACTS:
            yield each
        yield from classes(each)


def questions(fact: type[Any]) -> Iterator[Any]:
    """Yield facts of this class that differ in the fields that their names include."""
    fields = dataclasses.fields(fact)
    left_out = LEFT_OUT.get(fact.__name__, set())
    types = {}
    for base in reversed(fact.__mro__):
        types |= get_annotations(base, format=Format.STRING)
    values = [
        VALUES[types[each.name]][-1:] if each.name in left_out else VALUES[types[each.name]]
        for each in fields
    ]
    for chosen in itertools.product(*values):
        yield fact(**dict(zip((each.name for each in fields), chosen, strict=True)))


@pytest.fixture(scope="module")
def asked() -> list[Any]:
    for module in pkgutil.walk_packages(kbpg.__path__, "kbpg."):
        if not module.name.endswith(("__main__", "adapter.etcd")):  # which needs Patroni's etcd client
            import_module(module.name)
    return [question for fact in classes() for question in questions(fact)]


def test_fact_keys_are_unique(asked: list[Any]) -> None:
    named: dict[str, Any] = {}
    alike = [
        (question, other)
        for question in asked
        if (other := named.setdefault(question.key, question)) != question
    ]
    assert len({type(question) for question in asked}) > 40
    assert alike == []


def test_rows_fact_names_are_unique() -> None:
    """`RowsFact` takes its name from the caller. Each name must belong to one query in one module."""
    queries: dict[str, set[tuple[str, str]]] = {}
    for module in Path(kbpg.__path__[0]).rglob("*.py"):
        text = module.read_text(encoding="utf-8")
        if "RowsFact(" not in text:
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "RowsFact":
                _, name, query = map(ast.unparse, node.args)
                queries.setdefault(name, set()).add((module.name, query))
    assert len(queries) > 30
    assert {name: found for name, found in queries.items() if len(found) > 1} == {}


def test_no_key_contains_a_secret(asked: list[Any]) -> None:
    assert [question for question in asked if HIDDEN in question.key] == []


def test_trial_fact_key_excludes_the_setting_value() -> None:
    from kbpg.operations.config import TrialFact

    assert HIDDEN not in TrialFact("primary_conninfo", f"password={HIDDEN}", 17).key
