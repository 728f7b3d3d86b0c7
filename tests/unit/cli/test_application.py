"""`kbpg app`: the inventory, the cluster and the lines for the application, together or not at all."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from tests.unit.cli.conftest import Thing, World

from kbpg import steps
from kbpg.__main__ import run_command_line
from kbpg.engine.model import CLUSTER, CONTROLLER, Impact, Placed, Stage, Step
from kbpg.services.connection_strings import FORMATS
from kbpg.steps.s00_credentials import CredentialsFile

INVENTORY, CREDENTIALS = Path("inventory.yaml"), Path("credentials/postgres.env")


@pytest.fixture
def cluster(world: World, monkeypatch: pytest.MonkeyPatch) -> World:
    """A world whose step 00 writes the real credentials file, and with steps 04 and 05."""

    def made(name: str) -> Any:
        return lambda context: [
            Stage(name, (Placed(CLUSTER, Thing(world, CLUSTER, name, {"there": True}, Impact.NONE)),))
        ]

    def file(context: Any) -> list[Stage]:
        return [Stage("file", (Placed(CONTROLLER, CredentialsFile(context)),))]

    mine = {0: Step(0, "credentials", "", file)}
    mine |= {
        number: Step(number, name, "", made(name)) for number, name in ((4, "pgbouncer"), (5, "pgvector"))
    }
    others = [step for step in steps.ALL if step.number not in mine]
    monkeypatch.setattr("kbpg.steps.ALL", tuple(sorted([*others, *mine.values()], key=lambda s: s.number)))
    assert run_command_line(["apply-all", "--json"]) == 0
    for name in ("pgbouncer", "pgvector"):
        del world.states[CLUSTER, name]
    return world


def variables(text: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in text.splitlines() if not line.startswith("#"))


def test_an_application_gets_a_database_a_role_and_its_lines(
    cluster: World, capsys: pytest.CaptureFixture[str]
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
    assert run_command_line(["app", "shop"]) == 0  # nobody has to be asked: nothing changes
    again, err = capsys.readouterr()
    assert (again, INVENTORY.read_text()) == (out, text)
    assert "changed" not in err


def test_nothing_is_done_where_nobody_agrees(cluster: World, capsys: pytest.CaptureFixture[str]) -> None:
    before = INVENTORY.read_text()
    capsys.readouterr()
    cluster.opened.clear()
    assert run_command_line(["app", "shop"]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert err.endswith("error: nothing was changed\nhint: --yes goes ahead without asking\n")
    assert INVENTORY.read_text() == before
    assert not cluster.opened


def test_a_failure_says_what_stands_and_how_to_go_on(
    cluster: World, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.fails(CLUSTER, "pgvector")
    capsys.readouterr()
    assert run_command_line(["app", "shop", "--yes"]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert "inventory.yaml has the database and the role shop; the cluster may not have them yet\n" in err
    assert err.endswith("hint: when the cause is mended: kbpg app shop\n")
    cluster.broken.clear()
    assert run_command_line(["app", "shop", "--format", "libpq"]) == 0
    assert capsys.readouterr().out.startswith("postgresql://shop:")


def test_other_changes_that_wait_are_named(cluster: World, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.states["db-1", "container:patroni"] = {"state": "exited"}
    assert run_command_line(["app", "shop", "--yes"]) == 0
    assert "apply-all would change 1 other thing (impact: restart): kbpg plan" in capsys.readouterr().err


def test_a_restart_that_waits_is_not_made_along_the_way(
    cluster: World, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As where kbpg is newer than the cluster: PgBouncer's image would change, and cut everybody's connections."""
    pooler = Thing(cluster, "proxy-1", "container:pgbouncer", {"image": "new"}, Impact.RESTART)
    stage = Stage("containers", (Placed("proxy-1", pooler),))
    newer = Step(4, "pgbouncer", "", lambda _: [stage])
    monkeypatch.setattr("kbpg.steps.ALL", tuple(newer if s.number == 4 else s for s in steps.ALL))
    cluster.states["proxy-1", "container:pgbouncer"] = {"image": "old"}
    before = dict(cluster.states)
    assert run_command_line(["app", "shop", "--yes"]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert "other changes wait that would cut clients' connections: container:pgbouncer\n" in err
    assert err.endswith("hint: make them first, when it suits: kbpg apply-all\n")
    assert cluster.states == before


def test_json(cluster: World, capsys: pytest.CaptureFixture[str]) -> None:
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
        ("Shop", "", "wanted lower-case letters, digits and _, no digit first (such names mean the same"),
        ("keybuzz", "", "keybuzz is there from the first install"),
        ("kb_app", "", "kb_app is there from the first install"),
        ("shop", "databases: [{name: shop}]", "the database shop belongs to kb_app"),
        ("shop", "roles: [{name: shop, login: false}]", "the role shop does not log in: it is a group"),
        ("postgres", "", "reserved"),
    ],
)
def test_names_that_cannot_be_used(
    world: World, capsys: pytest.CaptureFixture[str], name: str, more: str, problem: str
) -> None:
    before = f"{INVENTORY.read_text()}{more}\n"
    INVENTORY.write_text(before)
    assert run_command_line(["app", name, "--yes"]) == 2
    assert problem in capsys.readouterr().err
    assert INVENTORY.read_text() == before
    assert not world.opened


def test_no_application_before_there_is_a_cluster(world: World, capsys: pytest.CaptureFixture[str]) -> None:
    CREDENTIALS.unlink()
    assert run_command_line(["app", "shop", "--yes"]) == 2
    assert "build the cluster first: kbpg apply-all" in capsys.readouterr().err
    assert "shop" not in INVENTORY.read_text()


@pytest.mark.parametrize("command", ["uri", "app"])
def test_the_help_names_every_format(world: World, capsys: pytest.CaptureFixture[str], command: str) -> None:
    assert run_command_line([command, "--help"]) == 0
    words = re.findall(r"\w+", capsys.readouterr().out)
    assert set(FORMATS) <= set(words)


def test_an_unknown_format(world: World, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(["uri", "--format", "jbdc"]) == 2
    assert "no format jbdc, did you mean jdbc?" in capsys.readouterr().err


def test_a_uri_for_a_driver_with_one_address(world: World, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(["uri", "--format", "node", "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["format"] == "node"
    assert err.startswith("note: the URL names 192.0.2.11 alone")
