"""The arguments of `kbpg restore`: recovery targets, and what is refused before any host is contacted."""

import json
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.fakes.small_cluster import CREDENTIALS, context

from kbpg.__main__ import run_command_line
from kbpg.capabilities.backup.cli.recovery_target import parse_target, parse_time
from kbpg.capabilities.backup.cli.restore import (
    _confirm_fewer_replicas,
    _load_partial_restore,
    _validate_clone_inventory,
)
from kbpg.capabilities.backup.operations import delayed_replica, restore_copy
from kbpg.capabilities.backup.operations.restore_placement import CopyPlacement
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import Console
from kbpg.common.errors import Refused, UsageError
from kbpg.common.secret import Secret
from kbpg.engine.options import Options
from kbpg.on_host.backup.messages import Loaded
from kbpg.on_host.backup.planner import Target


@pytest.fixture(autouse=True)
def no_inventory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "placement", [CopyPlacement("db-2", vacated=True, full="db-1"), CopyPlacement("db-2", full="db-1")]
)
def test_yes_alone_does_not_give_up_a_replica(placement: CopyPlacement) -> None:
    options = Options(yes=True, capabilities=CAPABILITIES)
    with Console(mask=str) as console, pytest.raises(Refused) as caught:
        _confirm_fewer_replicas(options, console, placement)
    assert "--make-room" in (caught.value.hint or "")
    assert any("data on db-2 would be removed" in line for line in caught.value.detail) == placement.vacated


@pytest.mark.parametrize(
    ("table", "hint"),
    [("orders", "such as public.orders"), ("shop.public.orders", "--database shop --table public.orders")],
)
def test_a_table_is_named_with_its_schema(table: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(["restore", "--to", "1m", "--table", table]) == 2
    error = capsys.readouterr().err
    assert f"--table: expected SCHEMA.TABLE, got {table}" in error
    assert f"hint: {hint}" in error


@pytest.mark.parametrize(
    "text",
    [
        "99999999999d",
        "1000000d",
        f"{'9' * 5000}s",
        "0001-01-01 00:00+05:00",
        "2026-13-24",
        "10y",
        "-5m",
        "soon",
        "lsn:5A",
        "lsn:0/123456789",
        "xid:0",
        "xid:-1",
        "name:",
    ],
)
def test_a_malformed_target_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="not a recovery target"):
        parse_target(text)


@pytest.mark.parametrize(
    ("text", "target"),
    [
        (" Latest ", Target()),
        ("20201224-083000F", Target("backup", "20201224-083000F")),
        ("20201224-083000F_20201225-020000I", Target("backup", "20201224-083000F_20201225-020000I")),
        ("lsn:0/5a000060", Target("lsn", "0/5A000060")),
        ("XID: 7421", Target("xid", "7421")),
        ("name:Before release: 2", Target("name", "Before release: 2")),
        ("2020-12-24 08:30", Target("time", "2020-12-24T08:30:00+00:00")),
        ("2020-12-24 08:30:00 UTC", Target("time", "2020-12-24T08:30:00+00:00")),
        ("2020-12-24 09:30:00.12345+01", Target("time", "2020-12-24T08:30:00.123450+00:00")),
    ],
)
def test_targets_and_their_options(text: str, target: Target) -> None:
    assert parse_target(text) == target
    assert parse_target(text, allow_damaged=True) == replace(target, allow_damaged=True)
    if target.kind in ("lsn", "xid"):
        assert parse_target(text, exclusive=True) == replace(target, exclusive=True)
    else:
        with pytest.raises(UsageError, match="--exclusive requires"):
            parse_target(text, exclusive=True)


def test_a_time_is_in_the_past() -> None:
    noon = datetime(2026, 12, 24, 12, tzinfo=UTC)
    assert parse_time("120m", noon) == parse_time("2h ago", noon) == noon.replace(hour=10)
    with pytest.raises(UsageError, match="is in the future"):
        parse_time("2026-12-24 12:00:01", noon)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "expected one of"),
        ("undo --to 1m", "no such option: --to"),
        ("--from other.yaml --from-nothing", "expected one of"),
        ("--from-nothing --repository-time 1h", "--repository-time requires"),
        ("--to 2h --repository-time 1h", "--repository-time requires"),
        ("--to 2h --schema a --from-replica db --repository-time 1h", "--repository-time requires"),
        ("--from other.yaml --repository-time soon", "not a duration or time"),
        ("--from other.yaml --repository-time 2999-01-01", "not between 1970 and now"),
        ("--from other.yaml --repository-time 1960-01-01", "not between 1970 and now"),
        ("--from other.yaml --to 1m --table a.b", "require --to WHEN"),
        ("--to 1m --cluster 7", "--cluster ID requires"),
        ("--to 1m --table a.b --schema a", "cannot be combined"),
    ],
)
def test_conflicting_options_are_refused(
    arguments: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command_line(["restore", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


HOST, DIRECTORY = "{type: host}", "{type: directory, path: /mnt/backups}"


def check_clone(ours: str, theirs: str, password: Secret) -> None:
    clone, source = (
        context(f"backup: {{repositories: [{each}]}}\n" if each else "") for each in (ours, theirs)
    )
    clone = replace(clone, credentials=replace(CREDENTIALS, superuser_password=password))
    _validate_clone_inventory(clone, source, Path("other.yaml"))


@pytest.mark.parametrize(
    ("ours", "theirs", "message"),
    [
        (HOST, "", "nothing to clone from"),
        (HOST, HOST, "shares a backup repository"),
        (DIRECTORY, f"{HOST}, {DIRECTORY}", "shares a backup repository"),
    ],
)
def test_a_clone_and_its_source_need_a_repository_each(ours: str, theirs: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        check_clone(ours, theirs, Secret("another-password"))


def test_a_clone_needs_its_own_passwords() -> None:
    check_clone(DIRECTORY, HOST, Secret("another-password"))
    with pytest.raises(UsageError, match="same passwords"):
        check_clone(DIRECTORY, HOST, CREDENTIALS.superuser_password)


def test_a_table_restore_prints_what_came_with_it_and_what_did_not(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    loaded = Loaded("restored", 1, 5, 5, dependencies=["type public.state"], missing=['view public."a\x1b"'])
    monkeypatch.setattr(restore_copy, "load_partial_restore", lambda *_: loaded)
    monkeypatch.setattr(restore_copy, "discard_copy", Mock())
    monkeypatch.setattr(delayed_replica, "resume_replay", Mock())
    request = restore_copy.CopyRequest("latest", Target(), "shop", "public.orders")
    with Console(mask=str) as console:
        _load_partial_restore(Options(capabilities=CAPABILITIES), console, Mock(), Mock(), request)
    printed = capsys.readouterr().out
    assert "5 rows, 5 large objects" in printed
    assert "dropped or changed: type public.state" in printed
    assert r'not restored: view public."a\x1b"' in printed

    loaded = Loaded("restored", 1, 5)  # from an older agent
    with Console(mask=str) as console:
        _load_partial_restore(Options(capabilities=CAPABILITIES), console, Mock(), Mock(), request)
    warnings = capsys.readouterr().err
    assert "restored no large objects" in warnings
    assert "wrote no transaction" in warnings


def test_the_transaction_is_printed_unchanged_on_a_terminal_and_in_json(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    statement = f"create view v as select '[bold]:smile:', {'1 + ' * 99}1;"
    loaded = Loaded("restored", 1, 5, 0, put_back=[statement], refreshed=["public.totals"])
    monkeypatch.setattr(restore_copy, "load_partial_restore", lambda *_: loaded)
    monkeypatch.setattr(restore_copy, "discard_copy", Mock())
    monkeypatch.setattr(delayed_replica, "resume_replay", Mock())
    monkeypatch.setattr("kbpg.capabilities.backup.cli.restore._restored_copy_to_json", lambda _: {})
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    request = restore_copy.CopyRequest("latest", Target(), "shop", "public.orders")

    def output(*, as_json: bool) -> str:
        with Console(mask=str) as console:
            options = Options(capabilities=CAPABILITIES, json=as_json)
            _load_partial_restore(options, console, Mock(), Mock(), request)
        return capsys.readouterr().out

    transaction = json.loads(output(as_json=True))["transaction"]
    assert statement in transaction
    printed = output(as_json=False)
    assert printed.endswith(f"psql -- -d shop\x1b[0m\n{transaction}\n")
    assert "refreshes public.totals" in printed
