"""The warning about unlogged tables before a switchover."""

import io
import sys

import pytest

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import session_setup
from kbpg.cli.console import Console
from kbpg.common.errors import Refused
from kbpg.engine.options import Options


@pytest.mark.parametrize(
    ("warning", "terminal", "yes", "answer", "outcome"),
    [
        ([], True, False, "n", "continues"),
        (["warning: table cache"], False, False, "n", "continues"),
        (["warning: table cache"], True, True, "n", "continues"),
        (["warning: table cache"], True, False, "y", "asks and continues"),
        (["warning: table cache"], True, False, "", "asks and stops"),
    ],
)
def test_only_a_terminal_is_asked(monkeypatch, capsys, warning, terminal, yes, answer, outcome):
    stdin = io.StringIO(f"{answer}\n")
    stdin.isatty = lambda: terminal
    monkeypatch.setattr(sys, "stdin", stdin)
    monkeypatch.setattr("kbpg.cli.session_setup.switchover_warnings", lambda runtime: warning)
    options, result = Options(yes=yes, capabilities=CAPABILITIES), "continues"
    with Console.from_options(options) as console:
        try:
            session_setup.confirm_switchover(options, console, None)
        except Refused:
            result = "stops"
    printed = capsys.readouterr().err
    assert ("asks and " if "continue?" in printed else "") + result == outcome
    assert ("table cache" in printed) == bool(warning)
