"""The options that every command has, before its name and after it."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from copy import copy
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.engine.options import Options
from kbpg.errors import UsageError
from kbpg.local import DEFAULT_INVENTORY, INVENTORY_VARIABLE
from kbpg.secret import MASK, Secret, may_be_secret, to_be_masked

# --- What every module of commands begins with ---


def command_group(text: str | None = None, *, no_args_is_help: bool = True) -> typer.Typer:
    """Return the `app` of a module of commands. A group, which has a help `text`, is shown by its name alone."""
    return typer.Typer(help=text, no_args_is_help=no_args_is_help and text is not None, rich_markup_mode=None)


# --- Which commands take `--limit`, and what the others say to it: none ignores it ---


TAKE = frozenset(
    {"apply-all", "step", "plan", "diagnose", "restart", "journal", "journal show", "credentials renew-tls"}
)
"""The commands that do less with `--limit`; all others refuse it."""

EDIT = "while one is away for long: change the inventory, then kbpg apply-all --limit with the others"
"""The way of `config set` without it."""
ALL_HOSTS = "every host has to be there: a new password is proven on each"
"""Why passwords are not rotated while a host is away."""

_WHOLE = {
    "failover": ("the cluster has one leader: failover takes no --limit", "--to HOST says who is to lead"),
    "switchover": (
        "the cluster has one leader: switchover takes no --limit",
        "--to HOST says who is to lead",
    ),
    "reinit": ("reinit clones the one replica that it is given, and takes no --limit", None),
    "pause": ("Patroni is paused on all nodes: pause takes no --limit", None),
    "resume": ("Patroni is paused on all nodes: resume takes no --limit", None),
    "psql": ("psql is on one node and takes no --limit", "--host HOST says on which"),
    "logs": ("logs shows the one host that it is given, and takes no --limit", None),
    "destroy": ("destroy takes the whole cluster, not --limit", None),
    "config set": (
        "the configuration is that of all nodes: config set takes no --limit",
        EDIT,
    ),
    "config show": ("the configuration is that of all nodes: config show takes no --limit", None),
    "credentials rotate": (
        "a password is that of the whole cluster: credentials rotate takes no --limit",
        ALL_HOSTS,
    ),
}
"""What is said, with a hint, by command; the others have the sentence of their group, or the general one."""
_GROUPS = {
    "raft": "the consensus is that of all db hosts: {} takes no --limit",
    "credentials": "the credentials are those of the whole cluster: {} takes no --limit",
    "inventory": "the inventory is looked at whole: {} takes no --limit",
    "lab": "a lab has all its hosts or none: {} takes no --limit",
}


def takes_limit(name: str, command: Any) -> bool:
    """Return whether the command of this name, or any below it, does less with `--limit`."""
    below = getattr(command, "commands", {})
    return name in TAKE or any(takes_limit(f"{name} {each}".strip(), inner) for each, inner in below.items())


def refuse_limit(name: str, command: Any) -> None:
    """Let a command end with a `UsageError` where `--limit` was given, wherever it stood, before it does anything."""
    command.invoke = partial(_refusing, name, command.invoke)


def _refusing(name: str, invoke: Any, ctx: Any) -> Any:
    if ctx.obj.limit:
        raise _error(name)
    return invoke(ctx)


def _error(name: str) -> UsageError:
    default = _GROUPS.get(name.partition(" ")[0], "{} is about the whole cluster and takes no --limit")
    sentence, hint = _WHOLE.get(name, (default.format(name), None))
    return UsageError(sentence, hint=hint)


# --- The global options, added to every command ---


def _fill(ctx: typer.Context, param: typer.CallbackParam, value: Any) -> None:
    """Keep what was given; an option that stands at another place of the line must not be undone."""
    if not value or ctx.resilient_parsing:
        return
    options: Options = ctx.obj
    if param.name == "limit":
        names = (name.strip() for part in value for name in part.split(","))
        options.limit |= frozenset(name for name in names if name)
    elif param.name == "no_color":
        options.color = False
    elif param.name == "verbose":
        options.verbose += value
    else:
        setattr(options, str(param.name), value)


def _option(*names: str, text: str, **settings: Any) -> Any:
    return typer.Option(*names, help=text, callback=_fill, expose_value=False, show_default=False, **settings)


def _declared(
    chosen: Annotated[
        Path | None,
        _option(
            "--inventory",
            "-i",
            metavar="PATH",
            text=f"The inventory file.  [env: {INVENTORY_VARIABLE}; default: {DEFAULT_INVENTORY}]",
        ),
    ] = None,
    limit: Annotated[
        list[str] | None,
        _option("--limit", metavar="HOST[,HOST]", text="Only these hosts; may be repeated."),
    ] = None,
    json: Annotated[bool, _option("--json", text="Print JSON on standard output.")] = False,
    verbose: Annotated[
        int, _option("--verbose", "-v", count=True, text="Show details, and each command run on a host.")
    ] = 0,
    yes: Annotated[bool, _option("--yes", "-y", text="Do not ask for confirmation.")] = False,
    accept_new_host_keys: Annotated[
        bool, _option("--accept-new-host-keys", text="Trust and remember SSH host keys never seen before.")
    ] = False,
    no_color: Annotated[bool, _option("--no-color", text="No colour, even on a terminal.")] = False,
) -> None:
    """Nobody calls this: typer reads the options of its signature."""


def share(command: Any, path: str) -> Any:
    """Add the global options to a command, and to all commands below it; return it.

    `path` is the command's name, with those of the groups it is in. A command that has no use for `--limit` refuses
    it, and its help is silent about it.
    """
    limited = takes_limit(path, command)
    add_global_options(command, limited=limited)
    below = getattr(command, "commands", {})
    if not limited and not below:
        refuse_limit(path, command)
    for name, each in below.items():
        share(each, f"{path} {name}")
    return command


def add_global_options(command: Any, *, limited: bool = True) -> None:
    """Add the global options to one command; `--limit` is hidden unless `limited`.

    An option whose name a command already uses for itself is left out there.
    """
    taken = {name for param in command.params for name in param.opts}
    shared = [param for param in _parameters() if not taken & set(param.opts)]
    if not limited:
        shared = [_hidden(param) if param.name == "limit" else param for param in shared]
    command.params += shared
    command.format_options = partial(_format_options, command, {param.name for param in shared})


@cache
def _parameters() -> list[Any]:
    """Return what typer makes of the options; all commands use the same, as making them takes its time."""
    template = typer.Typer(add_completion=False)
    template.command()(_declared)
    return list(typer.main.get_command(template).params)


def _hidden(param: Any) -> Any:
    """Return the option as one that is understood, and neither in the help nor completed."""
    found = copy(param)
    found.hidden = True
    return found


def _format_options(command: Any, shared: set[str], ctx: Any, formatter: Any) -> None:
    """Write the help's sections: what is the command's own first."""
    sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": [], "Global options": []}
    for param in command.get_params(ctx):
        record = param.get_help_record(ctx)
        if record is None:
            continue
        if param.param_type_name == "argument":
            # Without the type that typer appends: the name says more than <list[str]>
            sections["Arguments"].append((record[0].partition(" <")[0], record[1]))
        else:
            sections["Global options" if param.name in shared else "Options"].append(record)
    if hasattr(command, "commands"):
        command.format_commands(ctx, formatter)
    for title, records in sections.items():
        if records:
            with formatter.section(title):
                formatter.write_dl(records)


# --- The command line as the journal may have it: without what may be a secret ---


_VALUED = ("-i", "--inventory", "--limit")
"""Global options whose value is the next word."""
_OPAQUE = ("psql",)
"""Commands whose arguments are another program's, such as SQL with a password in it."""
_USERINFO = re.compile(r"(://)[^/@\s]*@")
_PREFIX = re.compile(r"postgresql\.(parameters\.)?|timers\.")


def spoken(arguments: Sequence[str]) -> tuple[str, ...]:
    """Return the words of a command line (without the program's name), what may be a secret as `***`.

    Those are all arguments of psql, values of settings whose names say so, and what stands before the @ of a URL.
    """
    command = next(_words(arguments), None)
    if command is not None and arguments[command] in _OPAQUE:
        hidden = (MASK,) if len(arguments) > command + 1 else ()
        return (*map(_masked, arguments[: command + 1]), *hidden)
    return tuple(map(_masked, arguments))


def unspoken(assignments: Sequence[str]) -> list[Secret]:
    """Return the values of `KEY=VALUE …` that `spoken` leaves out, for who masks other texts.

    Without those that are no secret for all that is known of their names, such as a number: `to_be_masked`.
    """
    pairs = (word.partition("=")[::2] for word in assignments)
    return [
        Secret(value) for name, value in pairs if to_be_masked(_own(name), value) or _USERINFO.search(value)
    ]


def _words(arguments: Sequence[str]) -> Iterator[int]:
    """Yield where the words stand that are neither options nor the values of global ones."""
    value = False
    for place, word in enumerate(arguments):
        if not value and not word.startswith("-"):
            yield place
        value = not value and word in _VALUED


def _masked(word: str) -> str:
    word = _USERINFO.sub(rf"\1{MASK}@", word)
    name, equals, _ = word.partition("=")
    return f"{name}={MASK}" if equals and not name.startswith("-") and may_be_secret(_own(name)) else word


def _own(name: str) -> str:
    """Return a setting's own name, without where the inventory has it."""
    return _PREFIX.sub("", name, count=1) if _PREFIX.match(name) else name
