"""The agent of upgrades and imports against real servers, from PostgreSQL 16 to 18, without Docker."""

import functools
import os
import shutil
import tempfile
from pathlib import Path

import pytest
from tests.migration.servers import LiveImport, LiveUpgrade, Node, give_to_server, programs

from kbpg.on_host.migration import comparison_progress


@pytest.fixture(scope="session")
def base():
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        give_to_server(name)
        yield Path(name)


@pytest.fixture(autouse=True)
def private_comparison_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(comparison_progress, "DIRECTORY", tmp_path / "comparison")


@functools.cache
def template(base, major):
    node = Node(base / f"template-{major}", major)
    node.initialize()
    return node.data


@pytest.fixture
def node(base, monkeypatch):
    """Return a function that starts a server of a major version, or only makes its directory."""
    monkeypatch.setenv("PATH", str(programs(18)), prepend=os.pathsep)
    nodes = []

    def make(major, empty=False, options=""):
        programs(major)
        nodes.append(each := Node(base / str(len(nodes)), major))
        if not empty:
            each.run("cp", "-a", template(base, major), each.data)
            each.start(options)
        return each

    yield make
    for each in nodes:
        each.stop()
        shutil.rmtree(each.directory)


@pytest.fixture
def upgrade(node):
    return LiveUpgrade(node(16), node(18, empty=True))


@pytest.fixture
def importing(node):
    return LiveImport(node(16), node(18))


@pytest.fixture(params=["upgrade", "importing"])
def migration(request):
    return request.getfixturevalue(request.param)
