"""How kbpg exits on errors: a clear message, an exit code, and no traceback."""

import os
import stat
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import report_error
from kbpg.common.errors import CommandFailed, InventoryError, KbpgError, LockHeld, Refused
from kbpg.common.parallel import call_later, join_tasks, run_in_background
from kbpg.engine.facts import NotKnown
from kbpg.engine.options import Options

Capture = pytest.CaptureFixture[str]
SECRET = "wonderful-secret-0123456789"


def raising(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    """Make `plan` raise `error`."""

    def plan(options: Any, steps: Any, **flags: bool) -> int:
        options.run.masks.append(lambda text: text.replace(SECRET, "***"))
        value_of_a_variable = SECRET + "-in-a-variable"
        assert value_of_a_variable
        raise error

    monkeypatch.setattr("kbpg.cli.applying.install.show_plan", plan)


@pytest.mark.parametrize(
    ("error", "code", "text"),
    [
        (
            Refused("this data is not ours", detail=["db-1: 16 GB"], hint="look at it"),
            1,
            "error: this data is not ours\n  db-1: 16 GB\nhint: look at it\n",
        ),
        (LockHeld("db-1: root is changing it"), 1, "error: db-1: root is changing it\n"),
        (
            InventoryError(
                ["inventory.yaml:3: db: too few", "inventory.yaml:4: x: unknown"], hint="correct it"
            ),
            2,
            "inventory.yaml:3: db: too few\ninventory.yaml:4: x: unknown\nhint: correct it\n",
        ),
        (
            CommandFailed("db-1", "psql", 2, f"no pg_hba.conf entry\npassword {SECRET}"),
            1,
            "error: db-1: `psql` failed with exit code 2\n  no pg_hba.conf entry\n  password ***\n",
        ),
        (NotKnown("there is no primary"), 1, "error: there is no primary\nhint: kbpg diagnose\n"),
    ],
)
def test_an_error_is_shown_as_lines(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture, error: Exception, code: int, text: str
) -> None:
    raising(monkeypatch, error)
    assert run_command_line(["plan"]) == code
    captured = capsys.readouterr()
    assert (captured.out, captured.err) == ("", text)
    assert not Path(".kbpg").exists()


def test_internal_error_saves_its_traceback_to_a_file(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    raising(monkeypatch, ValueError(f"bad value {SECRET}\nmore"))
    before = os.umask(0)
    try:
        assert run_command_line(["plan"]) == 1
    finally:
        os.umask(before)
    (path,) = Path(".kbpg").glob("crash-*.log")
    captured = capsys.readouterr()
    assert captured.err == (
        f"internal error: ValueError: bad value ***\nhint: please report this bug and attach {path.absolute()}\n"
    )
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert "*" in (path.parent / ".gitignore").read_text().splitlines()
    text = path.read_text()
    assert "Traceback (most recent call last)" in text
    assert "test_exit_errors.py" in text
    assert SECRET not in text


def test_internal_error_reports_that_the_traceback_could_not_be_saved(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    Path(".kbpg").write_text("in the way")
    raising(monkeypatch, ZeroDivisionError("division by zero"))
    assert run_command_line(["plan"]) == 1
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == "internal error: ZeroDivisionError: division by zero"
    assert lines[1].startswith("hint: could not save the traceback to ")
    assert len(lines) == 2


def test_interrupted_run_explains_how_to_continue(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    raising(monkeypatch, KeyboardInterrupt())
    assert run_command_line(["plan"]) == 130
    assert capsys.readouterr().err == (
        "interrupted; completed changes are kept, run the same command again to continue\n"
    )


@pytest.mark.external
def test_closed_pipe_is_not_an_error(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "wb") as closed:
        ended = subprocess.run(
            [sys.executable, "-m", "kbpg", "inventory", "schema"],
            stdout=closed,
            stderr=subprocess.PIPE,
            cwd=tmp_path,
            timeout=HANG_TIMEOUT,
            check=False,
        )
    assert ended.stderr == b""


def test_invalid_credentials_or_inventory_open_no_connection(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    from kbpg.cli.session import open_session

    def connect(*args: object, **more: object) -> None:
        raise AssertionError("a connection was opened")

    monkeypatch.setattr("kbpg.cli.session_setup.open_session", open_session)
    monkeypatch.setattr("kbpg.engine.transport.connect.connect", connect)
    good = Path("credentials/postgres.env").read_text()
    Path("credentials/postgres.env").write_text(good + "POSTGRES_APP_PASS='again'\n")
    assert run_command_line(["apply-all"]) == 2
    assert (
        "credentials/postgres.env:10: POSTGRES_APP_PASS: duplicate variable, first set in line 4"
        in capsys.readouterr().err
    )
    Path("credentials/postgres.env").write_text(good)
    Path("inventory.yaml").write_text(Path("inventory.yaml").read_text() + "nonsense: 1\n")
    assert run_command_line(["apply-all"]) == 2
    assert "inventory.yaml:9: nonsense: unknown key" in capsys.readouterr().err
    assert not Path(".kbpg").exists()


def failing_in_background(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    """Make `plan` succeed, while a task and a timer raise `error`."""

    def fail() -> None:
        raise error

    def plan(options: Any, steps: Any, **flags: bool) -> int:
        options.run.masks.append(lambda text: text.replace(SECRET, "***"))
        join_tasks([run_in_background(fail, unattended=True)])
        call_later(0, fail).join()
        assert not options.run.ending
        return 0

    monkeypatch.setattr("kbpg.cli.applying.install.show_plan", plan)
    monkeypatch.setattr(threading, "excepthook", threading.__excepthook__)


def test_internal_error_in_the_background_saves_its_traceback_to_a_file(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    failing_in_background(monkeypatch, ValueError(f"bad value {SECRET}"))
    assert run_command_line(["plan"]) == 0
    assert capsys.readouterr().err.splitlines()[::2] == ["internal error: ValueError: bad value ***"] * 2
    saved = [path.read_text() for path in Path(".kbpg").glob("crash-*.log")]
    assert len(saved) == 2
    assert all("Traceback" in text and SECRET not in text for text in saved)


def test_an_error_in_the_background_is_a_warning(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    failing_in_background(monkeypatch, Refused(f"not with {SECRET}"))
    assert run_command_line(["plan"]) == 0
    assert capsys.readouterr().err == "warning: not with ***\n" * 2
    assert not Path(".kbpg").exists()


def test_a_secret_of_the_other_sites_session_is_masked(capsys: Capture) -> None:
    options = Options(capabilities=CAPABILITIES)
    other_site = replace(options, chosen=Path("other.yaml"))
    other_site.run.masks.append(lambda text: text.replace(SECRET, "***"))
    options.run.masks.append(lambda text: text.replace("own-secret", "***"))
    report_error(KbpgError(f"rejected {SECRET} and own-secret"), options)
    assert capsys.readouterr().err == "error: rejected *** and ***\n"
