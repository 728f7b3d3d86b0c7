"""`kbpg app`: updating the inventory and the cluster, and printing the application's connection settings."""

import json
import re
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.small_cluster import knowing
from tests.fakes.steps import use_steps
from tests.unit.cli.conftest import Scenario, Thing

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.engine.model import CLUSTER, CONTROLLER, Impact, Placed, Stage, Step
from kbpg.inventory.load import load
from kbpg.services.connection_strings import FORMATS
from kbpg.services.postgres import max_connections
from kbpg.steps import all_steps
from kbpg.steps.resources import connection_budget
from kbpg.steps.s00_credentials import CredentialsFile

INVENTORY, CREDENTIALS = Path("inventory.yaml"), Path("credentials/postgres.env")


@pytest.fixture
def cluster(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> Scenario:
    """A scenario whose step 00 writes the real credentials file, and with steps 04 and 05."""

    def made(name: str) -> Any:
        return lambda context: [
            Stage(name, (Placed(CLUSTER, Thing(scenario, CLUSTER, name, {"there": True}, Impact.NONE)),))
        ]

    def file(context: Any) -> list[Stage]:
        return [Stage("file", (Placed(CONTROLLER, CredentialsFile(context)),))]

    mine = {0: Step(0, "credentials", "", file)}
    mine |= {
        number: Step(number, name, "", made(name)) for number, name in ((4, "pgbouncer"), (5, "pgvector"))
    }
    others = [step for step in all_steps(CAPABILITIES) if step.number not in mine]
    use_steps(monkeypatch, tuple(sorted([*others, *mine.values()], key=lambda s: s.number)))
    assert run_command_line(["apply-all", "--json"]) == 0
    for name in ("pgbouncer", "pgvector"):
        del scenario.states[CLUSTER, name]
    return scenario


def variables(text: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in text.splitlines() if not line.startswith("#"))


@pytest.mark.external
def test_app_creates_database_and_role_and_prints_connection_settings(
    cluster: Scenario, capsys: pytest.CaptureFixture[str]
) -> None:
    capsys.readouterr()
    assert run_command_line(["app", "shop", "--yes"]) == 0
    out, err = capsys.readouterr()
    found = variables(out)
    password = re.search("^POSTGRES_ROLE_SHOP_PASS='?(.+?)'?$", CREDENTIALS.read_text(), re.MULTILINE)
    assert (found["PGUSER"], found["PGDATABASE"]) == ("shop", "shop")
    assert password is not None
    assert found["PGPASSWORD"] == password[1]
    assert password[1] not in err
    assert "+  - {name: shop, owner: shop}" in err
    order = [err.index(label) for label in ("00 credentials", "05 pgvector", "04 pgbouncer")]
    assert order == sorted(order)

    text = INVENTORY.read_text()
    assert run_command_line(["app", "shop"]) == 0  # no confirmation, because nothing changes
    again, err = capsys.readouterr()
    assert (again, INVENTORY.read_text()) == (out, text)
    assert "changed" not in err


@pytest.mark.external
def test_nothing_changes_without_confirmation(cluster: Scenario, capsys: pytest.CaptureFixture[str]) -> None:
    before = INVENTORY.read_text()
    capsys.readouterr()
    cluster.opened.clear()
    assert run_command_line(["app", "shop"]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert err.endswith("error: nothing was changed\nhint: use --yes to proceed without confirmation\n")
    assert INVENTORY.read_text() == before
    assert not cluster.opened


@pytest.mark.external
def test_failure_reports_current_state_and_how_to_continue(
    cluster: Scenario, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.fails(CLUSTER, "pgvector")
    capsys.readouterr()
    assert run_command_line(["app", "shop", "--yes"]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert "database and role shop are in inventory.yaml, but may not exist in the cluster yet\n" in err
    assert err.endswith("hint: fix the cause, then run kbpg app shop\n")
    cluster.broken.clear()
    assert run_command_line(["app", "shop", "--format", "libpq"]) == 0
    assert capsys.readouterr().out.startswith("postgresql://shop:")


@pytest.mark.external
def test_other_pending_changes_are_reported(cluster: Scenario, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.states["db-1", "container:patroni"] = {"state": "exited"}
    assert run_command_line(["app", "shop", "--yes"]) == 0
    assert "apply-all would change 1 other resource (impact: restart): kbpg plan" in capsys.readouterr().err


@pytest.mark.external
def test_pending_restart_is_not_applied_as_a_side_effect(
    cluster: Scenario, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With a kbpg newer than the cluster, PgBouncer's image would change, which disconnects all clients."""
    pooler = Thing(cluster, "proxy-1", "container:pgbouncer", {"image": "new"}, Impact.RESTART)
    stage = Stage("containers", (Placed("proxy-1", pooler),))
    newer = Step(4, "pgbouncer", "", lambda _: [stage])
    use_steps(monkeypatch, tuple(newer if s.number == 4 else s for s in all_steps(CAPABILITIES)))
    cluster.states["proxy-1", "container:pgbouncer"] = {"image": "old"}
    before = dict(cluster.states)
    assert run_command_line(["app", "shop", "--yes"]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert "other pending changes would disconnect clients: container:pgbouncer\n" in err
    assert err.endswith("hint: apply them first, at a suitable time: kbpg apply-all\n")
    assert cluster.states == before


@pytest.mark.external
def test_a_lower_limit_of_direct_connections_is_reported_with_how_to_keep_it(
    cluster: Scenario, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "direct.limit"
    monkeypatch.setattr(connection_budget, "_limit_path", lambda context: str(file))
    monkeypatch.setattr(connection_budget, "configured_max_connections", lambda context, facts: built_with)
    built_with = max_connections(load(INVENTORY))

    def stages(context: Any) -> list[Stage]:
        limit = connection_budget.DirectLimit(context)
        content = limit.desired_content(knowing({}, "proxy-1"))
        cluster.broken["proxy-1", "limit"] = partial(write, content)
        return [
            Stage(
                "limit",
                (Placed("proxy-1", Thing(cluster, "proxy-1", "limit", {"is": content}, Impact.NONE)),),
            )
        ]

    def write(content: bytes, runtime: Any, change: Any) -> None:
        file.write_bytes(content)
        cluster.states["proxy-1", "limit"] = change.want

    def run(*words: str) -> str:
        capsys.readouterr()
        assert run_command_line([*words, "--yes"]) == 0
        return " ".join(capsys.readouterr().err.split())

    haproxy = Step(3, "haproxy", "", stages)
    use_steps(monkeypatch, tuple(haproxy if s.number == 3 else s for s in all_steps(CAPABILITIES)))
    run("apply-all")
    assert "accepts 85 direct connections instead of 125" in run("app", "shop")
    assert "direct connections" not in run("app", "shop")
    printed = run("app", "blog")
    assert "accepts 51 direct connections instead of 85" in printed

    section, key, value, command = re.findall(r"set (\w+)\.(\w+) to (\d+) and run kbpg ([\w-]+)", printed)[0]
    INVENTORY.write_text(f"{INVENTORY.read_text()}{section}: {{{key}: {value}}}\n")
    run(command)
    assert "direct connections" not in run("app", "wiki")
    assert file.read_text().startswith("limit 85\n")


@pytest.mark.external
def test_json(cluster: Scenario, capsys: pytest.CaptureFixture[str]) -> None:
    capsys.readouterr()
    assert run_command_line(["app", "shop", "--yes", "--json", "--format", "node"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert set(document) == {"name", "inventory", "written", "failed", "outcomes", "left", "format", "uri"}
    assert (document["name"], document["written"], document["failed"]) == ("shop", True, False)
    assert (document["format"], document["left"]) == ("node", [])
    assert "***" not in document["uri"]


@pytest.mark.parametrize(
    ("name", "more", "problem"),
    [
        (
            "Shop",
            "",
            "expected lower-case letters, digits and _, not starting with a digit (such names mean the same",
        ),
        ("keybuzz", "", "keybuzz already exists: it was created with the cluster"),
        ("kb_app", "", "kb_app already exists: it was created with the cluster"),
        ("shop", "databases: [{name: shop}]", "database shop is already owned by kb_app"),
        ("shop", "roles: [{name: shop, login: false}]", "role shop is a group role and cannot log in"),
        ("postgres", "", "reserved"),
    ],
)
def test_unusable_names_are_rejected(
    scenario: Scenario, capsys: pytest.CaptureFixture[str], name: str, more: str, problem: str
) -> None:
    before = f"{INVENTORY.read_text()}{more}\n"
    INVENTORY.write_text(before)
    assert run_command_line(["app", name, "--yes"]) == 2
    assert problem in capsys.readouterr().err
    assert INVENTORY.read_text() == before
    assert not scenario.opened


def test_app_requires_an_existing_cluster(scenario: Scenario, capsys: pytest.CaptureFixture[str]) -> None:
    CREDENTIALS.unlink()
    assert run_command_line(["app", "shop", "--yes"]) == 2
    assert "build the cluster first: kbpg apply-all" in capsys.readouterr().err
    assert "shop" not in INVENTORY.read_text()


@pytest.mark.parametrize("command", ["uri", "app"])
def test_the_help_names_every_format(
    scenario: Scenario, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    assert run_command_line([command, "--help"]) == 0
    words = re.findall(r"\w+", capsys.readouterr().out)
    assert set(FORMATS) <= set(words)


def test_unknown_format_is_rejected_with_a_suggestion(
    scenario: Scenario, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command_line(["uri", "--format", "jbdc"]) == 2
    assert "unknown format jbdc, did you mean jdbc?" in capsys.readouterr().err


def test_uri_for_single_address_driver_prints_a_note(
    scenario: Scenario, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command_line(["uri", "--format", "node", "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["format"] == "node"
    assert err.startswith("note: the URL contains only 192.0.2.11")


@pytest.mark.external
@pytest.mark.parametrize("command", [["uri"], ["app", "shop", "--yes"]])
def test_fast_detection_prints_short_timeouts(
    cluster: Scenario, capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    assert run_command_line([*command, "--format", "libpq", "--fast-detection"]) == 0
    timeouts = "connect_timeout=3&tcp_user_timeout=1000&keepalives_idle=1&keepalives_interval=1"
    assert timeouts in capsys.readouterr().out


def test_fast_detection_is_refused_for_a_format_without_tcp_options(
    scenario: Scenario, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command_line(["app", "shop", "--yes", "--fast-detection"]) == 2
    assert "which the format env cannot set" in capsys.readouterr().err
    assert "shop" not in INVENTORY.read_text()
