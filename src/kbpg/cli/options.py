"""What all commands share: subcommands, `--host`, and the global options, which may also precede a command's name."""

import copy
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.cli.declarations import takes_lock
from kbpg.common.errors import UsageError
from kbpg.common.local import DEFAULT_INVENTORY, INVENTORY_VARIABLE
from kbpg.common.secret import MASK, Secret, may_be_secret, should_mask_setting_value
from kbpg.engine.options import CUT_TRANSACTIONS_FLAG, Options


def command_group(text: str | None = None) -> typer.Typer:
    """Return the `app` of a command module. A group (it has a help `text`) prints its help without arguments."""
    return typer.Typer(help=text, no_args_is_help=text is not None, rich_markup_mode=None)


def command_with_subcommands() -> typer.Typer:
    """Return a group that also runs by itself, as `restore` does. Its callback begins with `defers_to_subcommand`."""
    return typer.Typer(invoke_without_command=True, subcommand_metavar="[COMMAND]", rich_markup_mode=None)


def defers_to_subcommand(ctx: typer.Context) -> bool:
    """Return whether a subcommand follows. Raises `UsageError` for an option before it, which it would not see."""
    subcommand = ctx.invoked_subcommand
    if subcommand is None:
        return False
    for option in ctx.command.params:
        source = ctx.get_parameter_source(str(option.name))
        if option.expose_value and source and source.name == "COMMANDLINE":
            raise UsageError(
                f"{option.opts[0]} cannot precede {subcommand}",
                hint=f"{ctx.command_path} {subcommand} --help lists the options that may follow it",
            )
    return True


# --- Options that a command passes on to its session ---


IgnoreUnfinishedOption = Annotated[
    bool,
    typer.Option(
        "--ignore-unfinished", help="Continue even if an interrupted restore or upgrade cannot be finished."
    ),
]
WithoutLostHostOption = Annotated[
    list[str] | None,
    typer.Option("--without", metavar="HOST", help="Continue without this lost host; may be repeated."),
]


# --- --host ---


HostsOption = Annotated[
    list[str] | None, typer.Option("--host", metavar="HOST[,HOST]", help="Only these hosts; may be repeated.")
]
DbHostsOption = Annotated[
    list[str] | None,
    typer.Option("--host", metavar="HOST[,HOST]", help="Only these db hosts; may be repeated."),
]


def split_host_names(values: Sequence[str] | None) -> list[str]:
    """Return the names in all `--host` options. An empty one is kept, so that it does not select every host."""
    return [name.strip() for value in values or () for name in value.split(",")]


def single_host_name(values: Sequence[str]) -> str:
    """Return the name in `--host`. Raises `UsageError` if there are several."""
    names = split_host_names(values)
    if len(names) > 1:
        raise UsageError(f"--host: expected one host, got {', '.join(names)}")
    return names[0]


COMMANDS_WITH_LIMIT = frozenset(
    {"apply-all", "step", "plan", "diagnose", "diagnose repair", "credentials renew-tls"}
)
"""The commands whose session `--host` limits to some hosts. Others may define a `--host` of their own."""


# --- Global options ---


def _store_global_option(ctx: typer.Context, param: typer.CallbackParam, value: Any) -> None:
    """Store an option's value. An absent one must not reset a value given elsewhere on the command line."""
    if not value or ctx.resilient_parsing:
        return
    options = _with_global_option(ctx.obj, str(param.name), value)
    if param.name == "chosen":
        options.run.crash_directory = options.state_directory
    ctx.obj = options


def _with_global_option(options: Options, name: str, value: Any) -> Options:
    if name == "host":
        return replace(options, limit=options.limit.union(split_host_names(value)))
    if name == "no_color":
        return replace(options, color=False)
    if name == "verbose":
        return replace(options, verbose=options.verbose + value)
    return replace(options, **{name: value})


def _global_option(*names: str, text: str, **settings: Any) -> Any:
    return typer.Option(
        *names, help=text, callback=_store_global_option, expose_value=False, show_default=False, **settings
    )


def _declare_global_options(
    chosen: Annotated[
        Path | None,
        _global_option(
            "--inventory",
            "-i",
            metavar="PATH",
            text=f"The inventory file.  [env: {INVENTORY_VARIABLE}; default: {DEFAULT_INVENTORY}]",
        ),
    ] = None,
    host: Annotated[
        list[str] | None,
        _global_option("--host", metavar="HOST[,HOST]", text="Only these hosts; may be repeated."),
    ] = None,
    json: Annotated[bool, _global_option("--json", text="Print JSON on standard output.")] = False,
    verbose: Annotated[
        int,
        _global_option("--verbose", "-v", count=True, text="Show details, and each command run on a host."),
    ] = 0,
    yes: Annotated[bool, _global_option("--yes", "-y", text="Do not ask for confirmation.")] = False,
    accept_new_host_keys: Annotated[
        bool,
        _global_option("--accept-new-host-keys", text="Trust and remember SSH host keys never seen before."),
    ] = False,
    no_color: Annotated[bool, _global_option("--no-color", text="No colour, even on a terminal.")] = False,
) -> None:
    """Never called: typer reads the options from its signature."""


def _declare_cut_option(
    cut_transactions: Annotated[
        bool,
        _global_option(CUT_TRANSACTIONS_FLAG, text="Terminate long transactions instead of refusing to run."),
    ] = False,
) -> None:
    """Never called, as above."""


COMMANDS_THAT_CUT = frozenset(
    {
        "apply-all",
        "step",
        "config set",
        "config unset",
        "credentials rotate",
        "credentials resume-rotation",
        "diagnose repair",
        "images update",
        "images rollback",
        "maintenance run",
        "move-data",
        "reboot",
        "restart",
        "site switchover",
        "switchover",
        "upgrade",
        "upgrade prepare",
        "upgrade undo",
    }
)
"""Their help lists `--cut-transactions`. A refusal prints it, so every command with the lock accepts it."""


def add_global_options_recursively(command: Any, path: str) -> Any:
    """Add the global options to a command and all its subcommands, and return it.

    `path` is the command's name, including its groups.
    """
    add_global_options(command, limited=path in COMMANDS_WITH_LIMIT)
    if takes_lock(command):
        (option,) = _option_parameters(_declare_cut_option)
        option = copy.copy(option)
        option.hidden = path not in COMMANDS_THAT_CUT
        command.params.append(option)
    for name, each in getattr(command, "commands", {}).items():
        add_global_options_recursively(each, f"{path} {name}")
    return command


def add_global_options(command: Any, *, limited: bool = False) -> None:
    """Add the global options to one command, and `--host` if it can be `limited`.

    An option is skipped if the command already defines one with the same name.
    """
    taken = {name for param in command.params for name in param.opts}
    shared = [param for param in _option_parameters(_declare_global_options) if not taken & set(param.opts)]
    universal = [param for param in shared if param.name != "host"]
    command.params += shared if limited else universal
    command.format_options = partial(_format_options_help, command, {param.name for param in universal})


@cache
def _option_parameters(declaration: Callable[..., None]) -> list[Any]:
    """Return typer's parameter objects for these options. Building them is slow, so commands share them."""
    template = typer.Typer(add_completion=False)
    template.command()(declaration)
    return list(typer.main.get_command(template).params)


def _format_options_help(command: Any, shared: set[str], ctx: Any, formatter: Any) -> None:
    """Write the help sections, with the command's own options before the global ones."""
    sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": [], "Global options": []}
    for param in command.get_params(ctx):
        record = param.get_help_record(ctx)
        if record is None:
            continue
        if param.param_type_name == "argument":
            # Drop the type that typer appends: the name is more useful than <list[str]>
            sections["Arguments"].append((record[0].partition(" <")[0], record[1]))
        else:
            sections["Global options" if param.name in shared else "Options"].append(record)
    if hasattr(command, "commands"):
        command.format_commands(ctx, formatter)
    for title, records in sections.items():
        if records:
            with formatter.section(title):
                formatter.write_dl(records)


# --- Redacting the command line for the journal ---


_OPTIONS_WITH_VALUE = ("-i", "--inventory")
"""Global options whose value is the next word."""
_PASSTHROUGH_COMMANDS = ("psql",)
"""Commands whose arguments are passed to another program and may contain anything, such as SQL with a password."""
_USERINFO = re.compile(r"(://)[^/@\s]*@")
_SETTING_PREFIX = re.compile(r"^(postgresql\.(parameters\.)?|timers\.)")


def redact_arguments(arguments: Sequence[str]) -> tuple[str, ...]:
    """Return the arguments (without the program name), with possible secrets replaced by `***`.

    These are all psql arguments, the values of settings whose names suggest a secret, and the userinfo of a URL.
    """
    command = next(_positional_argument_indexes(arguments), None)
    if command is not None and arguments[command] in _PASSTHROUGH_COMMANDS:
        hidden = (MASK,) if len(arguments) > command + 1 else ()
        return (*map(_redact_argument, arguments[: command + 1]), *hidden)
    return tuple(map(_redact_argument, arguments))


def secrets_in_assignments(assignments: Sequence[str]) -> list[Secret]:
    """Return the values in `KEY=VALUE` arguments that `redact_arguments` hides, to mask them in other text too.

    Values that cannot be secrets despite their names, such as numbers, are omitted.
    """
    pairs = (word.partition("=")[::2] for word in assignments)
    return [
        Secret(value)
        for name, value in pairs
        if should_mask_setting_value(_SETTING_PREFIX.sub("", name), value) or _USERINFO.search(value)
    ]


def _positional_argument_indexes(arguments: Sequence[str]) -> Iterator[int]:
    """Yield the indexes of the arguments that are neither options nor values of global options."""
    value = False
    for place, word in enumerate(arguments):
        if not value and not word.startswith("-"):
            yield place
        value = not value and word in _OPTIONS_WITH_VALUE


def _redact_argument(word: str) -> str:
    word = _USERINFO.sub(rf"\1{MASK}@", word)
    name, equals, _ = word.partition("=")
    return (
        f"{name}={MASK}"
        if equals and not name.startswith("-") and may_be_secret(_SETTING_PREFIX.sub("", name))
        else word
    )
