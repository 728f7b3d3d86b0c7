import tempfile
from pathlib import Path

import pytest
from tests.patroni.releases import RELEASES, Build

from kbpg.inventory.consensus import ETCD_CLIENT


@pytest.fixture
def directory():
    """Unlike `tmp_path`, another user can reach it."""
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        yield Path(name)


def install(release):
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        Path(name).chmod(0o755)
        yield Build(release, Path(name), *ETCD_CLIENT)


@pytest.fixture(scope="module")
def build():
    yield from install(RELEASES[-1])


@pytest.fixture(scope="module")
def build_before_5():
    yield from install("4.1.6")
