"""Which commands check the access rules of the hosts that they leave out."""

import pytest

from kbpg import steps
from kbpg.__main__ import run_command_line
from kbpg.engine.model import Step
from kbpg.steps.resources.admissions import NoAdmissionOutsideLimit

pytestmark = pytest.mark.external


@pytest.fixture(autouse=True)
def missing_rule(scenario, monkeypatch):
    monkeypatch.setattr(
        steps, "CORE_STEPS", (*steps.CORE_STEPS, Step(5, "pgvector", "roles", lambda context: []))
    )
    monkeypatch.setattr(NoAdmissionOutsideLimit, "required_facts", lambda *_: ())
    monkeypatch.setattr(NoAdmissionOutsideLimit, "problem", lambda *_: ["would admit ann"])


@pytest.mark.parametrize("command", ["plan", "apply-all"])
def test_a_limited_run_is_refused_before_any_change(scenario, capsys, command):
    before = dict(scenario.states)
    assert run_command_line([command, "--host", "db-1"]) == 1
    assert "would admit ann" in "".join(capsys.readouterr())
    assert scenario.states == before


@pytest.mark.parametrize("command", ["apply-all", "step 01 --host db-1"])
def test_a_run_on_all_hosts_or_without_the_roles_is_allowed(command):
    assert run_command_line(command.split()) == 0
