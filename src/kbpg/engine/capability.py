"""What an optional feature can add to the core.

The entry point puts the `Capabilities` into the `Options`, and the session copies them into the `Context`.
"""

import pkgutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import ClassVar


@dataclass(frozen=True)
class CommandEntry:
    """A command or group of commands, which `app` in `module` defines. `kbpg --help` lists it `before` a core one."""

    name: str
    module: str
    summary: str
    before: str = ""


@dataclass(frozen=True)
class StepEntry:
    """A step of `apply-all`, which the function `stages` in `module` defines."""

    number: int
    name: str
    module: str
    summary: str


class HookKind(Enum):
    """One for each subclass of `Hooks`, so that a capability can declare its hooks without importing them."""

    SERVICE = auto()
    INSTALL = auto()
    OPERATION = auto()
    STATUS = auto()
    DIAGNOSIS = auto()
    DRILL = auto()
    UNDO = auto()
    PAGE = auto()
    SESSION = auto()


class Hooks:
    """The calls that one layer makes to capabilities. The layer defines a subclass, and a capability an instance."""

    kind: ClassVar[HookKind]


@dataclass(frozen=True, eq=False)
class Capability:
    """A feature's declaration. It only names its code, so that a command loads no more than it uses."""

    commands: tuple[CommandEntry, ...] = ()
    steps: tuple[StepEntry, ...] = ()
    hooks: Mapping[HookKind, str] = field(default_factory=dict)
    """Where each of its `Hooks` is, as `module:NAME`."""


@dataclass(frozen=True)
class Capabilities:
    """The core calls every capability, whether or not the inventory enables it: there may be something to remove."""

    members: tuple[Capability, ...] = field(repr=False)

    @property
    def commands(self) -> list[CommandEntry]:
        return [entry for capability in self.members for entry in capability.commands]

    @property
    def steps(self) -> list[StepEntry]:
        return [entry for capability in self.members for entry in capability.steps]

    def hooks[H: Hooks](self, hook_class: type[H]) -> list[H]:
        """Import and return the instances of this class, in the order of the capabilities."""
        return [
            _import_hooks(capability.hooks[hook_class.kind], hook_class)
            for capability in self.members
            if hook_class.kind in capability.hooks
        ]


def _import_hooks[H: Hooks](location: str, hook_class: type[H]) -> H:
    hooks = pkgutil.resolve_name(location)
    if not isinstance(hooks, hook_class):
        raise TypeError(f"{location} is not an instance of {hook_class.__name__}")
    return hooks
