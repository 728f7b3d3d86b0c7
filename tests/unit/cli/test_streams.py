"""Standard streams that are closed, full, or use an encoding other than UTF-8."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kbpg.__main__ import run_command_line

Capture = pytest.CaptureFixture[str]
Kbpg = Callable[..., subprocess.CompletedProcess[bytes]]
PASSWORD = "wonderful-secret-0123456789"


@pytest.fixture
def kbpg(scenario: Any) -> Kbpg:
    """Run a shell command line in which `{}` stands for kbpg. None of them connects to a host."""

    def shell(line: str, **environment: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            ["sh", "-c", line.replace("{}", f"{sys.executable} -m kbpg")],
            env={**os.environ, **environment},
            capture_output=True,
            timeout=60,
            check=False,
        )

    return shell


@pytest.mark.external
@pytest.mark.parametrize("closed", [">&-", "2>&-", "<&-", ">&- 2>&- <&-"])
@pytest.mark.parametrize("words", ["--help", "inventory check"])
def test_a_closed_stream_is_no_error(kbpg: Kbpg, words: str, closed: str) -> None:
    ended = kbpg(f"{{}} {words} {closed}")
    assert (ended.returncode, ended.stderr) == (0, b"")
    assert bool(ended.stdout) == (">&-" not in closed.split())


@pytest.mark.external
def test_an_error_with_all_streams_closed_keeps_its_exit_code(kbpg: Kbpg) -> None:
    assert kbpg("{} step 99 >&- 2>&- <&-").returncode == 2


@pytest.mark.external
@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("words", ["--help", "inventory check", "inventory schema", "uri", "plan --help"])
def test_full_disk_on_standard_output_is_a_one_line_error(kbpg: Kbpg, words: str, unbuffered: str) -> None:
    ended = kbpg(f"{{}} {words} >/dev/full", PYTHONUNBUFFERED=unbuffered)
    assert ended.stderr == b"error: could not write to standard output: no space left on device\n"
    assert ended.returncode == 1
    assert not Path(".kbpg").exists()


def test_other_os_errors_are_still_internal_errors(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    def plan(options: Any, steps: Any, **flags: bool) -> int:
        raise OSError("what is this")

    monkeypatch.setattr("kbpg.cli.applying.install.show_plan", plan)
    assert run_command_line(["plan"]) == 1
    assert capsys.readouterr().err.startswith("internal error: OSError: what is this\n")


@pytest.mark.external
def test_text_is_printed_in_any_encoding(kbpg: Kbpg) -> None:
    Path("żółw.yaml").write_text(Path("inventory.yaml").read_text())
    ended = kbpg("{} --inventory żółw.yaml inventory check", PYTHONIOENCODING="latin-1", LC_ALL="C.UTF-8")
    assert (ended.returncode, ended.stderr) == (0, b"")
    assert ended.stdout.startswith("?ó?w.yaml: ok, cluster test".encode("latin-1"))


@pytest.mark.external
@pytest.mark.parametrize(
    "words", ["credentials show --show-passwords", "--json credentials show --show-passwords"]
)
def test_password_is_printed_exactly_or_not_at_all(kbpg: Kbpg, words: str) -> None:
    file = Path("credentials/postgres.env")
    file.write_text(file.read_text().replace(f"{PASSWORD}-b", f"{PASSWORD}-ż"))
    ended = kbpg(f"{{}} {words}", PYTHONIOENCODING="utf-8", LC_ALL="C.UTF-8")
    assert (ended.returncode, f"{PASSWORD}-ż".encode() in ended.stdout) == (0, True)
    ended = kbpg(f"{{}} {words}", PYTHONIOENCODING="latin-1", LC_ALL="C.UTF-8")
    assert ended.returncode == 1
    assert ended.stderr.decode().splitlines() == [
        "error: the output contains a character that cannot be encoded as iso8859-1",
        "hint: run it again with PYTHONIOENCODING=utf-8",
    ]
    assert f"{PASSWORD}-?".encode() not in ended.stdout
    assert not Path(".kbpg").exists()


def test_the_inventory_check_in_json(scenario: Any, capsys: Capture) -> None:
    assert run_command_line(["--json", "inventory", "check"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "path": "inventory.yaml",
        "cluster": "test",
        "db": ["db-1", "db-2", "db-3"],
        "proxies": ["proxy-1", "proxy-2"],
    }
