"""Removing or renaming a file syncs the directories that change."""

import os
import subprocess

import pytest

from kbpg.hosts.durability import with_directory_sync


@pytest.mark.external
@pytest.mark.parametrize(
    ("command", "synced", "status"),
    [
        ("rm -f /a b/file /a b/other", ["a b"], 0),
        ("rm -rf -- /a b /missing/file", [""], 0),
        ("mv -T /a b/file /c/file", ["a b", "c"], 0),
        ("mv -t /c /a b/file", ["", "a b", "c"], 0),
        ("mv -T /missing /c/file", [], 1),
        ("cat /a b/file", [], 0),
    ],
)
def test_synced_directories(tmp_path, command, synced, status):
    for name in ("a b", "c", "bin"):
        (tmp_path / name).mkdir()
    (tmp_path / "a b/file").touch()
    (tmp_path / "bin/sync").write_text('#!/bin/sh\necho "$1"\n')
    (tmp_path / "bin/sync").chmod(0o755)
    start, *paths = command.split(" /")
    argv = with_directory_sync([*start.split(), *(str(tmp_path / each) for each in paths)])
    environment = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    done = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
    assert (done.stdout.splitlines(), done.returncode) == ([str(tmp_path / each) for each in synced], status)
