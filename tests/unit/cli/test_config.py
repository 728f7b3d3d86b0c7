"""`kbpg config set` with invalid input: exit code 2, one error, no host contacted, inventory unchanged."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.unit.cli.conftest import Scenario

from kbpg.__main__ import run_command_line
from kbpg.cli import session_setup
from kbpg.cli.session import Session
from kbpg.common.errors import UsageError
from kbpg.common.secret import Secret
from kbpg.operations import config


@pytest.fixture
def untouched(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The inventory's path; opening a session is an error."""

    def opened(*args: Any, **how: Any) -> None:
        raise AssertionError("a host would have been contacted")

    monkeypatch.setattr("kbpg.cli.session_setup.open_session", opened)
    return Path("inventory.yaml")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "error: nothing to set\nhint: kbpg config set KEY=VALUE …, or kbpg config unset KEY\n"),
        (["work_mem"], "error: expected KEY=VALUE, got work_mem\n"),
        (["port=5433"], "error: port: cannot be set here: set ports.postgresql\n"),
        (
            ["max_connections=5"],
            "error: postgresql.max_connections: expected 25 or more, got 5 (connections PostgreSQL accepts, 25 or "
            "more)\nhint: see docs/inventory.md for the allowed values of each key\n",
        ),
        (
            ["ttl=20", "loop_wait=11"],
            "error: timers.ttl: Patroni requires loop_wait + 2 * retry_timeout <= ttl, got 11 + 2 * 5 = 21 > 20\n"
            "hint: see docs/inventory.md for the allowed values of each key\n",
        ),
        (
            ["fsync=off", "jit"],
            "error: 2 settings cannot be set\n  expected KEY=VALUE, got jit\n"
            "  fsync: cannot be set here: it must stay on, or a power failure can corrupt the data\n",
        ),
    ],
)
def test_invalid_setting_changes_nothing(
    arguments: list[str], message: str, untouched: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = untouched.read_bytes()
    assert run_command_line(["config", "set", *arguments]) == 2
    said = capsys.readouterr()
    assert sorted(said.err.splitlines()) == sorted(message.splitlines())
    assert said.out == ""
    assert untouched.read_bytes() == before


def test_existing_inventory_error_is_reported_with_its_line(
    untouched: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    untouched.write_text(untouched.read_text() + "failover: quick\n")
    assert run_command_line(["config", "set", "work_mem=1MB"]) == 2
    assert (
        "inventory.yaml:9: failover: expected instant, fast, balanced or tolerant" in capsys.readouterr().err
    )


def test_secret_arguments_are_masked_before_the_first_query(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    learned: list[Secret] = []
    opened = session_setup.open_session

    @contextmanager
    def learning(*args: Any, **how: Any) -> Iterator[Session]:
        with opened(*args, **how) as session:
            yield replace(session, learn=learned.extend)

    monkeypatch.setattr(session_setup, "open_session", learning)

    def tried(*args: Any) -> None:
        assert learned == [Secret("push --token=hush")]
        raise UsageError("enough")

    monkeypatch.setattr(config, "validate_settings", tried)
    assert run_command_line(["config", "set", "archive_command=push --token=hush", "work_mem=4MB"]) == 2
