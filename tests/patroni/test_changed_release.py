"""A release that no longer fits fails the type check and the image build."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.patroni.releases import RELEASES, Build

ROOT = Path(__file__).parents[2]


@pytest.fixture
def build(tmp_path):
    return Build(RELEASES[-1], tmp_path)


def test_mypy_reports_exactly_the_hooks_whose_method_has_changed(build, tmp_path):
    changes = {
        "Ha.run_cycle": ("ha.py", "def run_cycle(self)", "def run_cycle(self, added: int = 0)"),
        "Ha.demote": ("ha.py", "def demote(self, mode: str)", "def demote(self, mode: int)"),
        "Ha.bootstrap": ("ha.py", "def bootstrap(self) -> str", "def bootstrap(self) -> Optional[str]"),
        "Ha.is_healthiest_node": ("ha.py", "def is_healthiest_node(", "def renamed("),
        "Rewind.pg_rewind": (
            "postgresql/rewind.py",
            "pg_rewind(self, conn_kwargs",
            "pg_rewind(self, renamed",
        ),
        "RestApiHandler.get_postgresql_status": (
            "api.py",
            "status(self, retry: bool = False)",
            "status(self)",
        ),
        "KVStoreTTL.delete": ("dcs/raft.py", "def delete(self, key: str", "def delete(self, key: bytes"),
    }
    for change in changes.values():
        build.edit(*change)
    argv = [
        sys.executable,
        "-m",
        "mypy",
        "--no-color-output",
        "--cache-dir",
        tmp_path / "cache",
        "src/kbpg/on_host/node",
    ]
    done = subprocess.run(argv, cwd=ROOT, env=build.environment, capture_output=True, text=True, check=False)
    errors = re.findall(r"(?m)^(\S+):(\d+): error", done.stdout)
    lines = {(ROOT / path).read_text().splitlines()[int(number) - 1] for path, number in errors}
    assert lines == {f"@HOOKS.replaces({name.split('.')[0]}, {name})" for name in changes}, done.stdout


@pytest.mark.parametrize("changed", ["def demote(self, mode: str, added=0)", "def renamed(self, mode: str)"])
def test_a_hook_that_does_not_fit_fails_the_build(build, changed):
    build.edit("ha.py", "def demote(self, mode: str)", changed)
    step = build.check_hooks()
    assert step.returncode == 1
    assert "demote" in step.stderr
    assert "Traceback" not in step.stderr


@pytest.mark.parametrize("changed", ["def _run_and_handle_exceptions(self, added,", "def renamed(self,"])
def test_a_hook_for_etcd_is_checked_before_the_image_has_its_client(build, changed):
    build.edit("dcs/etcd.py", "def _run_and_handle_exceptions(self,", changed)
    step = build.check_hooks()
    assert step.returncode == 1
    assert "_run_and_handle_exceptions" in step.stderr
    assert "Traceback" not in step.stderr


def test_a_safety_patch_that_does_not_fit_fails_the_build(build):
    build.edit("config.py", "(config, 'ttl', 20)", "(config, 'ttl', 21)")
    step = build.apply_patches()
    assert step.returncode == 1
    assert "short-ttl.patch does not fit" in step.stderr


def test_a_patch_that_only_saves_time_is_skipped(build):
    build.edit("ha.py", "timeout=2, retries=0", "timeout=3, retries=0")
    step = build.apply_patches()
    assert step.returncode == 0
    assert "connect-timeout.patch: it does not fit" in step.stdout
