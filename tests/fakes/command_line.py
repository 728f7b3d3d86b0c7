"""The real command tree, for tests that parse or run a command line without the entry point's error handling."""

from functools import cache, partial

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.app import build_root_command
from kbpg.cli.declarations import declarations_of
from kbpg.engine.options import Options

root_command = cache(partial(build_root_command, CAPABILITIES))


def invoke(line, options):
    """Run a command line, and return its exit code. A `KbpgError` reaches the caller."""
    return root_command().main(line.split(), "kbpg", standalone_mode=False, obj=options)


def parse(words):
    """Return the context of the command that these words would run. Raises typer's usage errors."""
    context = root_command().make_context("kbpg", list(words), obj=Options(capabilities=CAPABILITIES))
    while rest := [*context._protected_args, *context.args]:
        name, command, rest = context.command.resolve_command(context, rest)
        context = command.make_context(name, rest, parent=context)
    return context


def required_words(command):
    """Return a value for each required argument and option of a command."""
    required = [param for param in command.params if param.required]
    return ["17" if param.param_type_name == "argument" else f"{param.opts[0]}=17" for param in required]


def declared_needs(path):
    """Return the needs of a command's first session."""
    command = root_command()
    for name in path.split():
        command = command.commands[name]
    return declarations_of(command)[0].sessions[0]
