"""Tie each command to its `Needs`. It cannot be registered without them, nor write to the cluster with others."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Protocol

import typer

from kbpg.engine.options import Options

if TYPE_CHECKING:
    from kbpg.engine.needs import Needs, Situation


_ATTRIBUTE = "kbpg_declarations"


@dataclass(frozen=True)
class Declaration:
    """`sessions` has the needs of each session that the command opens, if it is given the arguments in `when`."""

    sessions: tuple[Needs, ...]
    when: str | None

    def is_refused_by(self, situation: Situation) -> bool:
        return any(needs.is_refused_by(situation) for needs in self.sessions)


class Command(Protocol):
    """A command or group as typer builds it. A group that cannot run by itself has no callback."""

    callback: Callable[..., object] | None
    invoke: Callable[[typer.Context], object]


def declares[Function: Callable[..., object]](
    first: Needs, *later: Needs, when: str | None = None
) -> Callable[[Function], Function]:
    """Declare the sessions of a command. Repeat the decorator with `when` for arguments that change them."""

    def decorate(function: Function) -> Function:
        others = getattr(function, _ATTRIBUTE, ())
        setattr(function, _ATTRIBUTE, (Declaration((first, *later), when), *others))
        return function

    return decorate


def declarations_of(command: Command) -> tuple[Declaration, ...]:
    return getattr(command.callback, _ATTRIBUTE, ())


def takes_lock(command: Command) -> bool:
    return any(needs.takes_lock for each in declarations_of(command) for needs in each.sessions)


def runnable_commands(command: Command, path: str) -> Iterator[tuple[str, Command]]:
    """Yield this command and its subcommands with their full names, except mere groups."""
    if command.callback is not None:
        yield path, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from runnable_commands(subcommand, f"{path} {name}")


def enforce_declarations(top_level: Command, name: str) -> None:
    """Make this command and its subcommands pass their needs to the session. Raises `TypeError` if one has none."""
    for path, command in runnable_commands(top_level, name):
        declared = tuple(needs for each in declarations_of(command) for needs in each.sessions)
        if not declared:
            raise TypeError(f"kbpg {path} does not declare its needs: add @declares to its function")
        command.invoke = partial(_invoke_with_needs, declared, command.invoke)


def _invoke_with_needs(
    declared: tuple[Needs, ...], invoke: Callable[[typer.Context], object], ctx: typer.Context
) -> object:
    options: Options = ctx.obj
    ctx.obj = replace(options, declared_needs=declared)
    return invoke(ctx)
