"""The recording and the report of `script/test --coverage`, on a project with one module."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.external

SCRIPT = Path(__file__).parents[3] / "script/_coverage.py"
MODULE = Path("src/kbpg/sample.py")


def python(*arguments, **environment):
    return subprocess.check_output([sys.executable, *arguments], env=environment, text=True).strip()


def record(function, source):
    settings = python(SCRIPT, "start", "unit")
    code = f"from kbpg import sample; sample.{function}()"
    python("-c", code, PYTHONPATH=source, COVERAGE_PROCESS_START=settings)


def never_run():
    return [line.split()[-1] for line in python(SCRIPT, "report").splitlines() if line.startswith("src/")]


def test_runs_add_up_except_for_edited_lines(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    functions = ["local", "zipped", "unpacked", "earlier"]
    MODULE.parent.mkdir(parents=True)
    MODULE.with_name("__init__.py").touch()
    MODULE.write_text("".join(f"def {name}():\n    return 1\n" for name in functions) + "def stub(): ...\n")

    record("local", "src")
    assert never_run() == functions[1:]

    record("zipped", shutil.make_archive("agent", "zip", "src"))
    record("unpacked", shutil.copytree("src", "kbpg-agent-1"))
    record("earlier", shutil.copytree("src", "release/src"))
    assert never_run() == ["earlier"]

    MODULE.write_text("\n" + MODULE.read_text().replace("return 1", "return 2", 1))
    assert never_run() == ["local", "earlier"]
