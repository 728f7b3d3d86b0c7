"""The commands and options in the runbook exist. The lab tests verify that they work."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from kbpg.cli.app import build_root_command
from kbpg.engine.options import Options

DOCUMENT = Path(__file__).parents[3] / "docs" / "operations.md"
APPLICATIONS = DOCUMENT.with_name("applications.md")


def commands(document: Path = DOCUMENT) -> list[str]:
    """Return the kbpg commands in code blocks and in backquotes."""
    text = document.read_text()
    blocks = re.findall(r"^ *```\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL)
    lines = [line.strip().removeprefix("$ ") for block in blocks for line in block.splitlines()]
    spoken = re.findall(r"`(kbpg [a-z][^`]*)`", re.sub(r"```.*?```", "", text, flags=re.DOTALL))
    return sorted({line for line in (*lines, *spoken) if line.startswith("kbpg ")})


@pytest.mark.parametrize("line", [*commands(), *commands(APPLICATIONS)])
def test_a_command_of_the_runbook_can_be_parsed(line: str) -> None:
    words = shlex.split(re.split(" [<>] ", line)[0], comments=True)[1:]
    current = build_root_command()
    context = current.make_context("kbpg", words, obj=Options())
    while hasattr(current, "commands"):
        name, current, rest = current.resolve_command(context, [*context._protected_args, *context.args])
        context = current.make_context(name, rest, parent=context)


def test_runbook_contains_commands() -> None:
    assert len(commands()) > 40


def test_every_internal_link_has_a_target() -> None:
    text = DOCUMENT.read_text()
    titles = re.findall(r"^## (.+)$", text, re.MULTILINE)
    anchors = {re.sub(r"[^a-z0-9 -]", "", title.lower()).replace(" ", "-") for title in titles}
    assert set(re.findall(r"\]\(#([^)]+)\)", text)) <= anchors
