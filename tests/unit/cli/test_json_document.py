"""docs/json.md lists exactly the keys that `--json` prints, for every command that supports it."""

import json
import re
from collections.abc import Iterator
from dataclasses import fields
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from tests.unit.cli.conftest import Scenario
from tests.unit.health.test_status_answers import QueryBatch

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.app import build_root_command
from kbpg.cli.inspecting.diagnose import diagnosis_to_json as diagnosed
from kbpg.cli.inspecting.status_screen import status_to_json as status
from kbpg.cluster.assessment.state import MemberStatus, ProxyStatus
from kbpg.cluster.switchover import SwitchoverResult
from kbpg.drills.measurements import DrillSeries, build_json_report
from kbpg.drills.workload import ClientMix
from kbpg.health.diagnose import Diagnosis
from kbpg.health.finding import Action, Finding, Repair, Severity
from kbpg.health.repair import RepairAttempt, RepairVerdict
from kbpg.inventory.load import load
from kbpg.operations.config import ConfigComparison
from kbpg.services.quorum import Consensus, ConsensusMember

DOCUMENT = Path(__file__).parents[3] / "docs" / "json.md"
WITHOUT = {"psql", "lab up", "lab down", "lab ssh", "inventory schema"}
"""The commands that ignore --json, as docs/json.md states."""
REPAIR = Repair(Action.REINITIALIZE, "db-2", "clone db-2 anew from db-1")
FINDING = Finding("replica-lag", Severity.WARNING, "db-2", "title", "seen", "why", "remedy", repair=REPAIR)
STATUS = ConsensusMember("192.0.2.1:7000", True, 3, 100, 10, {"192.0.2.1:7000": True}, state="follower")
CONSENSUS = Consensus(
    {"db-1": "192.0.2.1:7000", "db-2": "192.0.2.2:7000"}, {"db-1": "no answer", "db-2": STATUS}
).to_json()
STANDING = QueryBatch().status()


def sections() -> dict[str, str]:
    """Return the text below each heading, by the heading without backquotes."""
    parts = re.split(r"^## (.+)\n", DOCUMENT.read_text(), flags=re.MULTILINE)
    return {title.replace("`", ""): text for title, text in zip(parts[1::2], parts[2::2], strict=True)}


def tables(title: str) -> list[set[str]]:
    """Return the keys of each table in the section whose heading starts with this text."""
    (text,) = [text for heading, text in sections().items() if heading.split(",")[0] == title]
    found = re.findall(r"^\| key \| value \|\n\|---\|---\|\n((?:\|.*\n)+)", text, re.MULTILINE)
    return [
        {key for line in table.splitlines() for key in re.findall(r"`(.+?)`", line.split(" | ")[0])}
        for table in found
    ]


def names(of: type) -> set[str]:
    return {field.name for field in fields(of)}


def leaves(group: Any, path: tuple[str, ...] = ()) -> Iterator[str]:
    """Return every runnable command as it is typed, including groups that work without a subcommand."""
    for name, below in getattr(group, "commands", {}).items():
        if not hasattr(below, "commands"):
            yield " ".join((*path, name))
            continue
        if getattr(below, "invoke_without_command", False):
            yield " ".join((*path, name))
        yield from leaves(below, (*path, name))


def test_every_command_has_a_section() -> None:
    headings = " ".join(sections())
    commands = set(leaves(build_root_command(CAPABILITIES)))
    missing = {name for name in commands if not re.search(rf"kbpg {name}(?: [A-Z:]+)* --json", headings)}
    assert missing == WITHOUT
    assert len(commands) > 30


@pytest.mark.parametrize(
    ("title", "index", "found"),
    [
        ("kbpg diagnose --json", 0, {*diagnosed(Diagnosis((), 0), {}), "repairs"}),
        ("kbpg diagnose --json", 1, set(RepairAttempt(FINDING, RepairVerdict.FIXED).to_json())),
        ("kbpg diagnose --json", 2, set(FINDING.to_json())),
        ("kbpg consensus status --json", 0, set(CONSENSUS)),
        ("kbpg consensus status --json", 1, {key for member in CONSENSUS["members"] for key in member}),
        ("kbpg status --json", 0, set(status(STANDING))),
        ("kbpg status --json", 1, names(MemberStatus)),
        ("kbpg status --json", 2, names(ProxyStatus)),
        ("kbpg config show --json", 0, set(ConfigComparison("db-1", ()).to_json())),
        ("kbpg switchover --json", 0, {*names(SwitchoverResult), "rejoined"}),
    ],
)
def test_the_keys_are_the_documented_ones(title: str, index: int, found: set[str]) -> None:
    assert tables(title)[index] == found


@pytest.mark.parametrize("verdict", list(RepairVerdict))
def test_every_verdict_of_a_repair_is_documented(verdict: RepairVerdict) -> None:
    (text,) = [text for title, text in sections().items() if title.startswith("kbpg diagnose")]
    assert f"`{verdict.value}`" in text


def test_the_keys_of_all_drills_are_documented(scenario: Scenario) -> None:
    drills = DrillSeries(datetime(2026, 11, 29, tzinfo=UTC), 1.0, (), ClientMix())
    assert (
        set(build_json_report(drills, load(Path("inventory.yaml")))) <= tables("kbpg drill DRILL --json")[0]
    )


@pytest.mark.external
@pytest.mark.parametrize(
    ("words", "code", "title"),
    [
        ("plan", 3, "kbpg plan --json"),
        ("apply-all", 0, "kbpg apply-all --json"),
        ("inventory check", 0, "kbpg inventory check --json"),
        ("credentials show", 0, "kbpg credentials show --json"),
    ],
)
def test_command_output_has_the_documented_keys(
    scenario: Scenario, capsys: pytest.CaptureFixture[str], words: str, code: int, title: str
) -> None:
    assert run_command_line([*words.split(), "--json"]) == code
    assert set(json.loads(capsys.readouterr().out)) == tables(title)[0]


@pytest.mark.parametrize(
    ("words", "keys"), [("credentials path", {"path", "exists"}), ("uri", {"kind", "uri", "format"})]
)
def test_commands_without_a_table_document_their_keys_in_prose(
    scenario: Scenario, capsys: pytest.CaptureFixture[str], words: str, keys: set[str]
) -> None:
    assert run_command_line([*words.split(), "--json"]) == 0
    assert set(json.loads(capsys.readouterr().out)) == keys
    assert all(f"`{key}`" in sections()[f"kbpg {words} --json"] for key in keys)
