"""`diagnose repair`: its confirmation prompt, and its output before and after each repair."""

import io
from typing import Any

import pytest

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import Console, to_plain_text
from kbpg.cli.inspecting.repairs import ConsoleRepairPrompter, format_repair_summary
from kbpg.common.errors import HostError, Refused
from kbpg.common.secret import mask_json_strings
from kbpg.engine.options import Options, RunState
from kbpg.health.finding import Action, Finding, Repair, Severity
from kbpg.health.repair import RepairAttempt, RepairVerdict

REPAIR = Repair(Action.REINITIALIZE, "db-2", "clone db-2 anew from db-1", "its data is removed first")
FINDING = Finding(
    "replica-no-checkpoint",
    Severity.CRITICAL,
    "db-2",
    "no valid checkpoint record",
    "does not stream",
    "why",
    "remedy",
    repair=REPAIR,
)


def guide(err: io.StringIO, *, terminal: bool = True, **how: Any) -> ConsoleRepairPrompter:
    options = Options(capabilities=CAPABILITIES, **how)
    console = Console(mask=options.mask_secrets, err=err, out=io.StringIO())
    return ConsoleRepairPrompter(console, options, terminal=terminal)


@pytest.mark.parametrize(("answer", "agreed"), [("y\n", True), ("yes\n", True), ("n\n", False), ("", False)])
def test_action_and_risk_are_shown_before_the_prompt(
    monkeypatch: pytest.MonkeyPatch, answer: str, agreed: bool
) -> None:
    err = io.StringIO()
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    assert guide(err).confirm_repair(FINDING, REPAIR) is agreed
    assert err.getvalue() == (
        "db-2: no valid checkpoint record: does not stream\n"
        "  will clone db-2 anew from db-1\n"
        "  risk: its data is removed first\n"
        "  proceed? [y/N] "
    )


def test_yes_skips_the_prompt() -> None:
    err = io.StringIO()
    assert guide(err, yes=True, terminal=False).confirm_repair(FINDING, REPAIR)
    assert "proceed" not in err.getvalue()


def test_repair_is_declined_without_a_terminal() -> None:
    err = io.StringIO()
    assert not guide(err, terminal=False).confirm_repair(FINDING, REPAIR)
    assert "risk: its data is removed first" in err.getvalue()


def test_refusal_is_shown_with_its_reason_and_hint() -> None:
    err = io.StringIO()
    refusal = Refused("the data on db-2 is left alone: there is no healthy primary", hint="look")
    guide(err).report_attempt(RepairAttempt(FINDING, RepairVerdict.REFUSED, error=refusal, seconds=1.2))
    assert err.getvalue() == (
        "  refused (1 s)\n    the data on db-2 is left alone: there is no healthy primary\n    hint: look\n"
    )


def test_a_password_in_an_error_is_masked() -> None:
    err = io.StringIO()
    attempt = RepairAttempt(FINDING, RepairVerdict.FAILED, error=HostError("db-2", "said hunter2"))

    def mask(text: str) -> str:
        return text.replace("hunter2", "***")

    guide(err, run=RunState(masks=[mask])).report_attempt(attempt)
    assert "hunter2" not in err.getvalue()
    assert "said ***" in err.getvalue()
    document = mask_json_strings(attempt.to_json(), mask)
    assert document["error"] == ["db-2: said ***"]
    assert document["repair"]["host"] == "db-2"


def test_summary_counts_repairs_by_outcome() -> None:
    attempts = [
        RepairAttempt(FINDING, verdict)
        for verdict in (RepairVerdict.FIXED, RepairVerdict.FIXED, RepairVerdict.REFUSED)
    ]
    assert to_plain_text(format_repair_summary(attempts, True)) == "3 repairs: 2 fixed, 1 refused\n"
    assert "use --yes to repair without confirmation" in to_plain_text(
        format_repair_summary([RepairAttempt(FINDING, RepairVerdict.DECLINED)], False)
    )
    assert to_plain_text(format_repair_summary([], True)) == "nothing that kbpg can repair automatically\n"
