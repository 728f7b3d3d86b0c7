"""The probe for a hidden data directory. The container is a shell that sees the original directory under `inside`."""

import os
import shutil
import subprocess
import time

import pytest

from kbpg.engine.transport.host import Output
from kbpg.services import host_probes
from kbpg.services.host_probes import MOUNTS_PROBE, NODE_MAX_AGE, ProbesFact, RunProbesFact, StoredProbesFact

pytestmark = pytest.mark.external
DOCKER = """#!/bin/sh
shift 2
[ "$1" = nice ] && exec printf 'configuration\\tok\\t\\t\\n'
"$@" | sed "s|{root}/inside/|{root}/outside/|"
"""


@pytest.fixture
def root(tmp_path, monkeypatch):
    for name in ("data/pgdata/base", "data/pgdata/pg_wal", "data/pgdata/pg_tblspc", "space"):
        (tmp_path / "inside" / name).mkdir(parents=True)
    (tmp_path / "inside/data/pgdata/PG_VERSION").touch()
    (tmp_path / "inside/data/pgdata/pg_tblspc/1").symlink_to(tmp_path / "inside/space")
    (tmp_path / "outside").mkdir()
    for name in ("data", "space"):
        (tmp_path / "outside" / name).symlink_to(tmp_path / "inside" / name)
    (tmp_path / "docker").write_text(DOCKER.format(root=tmp_path))
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(host_probes, "CONTAINER_DATA_PATH", f"{tmp_path}/inside/data")
    monkeypatch.setattr(ProbesFact, "stored_file", f"{tmp_path}/stored")
    return tmp_path


def probe(root):
    fact = RunProbesFact("patroni", pgdata=f"{root}/outside/data/pgdata")
    done = subprocess.run(["sh", "-c", fact.script], capture_output=True, text=True, check=False)
    [result] = fact.parse(Output(done.returncode, done.stdout)).results
    return result


def store(file, text, age):
    file.write_text(text)
    os.utime(file, (0, time.time() - age))


def stored_outcomes(root):
    fact = StoredProbesFact("patroni", ("/bin/sh",), NODE_MAX_AGE, f"{root}/.verified")
    done = subprocess.run(["sh", "-c", fact.script], capture_output=True, text=True, check=False)
    results = fact.parse(Output(done.returncode, done.stdout)).results
    return [f"{each.probe} {each.peer} {each.outcome}".split() for each in results]


def hide(root, name):
    (root / "outside" / name).unlink()
    shutil.copytree(root / "inside" / name, root / "outside" / name, symlinks=True)


@pytest.mark.parametrize(("name", "path"), [("data", "data/pgdata"), ("space", "space")])
def test_a_copy_in_the_place_of_the_data_is_reported(root, name, path):
    assert probe(root).outcome == "ok"
    hide(root, name)
    result = probe(root)
    assert (result.probe, result.outcome) == (MOUNTS_PROBE, "failed")
    assert result.detail.startswith(f"{root}/outside/{path}, on the file system at /")


def test_an_empty_volume_is_reported(root):
    (root / "outside/data").unlink()
    assert probe(root).detail.startswith(f"{root}/outside/data/pgdata is not the directory")


def test_a_container_that_was_started_without_its_volume_hides_nothing(root):
    hide(root, "data")
    shutil.rmtree(root / "inside/data/pgdata")
    assert probe(root).outcome == "ok"


def test_what_is_missing_for_both_is_left_to_the_other_probes(root):
    for name in ("data/pgdata/pg_wal", "space"):
        (root / "inside" / name).rmdir()
    assert probe(root).outcome == "ok"


def test_links_that_only_the_container_can_follow_hide_nothing(root):
    pgdata = root / "inside/data/pgdata"
    (pgdata / "pg_wal").rename(pgdata.with_name("wal"))
    (pgdata / "pg_wal").symlink_to("/var/lib/postgresql/data/wal")
    (pgdata / "pg_tblspc/2").symlink_to(pgdata.with_name("wal"))
    assert probe(root).outcome == "ok"


@pytest.mark.parametrize("age", [10, 10 * NODE_MAX_AGE])
def test_the_nodes_own_result_does_not_clear_the_failure(root, age):
    hide(root, "space")
    probe(root)
    os.utime(root / "stored", (0, time.time() - age))
    store(root / ".verified", "configuration\tok\t\t\n", age=5)
    assert stored_outcomes(root) == [["configuration", "ok"], [MOUNTS_PROBE, "failed"]]

    shutil.rmtree(root / "outside/space")
    (root / "outside/space").symlink_to(root / "inside/space")
    probe(root)
    assert stored_outcomes(root) == [["configuration", "ok"]]


def test_a_result_replaces_only_what_it_has_checked_and_no_older_success_counts(root):
    older = "data\tfailed\t\t\nrewind\tfailed\ta\t\nrewind\tfailed\tb\t\nrewind\tok\tc\t\n"
    store(root / ".verified", older, age=60)
    store(root / "stored", "data\tok\t\t\nrewind\tok\ta\t\n", age=5)
    assert stored_outcomes(root) == [["data", "ok"], ["rewind", "a", "ok"], ["rewind", "b", "failed"]]
