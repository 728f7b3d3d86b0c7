"""The form of every command's help. Its wording is in the snapshots of test_options.py."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.app import build_root_command


def _commands(group: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    for name, command in getattr(group, "commands", {}).items():
        yield path + name, command
        yield from _commands(command, f"{path}{name} ")


COMMANDS = dict(_commands(build_root_command(CAPABILITIES)))


@pytest.mark.parametrize("name", COMMANDS)
def test_help_is_well_formed(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    command = COMMANDS[name]
    assert run_command_line([*name.split(), "--help"]) == 0
    usage, _, body = capsys.readouterr().out.partition("\n\n")

    assert "[[" not in usage
    assert "...]" not in usage
    assert not re.findall(r".*\.\.\.$", body, re.MULTILINE), "a summary is truncated"
    assert not re.findall(r"<[a-z ]+>", body), "an option shows its type instead of a metavar"
    assert not [each.name for each in command.params if not each.help and not each.hidden]
    if hasattr(command, "commands"):
        assert ("[COMMAND]" in usage) == command.invoke_without_command
