import tempfile
from pathlib import Path

import pytest


@pytest.fixture
def directory():
    """Unlike `tmp_path`, another user can reach it."""
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        yield Path(name)
