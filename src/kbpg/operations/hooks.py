"""What a capability adds to the core's operations."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from kbpg.capabilities import CAPABILITIES
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact
from kbpg.inventory.model import Inventory
from kbpg.secret import Secret


@dataclass(frozen=True)
class Component:
    """A container whose log `kbpg logs` shows. `why_absent` is the explanation if it has no `hosts`."""

    name: str
    hosts: list[str]
    why_absent: str = ""


@dataclass(frozen=True)
class OperationHooks:
    components: Callable[[Context], Iterable[Component]] = lambda context: ()
    secret_facts: Callable[[Inventory], Iterable[Fact[Mapping[str, Secret]]]] = lambda inventory: ()
    """The queries for its secrets on a db host, which return them by their names in the credentials file."""
    kept_by_destroy: Callable[[Context], Iterable[str]] = lambda context: ()


def operation_hooks() -> list[OperationHooks]:
    return [hooks for each in CAPABILITIES if (hooks := each.operations())]
