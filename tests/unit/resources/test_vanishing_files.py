"""A file that is removed while `find` scans its directory has no wrong owner."""

import os
import shutil
import subprocess

import pytest

from kbpg.steps.resources.files import other_owner_test

pytestmark = pytest.mark.external

STAT_FAILS = "strace -o /dev/null -P file -e inject=%stat,%fstat:error=ENOENT"


def find(directory, uid, prefix=""):
    script = f"{prefix} find . -mindepth 1 {other_owner_test(uid)} -print"
    return subprocess.run(["sh", "-c", script], cwd=directory, capture_output=True, text=True, check=False)


def test_only_another_owner_is_found(tmp_path):
    (tmp_path / "file").touch()
    assert find(tmp_path, os.getuid()).stdout == ""
    assert find(tmp_path, os.getuid() + 1).stdout == "./file\n"


@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_a_removed_file_is_not_found(tmp_path):
    (tmp_path / "file").touch()
    ran = find(tmp_path, os.getuid() + 1, STAT_FAILS)
    assert "No such file" in ran.stderr
    assert ran.stdout == ""
