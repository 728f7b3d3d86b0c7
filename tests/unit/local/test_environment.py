"""Tests see the same environment, whatever the caller has set (tests/plugins/environment.py)."""

import json
import os
import re
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from tests.plugins.environment import RUN_SETTINGS

ROOT = Path(__file__).parents[3]
PERSONAL = {
    "COLUMNS": "31",
    "GIT_DIR": "/elsewhere",
    "KBPG_SOURCE_PASSWORD": "secret",
    "LC_ALL": "POSIX",
    "NO_COLOR": "1",
    "PGOPTIONS": "-c work_mem=1GB",
    "SSH_AUTH_SOCK": "/nonexistent/agent",
    "SUDO_USER": "alice",
    "TERM": "dumb",
    "TZ": "JST-9",
    "UNHEARD_OF": "1",
}
MACHINE = {
    "DOCKER_CONFIG": "/nonexistent/docker",
    "HOME": "/nonexistent/alice",
    "PIP_CERT": "/nonexistent/ca.pem",
    "https_proxy": "http://127.0.0.1:1",
}
RUN = {"KBPG_LAB": "/nonexistent/lab", "KBPG_TEST_SEEDS": "7"}
OBSERVER = """
import json, os, pathlib, time, pytest

def observe(name):
    seen = {"variables": dict(os.environ), "hour": time.localtime(0).tm_hour}
    pathlib.Path(name).write_text(json.dumps(seen))

observe("import")

@pytest.fixture(scope="session")
def shared(): observe("fixture")

def test_unit(shared): observe("unit")

@pytest.mark.lab
def test_lab(): observe("lab")

@pytest.mark.docker
def test_docker(): observe("docker")

@pytest.mark.downloads
def test_downloads(): observe("downloads")
"""


@pytest.fixture(scope="module")
def observations(tmp_path_factory):
    directory = tmp_path_factory.mktemp("observations")
    (directory / "test_observer.py").write_text(OBSERVER)
    options = ["-c", ROOT / "pyproject.toml", "--rootdir=.", "--confcutdir=.", "-p", "pytest_timeout"]
    subprocess.run(
        [sys.executable, "-m", "pytest", *options, "test_observer.py"],
        cwd=directory,
        env={**os.environ, **PERSONAL, **MACHINE, **RUN, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        umask=0o077,
        check=True,
    )
    return directory


@pytest.mark.external
@pytest.mark.parametrize(
    ("place", "expected"),
    [
        ("unit", RUN),
        ("fixture", RUN),
        ("lab", RUN | MACHINE),
        ("docker", RUN | MACHINE),
        ("downloads", RUN | MACHINE),
        ("import", RUN | MACHINE),  # the lab's harness copies the environment when it is imported
    ],
)
def test_only_listed_settings_reach_a_test(observations, place, expected):
    observation = observations / place
    seen = json.loads(observation.read_text())
    inherited = seen["variables"].items() & (PERSONAL | MACHINE | RUN).items()
    assert dict(inherited) == expected
    assert seen["hour"] == 0
    assert observation.stat().st_mode & 0o777 == 0o644


def test_the_variables_that_script_test_documents_are_kept():
    documented = set(re.findall(r"KBPG_\w+", (ROOT / "script/test").read_text()))
    assert "KBPG_LAB" in documented
    for name in documented:
        assert any(fnmatchcase(name, pattern) for pattern in RUN_SETTINGS), name
