"""Replace a method so that both mypy and the image build notice if its signature changes."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Concatenate, ParamSpec, TypeVar

Owner = TypeVar("Owner")
Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

PASSED_THROUGH = "*arguments, **options"
"""A replacement with these parameters fits any method."""


def _format_parameters(function: Callable[..., object], skip: int) -> str:
    """Annotations are left out, because each release spells them differently."""
    parameters = list(inspect.signature(function).parameters.values())[skip:]
    return ", ".join(str(each.replace(annotation=each.empty)) for each in parameters)


@dataclass(frozen=True)
class Hook:
    owner: type
    original: Callable[..., object]
    replacement: Callable[..., object]

    @property
    def name(self) -> str:
        return f"{self.owner.__name__}.{self.original.__name__}"

    @property
    def attribute(self) -> str:
        """Python prefixes a private method's name with that of its class."""
        name = self.original.__name__
        is_private = name.startswith("__") and not name.endswith("__")
        return f"_{self.owner.__name__}{name}" if is_private else name

    def find_mismatch(self) -> str | None:
        expected = _format_parameters(self.replacement, skip=2)
        found = _format_parameters(self.original, skip=1)
        if expected in (found, PASSED_THROUGH):
            return None
        return f"{self.name} takes ({found}), but kbpg expects ({expected})"

    def install(self) -> None:
        def method(instance: object, /, *arguments: object, **options: object) -> object:
            return self.replacement(instance, partial(self.original, instance), *arguments, **options)

        setattr(self.owner, self.attribute, method)


class HookSet:
    """Declaring a hook changes nothing until it is installed. A method has at most one."""

    def __init__(self) -> None:
        self._hooks: list[Hook] = []

    def __iter__(self) -> Iterator[Hook]:
        return iter(self._hooks)

    def replaces(
        self, owner: type[Owner], method: Callable[Concatenate[Owner, Parameters], Result]
    ) -> Callable[[Callable[Concatenate[Owner, Callable[Parameters, Result], Parameters], Result]], Hook]:
        """Decorate a function that takes the instance, its bound original method, and the arguments."""

        def declare(replacement: Callable[..., object]) -> Hook:
            hook = Hook(owner, method, replacement)
            self._hooks.append(hook)
            return hook

        return declare

    def install(self) -> None:
        for hook in self._hooks:
            hook.install()
