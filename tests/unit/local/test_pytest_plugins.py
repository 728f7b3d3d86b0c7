"""The plugins in tests/plugins, run by a real pytest on small test files."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.external

CONFIG = Path(__file__).parents[3] / "pyproject.toml"
STEPS = """
def test_one(): pass
def test_two(): {}
def test_three(): pass
def test_four(): pass
"""


def run(directory: Path, source: str, *args: str) -> tuple[int, str]:
    (directory / "test_sample.py").write_text(f"import pytest\n{source}")
    options = ["-q", "-c", str(CONFIG), "--rootdir=.", "--confcutdir=.", "-p", "pytest_timeout"]
    done = subprocess.run(
        [sys.executable, "-B", "-m", "pytest", *options, "--results=results", "test_sample.py", *args],
        cwd=directory,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(("fault", "left"), [("assert False", 1), ("raise KeyboardInterrupt", 3)])
def test_a_resumed_run_repeats_only_what_did_not_pass(tmp_path: Path, fault: str, left: int) -> None:
    source = STEPS.format(f"\n    if not __import__('os').path.exists('repaired'): {fault}")
    assert run(tmp_path, source)[0] != 0
    (tmp_path / "repaired").touch()
    assert f"{left} passed, {4 - left} deselected" in run(tmp_path, source)[1]
    code, output = run(tmp_path, source)
    assert code == 0
    assert "skipped 4: passed before" in output


def test_a_pass_counts_only_for_the_code_that_it_ran_on(tmp_path: Path) -> None:
    (tmp_path / "src").mkdir()
    source = STEPS.format("__import__('pathlib').Path('src/module.py').touch()")
    code, output = run(tmp_path, source)
    assert (code, "edited during the run" in output) == (1, True)
    assert "4 passed" in run(tmp_path, source)[1]


def test_ordered_steps_stop_at_a_failure_and_resume_from_the_first(tmp_path: Path) -> None:
    steps = f"pytestmark = pytest.mark.ordered\n{STEPS}"
    code, output = run(tmp_path, steps.format("raise OSError('disk full')"))
    assert code == 1
    assert output.count("skipped 2: depends on test_two, which failed") == 1
    assert "disk full" in (tmp_path / "results" / "failures.log").read_text()
    assert "4 passed" in run(tmp_path, steps.format("pass"))[1]


@pytest.mark.parametrize("workers", [(), ("-p", "xdist.plugin", "-n", "1")], ids=["alone", "xdist"])
def test_strict_skips_fails_only_for_an_unexpected_reason(tmp_path: Path, workers: tuple[str, ...]) -> None:
    expected = "def test_one(): pytest.skip('needs a user other than root')"
    assert run(tmp_path, expected, "--strict-skips", *workers)[0] == 0
    unexpected = "def test_one(): pytest.skip('needs a program')"
    assert run(tmp_path, unexpected, *workers)[0] == 0
    code, output = run(tmp_path, unexpected, "--strict-skips", *workers)
    assert (code, "not an expected skip" in output) == (1, True)


def test_speed_limits_apply_only_to_benchmark_runs(tmp_path: Path) -> None:
    source = "def test_slow(speed_limit): speed_limit(2, 1)\ndef test_other(): pass"
    assert "1 failed, 1 deselected" in run(tmp_path, source, "--benchmarks")[1]
    assert "2 passed" in run(tmp_path, source)[1]


PROCESSES = """
import os, subprocess, threading

@pytest.fixture
def server(): subprocess.run(["true"])

@pytest.fixture(scope="module")
def shared():
    yield
    subprocess.run(["true"])

@pytest.mark.external
def test_marked(server, shared): pass

def test_directly(): os.system("true")
def test_in_a_fixture(server): pass
def test_git(): subprocess.run(["git", "--version"])

def test_in_a_thread():
    thread = threading.Thread(target=subprocess.run, args=[["true"]])
    thread.start()
    thread.join()

def test_caught():
    with pytest.raises(OSError): os.system("true")

def test_without_a_process(): pass
"""


def test_only_a_test_that_is_marked_external_may_start_a_process(tmp_path: Path) -> None:
    _, output = run(tmp_path, PROCESSES, "-rp")
    passed = [line.partition("::")[2] for line in output.splitlines() if line.startswith("PASSED")]
    assert passed == ["test_marked", "test_without_a_process"]
    assert "4 failed, 2 passed, 1 error in" in output
    assert "cannot start true: mark the test with @pytest.mark.external" in output
    assert "started true: mark the test with @pytest.mark.external" in output
    assert "git is hidden; to use it, mark the test with @pytest.mark.external" in output
