"""Phases record, report and fail in that order, and no failpoint goes untested or unnoticed."""

import os
import re
import signal
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.fakes.failpoints import killed_at

from kbpg.__main__ import run_command_line
from kbpg.capabilities.migration.services.state import UpgradePhase
from kbpg.common.errors import HostError
from kbpg.common.phases import (
    FAILPOINT_VARIABLE,
    Progress,
    RecordedProgress,
    failpoint_enabled,
    list_failpoints,
)


@dataclass(frozen=True)
class State:
    phase: str = "running"


def test_every_operation_has_a_test_for_each_of_its_phases():
    tests = "".join(path.read_text() for path in Path(__file__).parents[1].rglob("test_*.py"))
    tested = set(re.findall(r"^@every_phase\((\w+)\)", tests, re.MULTILINE))
    assert {type(phase).__name__ for phase in list_failpoints().values()} == tested


def test_failpoint_sends_sigkill_at_the_given_count_after_the_phase_is_recorded(monkeypatch):
    save, kill = Mock(side_effect=lambda state: state), Mock(side_effect=SystemExit)
    monkeypatch.setattr(os, "kill", kill)

    def run():
        for phase in (UpgradePhase.FINISH, UpgradePhase.UNDO) * 3:
            RecordedProgress(State(), save, print).begin(phase)

    with pytest.raises(SystemExit), failpoint_enabled("upgrade.finish:2"):
        run()
    assert [call.args[0].phase for call in save.mock_calls] == ["finishing", "undoing", "finishing"]
    kill.assert_called_once_with(os.getpid(), signal.SIGKILL)


def test_phase_that_cannot_be_recorded_is_not_reached():
    progress = RecordedProgress(State(), Mock(side_effect=HostError("db-1", "is unreachable")), print)
    with pytest.raises(HostError):
        progress.begin(UpgradePhase.FINISH)
    assert not progress.has_reached(UpgradePhase.FINISH)


def test_phase_that_must_be_recorded_cannot_begin_without_a_state_file():
    with pytest.raises(TypeError, match="must be recorded"):
        Progress(print).begin(UpgradePhase.FINISH)


def test_state_is_saved_and_the_message_printed_before_the_failpoint():
    events = []
    progress = RecordedProgress(State(), events.append, events.append)
    with killed_at(UpgradePhase.ANALYZE, ()):
        progress.begin(UpgradePhase.ANALYZE, State("new"), host="db-1")
    assert events == [State("new"), "db-1: collecting statistics"]


def test_values_in_a_message_stay_text():
    said = []
    Progress(said.append).begin(UpgradePhase.ANALYZE, host="{db}")
    assert said == ["{db}: collecting statistics"]


@pytest.mark.parametrize("setting", ["upgrade.finnish", "upgrade", "upgrade.finish:0", "upgrade.finish:x"])
def test_unknown_failpoint_lists_the_names_and_runs_nothing(setting, monkeypatch, capsys):
    monkeypatch.setenv(FAILPOINT_VARIABLE, setting)
    assert run_command_line(["--version"]) == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert "  restore.stop-primary\n" in output.err


def test_command_that_does_not_reach_its_failpoint_fails(monkeypatch, capsys):
    monkeypatch.setenv(FAILPOINT_VARIABLE, "upgrade.finish")
    assert run_command_line(["--version"]) == 1
    assert "ended without reaching upgrade.finish" in capsys.readouterr().err
