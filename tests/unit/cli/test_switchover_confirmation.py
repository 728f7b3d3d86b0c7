"""The warning about unlogged tables before a switchover."""

import io
import sys
from unittest.mock import MagicMock, Mock

import pytest

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import session_setup
from kbpg.cli.console import Console
from kbpg.cli.inspecting import repairs
from kbpg.cli.trying import drill
from kbpg.common.errors import Refused
from kbpg.drills.run import DrillRequest
from kbpg.drills.workload import ClientMix
from kbpg.engine.options import Options
from kbpg.health.finding import step_repair

OPTIONS = Options(capabilities=CAPABILITIES)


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


@pytest.fixture
def declining(monkeypatch):
    """A terminal whose user declines to empty an unlogged table."""
    stdin = io.StringIO("n\n")
    stdin.isatty = lambda: True
    monkeypatch.setattr(sys, "stdin", stdin)
    monkeypatch.setattr(session_setup, "switchover_warnings", lambda runtime: ["warning: table cache"])


def test_a_declined_drill_does_not_start(monkeypatch, capsys, declining):
    for name in ("open_session_with_spinner", "undo", "reconnecting_host_links", "DrillCluster", "running"):
        monkeypatch.setattr(drill, name, MagicMock())
    monkeypatch.setattr(drill, "drills_in_run_order", lambda order, drills: drills)
    order = DrillRequest(("switchover",), 1, None, None)
    with Console.from_options(OPTIONS) as console, pytest.raises(Refused, match="nothing was changed"):
        drill.run_drill_series(OPTIONS, console, order, [], ClientMix())
    assert "table cache" in capsys.readouterr().err
    drill.running.temporary_drill_database.assert_not_called()


def test_a_repair_that_switches_over_can_be_declined(monkeypatch, capsys, declining):
    def run_that_switches_over(*_, before_switchover=lambda runtime: None, **__):
        before_switchover(None)
        pytest.fail("the step was applied")

    monkeypatch.setattr("kbpg.health.repair.Run", run_that_switches_over)
    monkeypatch.setattr("kbpg.health.repair.require_saved_to_disk", Mock())
    monkeypatch.setattr(repairs, "runtime_for_session", Mock())
    monkeypatch.setattr(repairs, "require_safe_action", Mock())
    with Console.from_options(OPTIONS) as console:
        loop = repairs.create_repair_loop(Mock(), OPTIONS, console, Mock())
        with pytest.raises(Refused, match="nothing was changed"):
            loop.act(step_repair("02", "db-1", "restart PostgreSQL"))
    assert "table cache" in capsys.readouterr().err
