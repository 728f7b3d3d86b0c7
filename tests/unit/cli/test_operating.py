"""Operational commands: input rejected before any host is contacted, host selection, and help."""

from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

from kbpg.__main__ import run_command_line
from kbpg.cli.operating import operate
from kbpg.common.errors import HostError
from kbpg.operations.restart import RestartResult

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def unconnected(scenario: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every test an inventory and credentials, and forbid connections."""

    def connect(*args: object, **more: object) -> None:
        raise AssertionError("a connection was opened")

    monkeypatch.setattr("kbpg.engine.transport.connect.connect", connect)


@pytest.mark.parametrize(
    ("arguments", "lines"),
    [
        (
            ["failover", "--to", "proxy-1"],
            ["error: proxy-1 is not a db host", "hint: db hosts: db-1, db-2, db-3"],
        ),
        (
            ["failover", "--to", "db-4"],
            [
                "error: no host db-4 in inventory.yaml, did you mean db-3?",
                "hint: hosts: db-1, db-2, db-3, proxy-1, proxy-2",
            ],
        ),
        (
            ["psql", "--host", "proxy-2"],
            ["error: proxy-2 is not a db host", "hint: db hosts: db-1, db-2, db-3"],
        ),
        (
            ["logs", "--host", "db-1", "haproxy"],
            ["error: db-1 has no haproxy", "hint: haproxy runs on proxy-1, proxy-2; db-1 has patroni"],
        ),
        (
            ["logs", "--host", "db-1", "patroni", "--since", "noon"],
            [
                "error: --since: not a duration or time: noon",
                "hint: such as 10m, 1h30m, 2d, 02:30 or '2026-11-23 15:00'",
            ],
        ),
        (
            ["destroy", "--with-data", "--confirm", "tset"],
            ["error: --confirm tset: the cluster's name is test"],
        ),
        (
            ["switchover", "--without", "proxy-3"],
            ["error: proxy-3 is not a proxy", "hint: proxies: proxy-1, proxy-2"],
        ),
        (
            ["restart", "--host", "proxy-1"],
            ["error: proxy-1 is not a db host", "hint: db hosts: db-1, db-2, db-3"],
        ),
        (
            ["restart", "--host", "db-4"],
            ["error: db-4 is not a db host", "hint: db hosts: db-1, db-2, db-3"],
        ),
        (
            ["restart", "--without", "db-1"],
            ["error: db-1 is not a proxy", "hint: proxies: proxy-1, proxy-2"],
        ),
        (
            ["reinit", "--host", "proxy-1"],
            ["error: proxy-1 is not a db host", "hint: db hosts: db-1, db-2, db-3"],
        ),
        (
            ["consensus", "rebuild", "--without", "db-4"],
            [
                "error: no host db-4 in inventory.yaml, did you mean db-3?",
                "hint: hosts: db-1, db-2, db-3, proxy-1, proxy-2",
            ],
        ),
        (
            ["consensus", "rebuild", "--without", "proxy-1"],
            ["error: proxy-1 is not a db host", "hint: db hosts: db-1, db-2, db-3"],
        ),
        (
            ["credentials", "recover"],
            [
                "{here}/credentials/postgres.env: already exists",
                "hint: if it is the wrong file, move it away first",
            ],
        ),
        (
            ["credentials", "recover", "--ask-app-password", "--new-app-password"],
            ["error: --ask-app-password and --new-app-password cannot be combined"],
        ),
        (
            ["credentials", "rotate"],
            [
                "error: specify which passwords to rotate",
                "hint: one or more of app, superuser, replication, rewind, pgbouncer, rest, raft, role NAME, all",
            ],
        ),
        (
            ["credentials", "rotate", "role", "reporting"],
            [
                "error: role reporting: not a login role in the inventory",
                "hint: login roles: none",
            ],
        ),
    ],
)
def test_invalid_arguments_are_rejected_before_connecting(
    arguments: list[str], lines: list[str], capsys: Capture
) -> None:
    assert run_command_line(arguments) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.splitlines() == [line.replace("{here}", str(Path.cwd())) for line in lines]


def test_interrupted_rotation_is_reported(capsys: Capture) -> None:
    old = Path("credentials/postgres.env")
    new = Path("credentials/postgres.env.new")
    new.write_text(old.read_text().replace("-b'", "-new'"))
    assert run_command_line(["credentials", "rotate", "rest"]) == 2
    assert capsys.readouterr().err.splitlines() == [
        "error: a rotation of app was interrupted, and rest is not part of it",
        "hint: finish it first: kbpg credentials resume-rotation",
    ]
    assert run_command_line(["credentials", "show"]) == 0
    shown = capsys.readouterr()
    assert "-new" not in shown.out + shown.err
    assert "a rotation is unfinished; the new passwords are in" in shown.err
    assert run_command_line(["uri", "--show-password"]) == 0
    shown = capsys.readouterr()
    assert "-new@" in shown.out
    assert shown.err == "a password rotation is unfinished: this is the new password\n"


def test_nothing_to_resume_is_no_error(capsys: Capture) -> None:
    assert run_command_line(["credentials", "resume-rotation"]) == 0
    assert capsys.readouterr().out == "there is no interrupted rotation: nothing to do\n"


@pytest.mark.parametrize(
    "command", [["pause"], ["resume"], ["psql"], ["failover", "--to", "db-1"], ["destroy"]]
)
def test_missing_credentials_file_stops_commands_that_need_it(command: list[str], capsys: Capture) -> None:
    Path("credentials/postgres.env").unlink()
    assert run_command_line(command) == 2
    assert "credentials/postgres.env: no such file" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["failover", "pause", "resume", "psql", "logs", "destroy"])
def test_help_shows_usage_and_global_options(command: str, capsys: Capture) -> None:
    assert run_command_line([command, "--help"]) == 0
    shown = capsys.readouterr().out
    assert f"Usage: kbpg {command} " in shown
    assert "Global options" in shown


@pytest.mark.parametrize(
    ("words", "chosen"),
    [
        ([], ["db-1", "db-2", "db-3"]),
        (["--host", "db-2"], ["db-2"]),
        (["--host", "db-3,db-1", "--host", "db-3"], ["db-1", "db-3"]),
    ],
)
def test_restart_selects_hosts_in_the_order_of_the_inventory(
    words: list[str], chosen: list[str], scenario: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[Any] = []

    def restarted(site: Any, hosts: list[str], **how: Any) -> RestartResult:
        seen.append((hosts, how))
        return RestartResult(list(hosts))

    monkeypatch.setattr(operate, "restart_nodes", restarted)
    assert run_command_line(["restart", *words]) == 0
    assert seen == [(chosen, {"pending": False, "without": (), "before_switchover": ANY})]


def test_restart_continues_without_a_proxy_as_its_hint_suggests(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    seen: list[Any] = []

    def restarted(site: Any, hosts: list[str], *, without: tuple[str, ...], **_: Any) -> RestartResult:
        seen.append(without)
        return RestartResult(list(hosts))

    monkeypatch.setattr(operate, "restart_nodes", restarted)
    scenario.unreachable["proxy-2"] = HostError("proxy-2", "no route to host")
    assert run_command_line(["restart"]) == 1
    *_, hint = capsys.readouterr().err.splitlines()
    assert hint == "hint: bring it back, or continue with --without proxy-2"
    assert seen == []
    assert run_command_line(["restart", "--without", "proxy-2"]) == 0
    assert seen == [("proxy-2",)]


# --- reconnect ---


@pytest.mark.parametrize("away", [[], ["proxy-2"]])
def test_reconnect_runs_on_every_pgbouncer_and_reports_failures(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture, away: list[str]
) -> None:
    asked = []

    def reconnect(context: object, host: Any) -> None:
        asked.append(host.name)
        if host.name in away:
            raise HostError(host.name, "could not run RECONNECT on PgBouncer")

    monkeypatch.setattr("kbpg.cluster.pooler_reconnect.reconnect_servers", reconnect)
    assert run_command_line(["reconnect"]) == (1 if away else 0)
    assert asked == ["proxy-1", "proxy-2"]
    told = capsys.readouterr().out.splitlines()
    assert told == (
        [
            "replacing PgBouncer's server connections on proxy-1",
            "proxy-2: could not run RECONNECT on PgBouncer",
        ]
        if away
        else ["replacing PgBouncer's server connections on proxy-1, proxy-2"]
    )
