"""`apply-all`, `step` and `plan`: their changes, output and exit codes."""

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote

import pytest
from syrupy.assertion import SnapshotAssertion
from tests.fakes.steps import use_steps
from tests.unit.cli.conftest import PASSWORD, Thing

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.applying.apply import APPLY_ALL_NEEDS
from kbpg.cli.applying.install import STEP_NEEDS
from kbpg.cli.applying.plan import PLAN_NEEDS
from kbpg.common.errors import AccessDenied, InputError, Unreachable
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.services.consensus_record import ConsensusRecord
from kbpg.steps import all_steps

pytestmark = pytest.mark.external

CONFIGURATION = "file:/opt/keybuzz/haproxy/haproxy.cfg"
Capture = pytest.CaptureFixture[str]


def said(capsys: Capture) -> str:
    """Return both output streams, with durations replaced by N.N and the test's directory in URIs by HERE."""
    captured = capsys.readouterr()
    text = f"{captured.err}--- standard output\n{captured.out}"
    text = text.replace(quote(str(Path.cwd()), safe=""), "HERE")
    return re.sub(r"\d+\.\d+(?= s\b|  )", "N.N", text)


def test_first_apply_creates_everything(scenario: Any, capsys: Capture, snapshot: SnapshotAssertion) -> None:
    assert run_command_line(["apply-all"]) == 0
    assert said(capsys) == snapshot
    assert scenario.states["db-3", "container:patroni"] == {"state": "running"}
    assert scenario.opened == [("apply-all", APPLY_ALL_NEEDS)]


def test_a_second_apply_changes_nothing(whole: Any, capsys: Capture, snapshot: SnapshotAssertion) -> None:
    before = dict(whole.states)
    capsys.readouterr()
    assert run_command_line(["apply-all"]) == 0
    assert said(capsys) == snapshot
    assert whole.states == before


def test_a_changed_option_is_shown_as_a_difference(whole: Any, capsys: Capture) -> None:
    for proxy in ("proxy-1", "proxy-2"):
        whole.states[proxy, CONFIGURATION] = {"max": 5000}
    capsys.readouterr()
    assert run_command_line(["apply-all"]) == 0
    assert (
        f"  ~ proxy-1, proxy-2 · {CONFIGURATION} [reload]\n      -maxconn 5000\n      +maxconn 6000\n"
    ) in capsys.readouterr().err


def test_failed_command_stops_the_run(whole: Any, capsys: Capture, snapshot: SnapshotAssertion) -> None:
    for database in ("db-1", "db-2"):
        del whole.states[database, "container:patroni"]
    whole.fails("db-2", "container:patroni")
    capsys.readouterr()
    assert run_command_line(["apply-all"]) == 1
    assert said(capsys) == snapshot
    assert whole.states["db-1", "container:patroni"] == {"state": "running"}


def test_ineffective_fix_shows_its_command_and_the_log(
    whole: Any, capsys: Capture, snapshot: SnapshotAssertion
) -> None:
    whole.states["db-2", "container:patroni"] = {"state": "restarting"}
    whole.does_nothing("db-2", "container:patroni")
    capsys.readouterr()
    assert run_command_line(["step", "patroni"]) == 1
    assert said(capsys) == snapshot


def test_an_unmet_requirement_stops_before_any_change(
    scenario: Any, capsys: Capture, snapshot: SnapshotAssertion
) -> None:
    for database in ("db-1", "db-3"):
        scenario.states[database, "require:disk"] = {"fit": False}
    before = dict(scenario.states)
    assert run_command_line(["apply-all"]) == 1
    assert said(capsys) == snapshot
    assert scenario.states == before


def test_error_in_a_later_step_is_raised_before_any_change_even_during_a_tls_change(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    *steps, last = all_steps(CAPABILITIES)
    broken = replace(last, stages=Mock(side_effect=InputError("a template is missing")))
    use_steps(monkeypatch, (*steps, broken))
    before = dict(scenario.states)
    for changes in (False, True):
        monkeypatch.setattr(
            "kbpg.services.tls_change.is_tls_mode_changing", lambda *_, adopting, now=changes: now
        )
        assert run_command_line(["apply-all"]) == 2
        assert "error: a template is missing" in capsys.readouterr().err
    assert scenario.states == before


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_tls_change_is_announced_only_if_it_begins(scenario, monkeypatch, capsys, is_refused):
    monkeypatch.setattr("kbpg.services.tls_change.is_tls_mode_changing", lambda *_, adopting: True)
    scenario.states["db-1", "require:disk"] = {"fit": not is_refused}
    assert run_command_line(["apply-all"]) == int(is_refused)
    assert ("tls: changing to" in capsys.readouterr().err) is not is_refused


@pytest.mark.parametrize("command", [["apply-all"], ["step", "prepare"], ["step", "haproxy"], ["plan"]])
def test_unreachable_host_does_not_hide_unmet_requirements_on_others(
    scenario: Any, command: list[str], capsys: Capture
) -> None:
    for place in ("db-1", "db-3", "proxy-1"):
        scenario.states[place, "require:disk"] = {"fit": False}
    scenario.unreachable["db-3"] = AccessDenied("db-3", "sudo wants a password", hint="NOPASSWD")
    before = dict(scenario.states)
    assert run_command_line(command) == 1
    err = capsys.readouterr().err.splitlines()
    assert err[-6:] == [
        "error: db-3: sudo wants a password",
        "  also, on the reachable hosts:",
        "    db-1, proxy-1 · 01 prepare · require:disk",
        "      fit: False → True",
        "  to continue with only the reachable hosts: --host db-1,db-2,proxy-1,proxy-2",
        "hint: NOPASSWD",
    ]
    assert scenario.states == before


def test_unreachable_hosts_and_unmet_requirements_are_one_error(scenario: Any, capsys: Capture) -> None:
    scenario.states["db-1", "require:disk"] = {"fit": False}
    for away in ("db-2", "db-3"):
        scenario.unreachable[away] = Unreachable(away, "no answer")
    assert run_command_line(["apply-all"]) == 1
    err = capsys.readouterr().err.splitlines()
    assert [line for line in err if line.startswith("error:")] == ["error: could not connect to 2 hosts"]
    at = err.index("  db-3: no answer")
    assert err[at + 1 : at + 3] == [
        "  also, on the reachable hosts:",
        "    db-1 · 01 prepare · require:disk",
    ]


def test_unreachable_host_is_the_only_error_if_requirements_are_met(scenario: Any, capsys: Capture) -> None:
    scenario.unreachable["db-3"] = Unreachable("db-3", "no answer")
    assert run_command_line(["apply-all"]) == 1
    assert "also" not in capsys.readouterr().err


def test_single_step_changes_only_its_own_resources(whole: Any, capsys: Capture) -> None:
    del whole.states["proxy-1", CONFIGURATION]
    del whole.states["db-1", "container:patroni"]
    assert run_command_line(["step", "03"]) == 0
    assert ("proxy-1", CONFIGURATION) in whole.states
    assert ("db-1", "container:patroni") not in whole.states
    assert whole.opened == [("step 03 haproxy", STEP_NEEDS)]


@pytest.mark.parametrize("which", ["3", "03", "haproxy"])
def test_step_is_selected_by_number_or_name(whole: Any, which: str) -> None:
    assert run_command_line(["step", which]) == 0
    assert whole.opened[0][0] == "step 03 haproxy"


def test_limit_keeps_other_hosts_as_they_are(scenario: Any) -> None:
    assert run_command_line(["apply-all", "--host", "db-1,proxy-2"]) == 0
    touched = {place for place, name in scenario.states if name == "directory:/opt/keybuzz"}
    assert touched == {"db-1", "proxy-2"}


def test_apply_as_json(whole: Any, capsys: Capture) -> None:
    whole.states["proxy-1", CONFIGURATION] = {"max": 5000}
    capsys.readouterr()
    assert run_command_line(["--json", "apply-all"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["outcomes"] == [
        {
            "step": "03 haproxy",
            "place": "proxy-1",
            "resource": CONFIGURATION,
            "status": "changed",
            "impact": "reload",
            "lines": ["-maxconn 5000", "+maxconn 6000"],
        }
    ]
    assert document["counts"] == {"ok": 17, "changed": 1}
    assert document["steps"][0]["step"] == "00 credentials"
    assert document["failed"] is False
    assert "***" in document["uris"]["pooled"]


def test_a_failure_as_json(scenario: Any, capsys: Capture) -> None:
    scenario.fails("db-2", "container:patroni")
    assert run_command_line(["--json", "apply-all"]) == 1
    document = json.loads(capsys.readouterr().out)
    assert document["failed"] is True
    failed = [outcome for outcome in document["outcomes"] if outcome["status"] == "failed"]
    assert [outcome["place"] for outcome in failed] == ["db-2"]
    assert failed[0]["lines"][-1] == "no space left on device"


def test_plan_lists_everything_and_touches_nothing(
    scenario: Any, capsys: Capture, snapshot: SnapshotAssertion
) -> None:
    before = dict(scenario.states)
    assert run_command_line(["plan"]) == 3
    captured = capsys.readouterr()
    assert captured.out == snapshot
    assert captured.err == ""
    assert scenario.states == before
    assert scenario.opened == [("plan", PLAN_NEEDS)]


def test_plan_of_an_up_to_date_cluster_has_no_changes(whole: Any, capsys: Capture) -> None:
    capsys.readouterr()
    assert run_command_line(["plan"]) == 0
    assert capsys.readouterr().out == "plan: no changes, 18 ok\n"


def test_plan_reports_unknown_states_and_unmet_requirements(
    whole: Any, capsys: Capture, snapshot: SnapshotAssertion
) -> None:
    whole.states["cluster", "probe:1 leader, 2 streaming"] = NotKnown("there is no primary")
    whole.states["proxy-1", CONFIGURATION] = {"max": 5000}
    whole.states["proxy-2", CONFIGURATION] = {"max": 4000}
    capsys.readouterr()
    assert run_command_line(["plan"]) == 3
    assert capsys.readouterr().out == snapshot
    whole.states["db-1", "require:disk"] = {"fit": False}
    assert run_command_line(["plan"]) == 1
    assert capsys.readouterr().out == snapshot


def test_unknown_state_counts_as_a_change(whole: Any) -> None:
    whole.states["cluster", "probe:1 leader, 2 streaming"] = NotKnown("there is no primary")
    assert run_command_line(["plan"]) == 3


def test_plan_as_json(whole: Any, capsys: Capture) -> None:
    whole.states["proxy-1", CONFIGURATION] = {"max": 5000}
    capsys.readouterr()
    assert run_command_line(["plan", "--json"]) == 3
    document = json.loads(capsys.readouterr().out)
    assert document["impact"] == "reload"
    assert document["ok"] == 17
    assert document["unmet"] == []
    assert [change["resource"] for change in document["changes"]] == [CONFIGURATION]


@pytest.mark.parametrize("form", [(), ("--json",)])
def test_a_password_in_the_log_of_a_container_that_fails_is_masked(
    whole: Any, capsys: Capture, monkeypatch: pytest.MonkeyPatch, form: tuple[str, ...]
) -> None:
    def evidence(self: Thing, runtime: Runtime) -> list[str]:
        return [f"ERROR: ALTER ROLE kb_app PASSWORD '{PASSWORD}-b'"]

    monkeypatch.setattr(Thing, "failure_details", evidence)
    whole.states["db-2", "container:patroni"] = {"state": "restarting"}
    whole.does_nothing("db-2", "container:patroni")
    capsys.readouterr()
    assert run_command_line(["apply-all", *form]) == 1
    text = said(capsys)
    assert "PASSWORD '***'" in text
    assert PASSWORD not in text


def test_requirements_are_not_reported_during_an_interrupted_migration(
    scenario: Any, capsys: Capture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The migration's own Raft voter would be reported as a port conflict."""
    monkeypatch.setattr("kbpg.services.state_file.StateFile.path", lambda file, _: str(tmp_path / file.name))
    (tmp_path / "consensus.json").write_text(ConsensusRecord("etcd", "raft", 1).to_text())
    scenario.states["db-1", "require:disk"] = {"fit": False}
    scenario.unreachable["db-3"] = Unreachable("db-3", "no answer")
    assert run_command_line(["apply-all"]) == 1
    err = capsys.readouterr().err
    assert "--host db-1,db-2," in err
    assert "require:disk" not in err
