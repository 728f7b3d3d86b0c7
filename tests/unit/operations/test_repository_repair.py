"""`kbpg backup repair` on a shared directory, with a real shell and without a primary."""

import os
import subprocess
from dataclasses import replace
from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import DATABASES, context

from kbpg.capabilities.backup.operations import repository_repair
from kbpg.common.errors import HostError, Refused
from kbpg.on_host.backup.messages import LostInfoFile

pytestmark = pytest.mark.external

LOST = LostInfoFile(1, "kb-7", "archive", "copy.info", "a2V5")


def run(argv, stdin=b"", timeout=None):
    return subprocess.run(argv[argv.index("sh") :], input=stdin, capture_output=True, check=True)


@pytest.fixture
def repair(tmp_path, monkeypatch):
    """Only the last db host has a copy."""

    def no_primary(runtime):
        raise Refused("there is no primary")

    def run_repair(lost, kind="directory"):
        hosts = {name: SimpleNamespace(run=run, lost=replace(lost, content="")) for name in DATABASES}
        hosts[DATABASES[-1]].lost = lost
        runtime = SimpleNamespace(context=context(), hosts=hosts)
        return repository_repair.repair_repositories(runtime, [SimpleNamespace(type=kind, path=tmp_path)])

    monkeypatch.setattr(repository_repair, "find_primary", no_primary)
    monkeypatch.setattr(repository_repair, "call_agent", lambda host, request: [host.lost])
    monkeypatch.setattr(repository_repair, "CONTAINER_UID", os.getuid())
    return run_repair


def test_it_keeps_the_damaged_file_and_leaves_other_clusters_alone(repair, tmp_path):
    own, other = (tmp_path / "archive" / stanza for stanza in ("kb-7", "other-7"))
    for directory in (own, other):
        directory.mkdir(parents=True)
        (directory / "archive.info").write_text("k")
        (directory / "archive.info").chmod(0)
    assert repair(LOST) == [
        "the file permissions in repository 1",
        "archive.info in repository 1, from the copy on db-3",
    ]
    assert [each.read_text() for each in sorted(own.iterdir())] == ["key", "key", "k"]
    assert (other / "archive.info").stat().st_mode & 0o777 == 0


@pytest.mark.parametrize(
    ("change", "kind", "message"),
    [
        ({"content": ""}, "directory", "no db host has a copy"),
        ({}, "s3", "cannot upload it"),
        ({"stanza": "other-7"}, "directory", "invalid copy"),
        ({"content": "?"}, "directory", "invalid copy"),
    ],
)
def test_it_writes_nothing_else(repair, tmp_path, change, kind, message):
    with pytest.raises((Refused, HostError), match=message):
        repair(replace(LOST, **change), kind)
    assert not list(tmp_path.iterdir())
