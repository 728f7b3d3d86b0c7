"""`kbpg validate` as a user sees it: what it prints, its exit codes, and what it writes."""

import contextlib
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.health_scenario import INVENTORY, SYSTEM_ID, Scenario
from tests.fakes.validation_scenario import document, pretended, scenario

from kbpg.__main__ import run_command_line
from kbpg.cli.console import Style, to_plain_text
from kbpg.cli.inspecting.validate import VALIDATE_NEEDS, format_results
from kbpg.cli.report.acceptance import render_html, render_markdown
from kbpg.cli.session import Session, UserInteraction, read_context
from kbpg.common.errors import Unreachable
from kbpg.drills.measurements import DrillMeasurement, save_measurements
from kbpg.engine.needs import Needs, Situation
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.settings import NullRecorder
from kbpg.health.acceptance.run import ALL_CHECKS
from kbpg.inventory.load import load

Capture = pytest.CaptureFixture[str]
PASSWORD = "wonderful-secret-0123456789"
USERS = {"POSTGRES_SUPERUSER": "kb_admin", "POSTGRES_APP_USER": "kb_app"}
NAMES = (
    *("POSTGRES_SUPERUSER", "POSTGRES_SUPERPASS", "POSTGRES_APP_USER", "POSTGRES_APP_PASS"),
    *("POSTGRES_REPLICATION_PASS", "POSTGRES_REWIND_PASS", "PGBOUNCER_AUTH_PASS", "RAFT_PASS"),
    "PATRONI_REST_PASS",
)


@pytest.fixture
def away(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Any]:
    """An inventory and credentials in the current directory, with every host unreachable. Records session options."""
    monkeypatch.chdir(tmp_path)
    Path("inventory.yaml").write_text(INVENTORY)
    Path("credentials").mkdir()
    text = "".join(f"{name}='{USERS.get(name, f'{PASSWORD}-{name}')}'\n" for name in NAMES)
    Path("credentials/postgres.env").write_text(text)
    Path("credentials/postgres.env").chmod(0o600)
    opened: list[Any] = []

    @contextlib.contextmanager
    def open_session(options: Any, doing: str, needs: Needs, talk: UserInteraction) -> Iterator[Session]:
        opened.append((doing, needs, talk.ask))
        context, found = read_context(
            options, credentials_exist=needs.is_refused_by(Situation.MISSING_CREDENTIALS)
        )
        lost = {
            h.name: Unreachable(h.name, f"no answer, {PASSWORD}-RAFT_PASS") for h in context.inventory.hosts
        }
        yield Session(context, found, {}, LocalHost(), NullRecorder(), lost)

    monkeypatch.setattr("kbpg.cli.session_setup.open_session", open_session)
    return opened


def test_unreachable_cluster_fails_with_a_report(away: list[Any], capsys: Capture) -> None:
    assert run_command_line(["validate", "--report", "out/today"]) == 1
    captured = capsys.readouterr()
    assert "✗ primary elected and active" in captured.out
    assert "– write through 6432" in captured.out
    assert "✓ credentials file complete, 0600" in captured.out
    assert "hint: kbpg diagnose shows the cause and the fix\n\nfor production," in captured.out
    written = ["junit.xml", "report.html", "report.json", "report.md"]
    assert sorted(path.name for path in Path("out/today").iterdir()) == written
    for path in Path("out/today").iterdir():
        assert PASSWORD not in path.read_text()
        assert f"wrote out/today/{path.name}" in captured.out
    assert PASSWORD not in captured.out + captured.err
    assert away == [("validate", VALIDATE_NEEDS, None)]


def test_json_document_is_the_only_standard_output(away: list[Any], capsys: Capture) -> None:
    assert run_command_line(["validate", "--json", "--report", "out"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert found["passed"] is False
    assert len(found["checks"]) == len(ALL_CHECKS)
    assert found == json.loads(Path("out/report.json").read_text())


@pytest.mark.usefixtures("away")
def test_production_gaps_end_the_output_and_fail_nothing(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setattr("kbpg.health.acceptance.run.validate", lambda *_: pretended())
    assert run_command_line(["validate", "--report", "out"]) == 0
    assert capsys.readouterr().out.endswith("docs/maintenance.md\n")
    for name in ("report.md", "report.html", "report.json"):
        assert "set monitoring.receivers" in Path("out", name).read_text()


def test_without_production_gaps_there_is_no_list() -> None:
    complete = document() | {"production_gaps": []}
    for text in (
        to_plain_text(format_results(complete, [])),
        render_markdown(complete),
        render_html(complete),
    ):
        assert "for production" not in text


SWITCHED = DrillMeasurement("switchover", 2.4, 0, "2026-11-20T10:00:00Z", 1)


def reported(monkeypatch: pytest.MonkeyPatch, seen: Scenario) -> dict[str, float]:
    """Return the measured seconds, by fault, from the report of a cluster that passes all active checks."""
    monkeypatch.setattr("kbpg.health.acceptance.run.validate", lambda *_: pretended(seen))
    run_command_line(["validate", "--report", "out"])
    faults = json.loads(Path("out/report.json").read_text())["recovery"]["faults"]
    return {each["fault"]: each["measured_seconds"] for each in faults if each["measured"]}


@pytest.mark.usefixtures("away")
def test_drill_measurements_of_this_cluster_are_in_the_report(monkeypatch: pytest.MonkeyPatch) -> None:
    save_measurements(Path(".kbpg"), load("inventory.yaml"), SYSTEM_ID, [SWITCHED])
    assert reported(monkeypatch, scenario()) == {"switchover": 2.4}


def built_anew(cluster: Scenario) -> None:
    for name in cluster.context.db_names:
        cluster.change(name, cluster.ask.node, system_identifier="7722222222222222222")


def without_leader(cluster: Scenario) -> None:
    cluster.change("db-1", cluster.ask.node, role="replica")


def two_leaders(cluster: Scenario) -> None:
    cluster.change("db-2", cluster.ask.node, role="primary")


def leader_away(cluster: Scenario) -> None:
    cluster.off("db-1")


def leader_says_nothing_of_it(cluster: Scenario) -> None:
    cluster.change("db-1", cluster.ask.node, system_identifier="")


@pytest.mark.slow
@pytest.mark.usefixtures("away")
@pytest.mark.parametrize(
    "changed", [built_anew, without_leader, two_leaders, leader_away, leader_says_nothing_of_it]
)
def test_measurements_that_may_belong_to_another_cluster_are_omitted(
    monkeypatch: pytest.MonkeyPatch, changed: Callable[[Scenario], None]
) -> None:
    save_measurements(Path(".kbpg"), load("inventory.yaml"), SYSTEM_ID, [SWITCHED])
    seen = scenario()
    changed(seen)
    assert reported(monkeypatch, seen) == {}


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--host", "db-1"], "no such option: --host"),
        (["--report", "inventory.yaml"], "inventory.yaml: file exists"),
    ],
)
def test_invalid_arguments_are_rejected_before_connecting(
    away: list[Any], capsys: Capture, arguments: list[str], words: str
) -> None:
    assert run_command_line(["validate", *arguments]) == 2
    assert words in capsys.readouterr().err
    assert away == []


def test_missing_credentials_are_rejected(away: list[Any], capsys: Capture) -> None:
    Path("credentials/postgres.env").unlink()
    assert run_command_line(["validate"]) == 2
    assert "no such file" in capsys.readouterr().err


def test_results_are_printed_in_groups() -> None:
    lines = format_results(document(), [Path("out/report.md")])
    text = to_plain_text(lines)
    groups = ["Cluster", "Database", "HAProxy", "PgBouncer", "Access", "Encryption", "Live tests"]
    assert [line for line in text.splitlines() if line in groups] == groups
    assert text.count("✓") == len(ALL_CHECKS)
    assert f"all {len(ALL_CHECKS)} checks passed in 2.8 s\nwrote out/report.md\n" in text
    assert "hint" not in text
    assert not [line for line in lines if line.style is Style.BAD]


def test_failed_check_shows_its_evidence() -> None:
    broken = scenario()
    broken.stop("db-3", "patroni")
    lines = to_plain_text(format_results(document(broken), [])).splitlines()
    at = next(i for i, line in enumerate(lines) if "✗ Patroni REST" in line)
    assert lines[at].endswith("db-3: nothing answers there")
    assert lines[at + 1] == "      db-1: Patroni 5.0.0, primary, running"
