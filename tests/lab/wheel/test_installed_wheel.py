"""`script/test wheel` runs this in environments that have kbpg as a wheel, without the lock file's versions."""

import sys
from pathlib import Path

import pytest

import kbpg


@pytest.mark.layout("etcd")
def test_an_installed_kbpg_builds_a_cluster(bare):
    assert Path(kbpg.__file__).is_relative_to(sys.prefix), "kbpg runs from its source: use script/test wheel"
    bare.apply()
    bare.assert_healthy()
