"""Global options before and after the command name, help, usage errors, and `kbpg uri`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.app import build_root_command
from kbpg.cli.options import COMMANDS_WITH_LIMIT
from kbpg.common.errors import Exit
from kbpg.engine.options import Options

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> list[Options]:
    """The options that `plan` was run with."""
    seen: list[Options] = []

    def plan(options: Options, steps: Any, **flags: bool) -> int:
        seen.append(options)
        return int(Exit.OK)

    monkeypatch.setattr("kbpg.cli.applying.install.show_plan", plan)
    return seen


@pytest.mark.parametrize(
    ("given", "attribute", "value"),
    [
        (["-i", "other.yaml"], "inventory_path", Path("other.yaml")),
        (["--inventory=other.yaml"], "inventory_path", Path("other.yaml")),
        (["--json"], "json", True),
        (["-v"], "verbose", 1),
        (["-vv"], "verbose", 2),
        (["-y"], "yes", True),
        (["--yes"], "yes", True),
        (["--accept-new-host-keys"], "accept_new_host_keys", True),
        (["--no-color"], "color", False),
    ],
)
def test_global_option_works_before_and_after_the_command(
    seen: list[Options], given: list[str], attribute: str, value: object
) -> None:
    assert run_command_line([*given, "plan"]) == 0
    assert run_command_line(["plan", *given]) == 0
    assert run_command_line(["plan"]) == 0
    before, after, without = (getattr(options, attribute) for options in seen)
    assert before == after == value
    assert without == getattr(Options(capabilities=CAPABILITIES), attribute) != value


def test_host_takes_lists_and_may_be_repeated(seen: list[Options]) -> None:
    assert run_command_line(["plan", "--host", "a,b", "--host", "c"]) == 0
    assert seen[0].limit == {"a", "b", "c"}


def test_first_screen_of_the_help_shows_the_daily_commands(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run_command_line(["--help"]) == 0
    screen = capsys.readouterr().out.splitlines()[:24]
    daily = screen[screen.index("Daily work:") + 1 :]
    assert daily.index("") == 10
    assert max(map(len, screen)) <= 80


def test_options_on_both_sides_add_up(seen: list[Options]) -> None:
    assert run_command_line(["-i", "a.yaml", "-v", "--json", "plan", "-v", "-y"]) == 0
    options = seen[0]
    assert options.inventory_path == Path("a.yaml")
    assert (options.verbose, options.json, options.yes) == (2, True, True)


def test_the_last_inventory_wins_and_the_environment_is_the_default(
    seen: list[Options], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KBPG_INVENTORY", "from-environment.yaml")
    assert run_command_line(["plan"]) == 0
    assert run_command_line(["-i", "a.yaml", "plan"]) == 0
    assert run_command_line(["-i", "a.yaml", "plan", "-i", "b.yaml"]) == 0
    assert [str(options.inventory_path) for options in seen] == ["from-environment.yaml", "a.yaml", "b.yaml"]


def _commands(below: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield path, below
    for name, inner in getattr(below, "commands", {}).items():
        yield from _commands(inner, (*path, name))


COMMANDS = [path for path, _ in _commands(build_root_command(CAPABILITIES))]


@pytest.mark.parametrize("path", COMMANDS, ids=lambda path: " ".join(path) or "kbpg")
def test_help(path: tuple[str, ...], scenario: Any, capsys: Capture, snapshot: SnapshotAssertion) -> None:
    assert run_command_line([*path, "--help"]) == 0
    captured = capsys.readouterr()
    assert captured.out == snapshot
    assert captured.err == ""


def test_commands_with_limit_exist_and_list_it_in_help(capsys: Capture) -> None:
    assert {" ".join(path) for path in COMMANDS} >= COMMANDS_WITH_LIMIT
    for name in sorted(COMMANDS_WITH_LIMIT):
        assert run_command_line([*name.split(), "--help"]) == 0
        assert "--host HOST[,HOST]" in capsys.readouterr().out


@pytest.mark.parametrize(
    "arguments",
    [
        ["pln"],
        ["plan", "--nope"],
        ["plan", "extra"],
        ["plan", "-i"],
        ["step"],
        ["step", "9"],
        ["step", "harpoxy"],
        ["plan", "--host", "db-9"],
        ["destroy", "--yes", "--host", "db-1"],
        ["uri", "--direct", "--pooled"],
        ["-i", "missing.yaml", "plan"],
        ["lab", "nope"],
        ["plan", "--host", "db-1,db-9"],
        ["plan", "--host="],
        ["reboot", "--host="],
        ["move-data", "--to", "mnt/data"],
        ["move-data", "--to", "/mnt/data", "--host", "proxy-1"],
        ["reinit", "--host", "db-2", "--host", "db-3"],
        ["backup", "--full", "list"],
        ["restore", "--to", "10m", "undo"],
        ["failover", "--to", "db-2", "fence"],
        ["import", "cutovr"],
    ],
    ids=" ".join,
)
def test_invalid_command_line(
    arguments: list[str], scenario: Any, capsys: Capture, snapshot: SnapshotAssertion
) -> None:
    assert run_command_line(arguments) == 2
    captured = capsys.readouterr()
    assert captured.err == snapshot
    assert captured.out == ""


def test_no_arguments_prints_usage(capsys: Capture) -> None:
    assert run_command_line([]) == 2
    assert capsys.readouterr().err.startswith("Usage: kbpg")


def test_version(capsys: Capture) -> None:
    from kbpg.common.version import kbpg_version

    assert run_command_line(["--version"]) == 0
    assert capsys.readouterr().out == f"kbpg {kbpg_version()}\n"


@pytest.mark.parametrize(
    ("given", "port"),
    [
        ([], 6432),
        (["--pooled"], 6432),
        (["--direct"], 5432),
        (["--read-only"], 5433),
        (["--read-only", "--pooled"], 6432),
    ],
)
def test_uri_is_one_line(scenario: Any, capsys: Capture, given: list[str], port: int) -> None:
    assert run_command_line(["uri", *given]) == 0
    captured = capsys.readouterr()
    assert captured.err == ""
    assert captured.out.count("\n") == 1
    assert captured.out.startswith(f"postgresql://kb_app:***@192.0.2.11:{port},192.0.2.12:{port}/keybuzz")
    assert run_command_line(["uri", *given, "--show-password"]) == 0
    assert ":wonderful-secret-0123456789-b@" in capsys.readouterr().out


@pytest.mark.parametrize("command", ["uri", "credentials show"])
@pytest.mark.parametrize("flag", ["--show-password", "--show-passwords"])
def test_both_spellings_show_the_password(scenario: Any, capsys: Capture, command: str, flag: str) -> None:
    assert run_command_line([*command.split(), flag]) == 0
    assert "wonderful-secret-0123456789-b" in capsys.readouterr().out


def test_uri_of_a_database_and_a_role(scenario: Any, capsys: Capture) -> None:
    path = Path("inventory.yaml")
    path.write_text(
        path.read_text() + "databases: [{name: shop}]\nroles: [{name: clerk}, {name: team, login: false}]\n"
    )
    assert run_command_line(["uri", "--database", "shop", "--role", "clerk", "--read-only", "--pooled"]) == 0
    assert "clerk:***@192.0.2.11:6432,192.0.2.12:6432/shop_ro" in capsys.readouterr().out
    assert run_command_line(["uri", "--role", "kb_admin"]) == 0
    assert capsys.readouterr().out.startswith("postgresql://kb_admin:***@")
    assert run_command_line(["uri", "--role", "clerk", "--show-password"]) == 2
    assert "POSTGRES_ROLE_CLERK_PASS missing" in capsys.readouterr().err
    for words, said in (
        (
            ["--database", "shopp"],
            "unknown database shopp, did you mean shop?\nhint: databases: keybuzz, shop",
        ),
        (["--role", "team"], "unknown role team\nhint: roles: kb_app, kb_admin, clerk"),
    ):
        assert run_command_line(["uri", *words]) == 2
        assert said in capsys.readouterr().err


def test_uri_never_generates_a_password(scenario: Any, capsys: Capture) -> None:
    Path("credentials/postgres.env").unlink()
    assert run_command_line(["uri"]) == 0
    capsys.readouterr()
    assert run_command_line(["uri", "--show-password"]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.endswith("no such file\nhint: run kbpg step 00 first\n")
