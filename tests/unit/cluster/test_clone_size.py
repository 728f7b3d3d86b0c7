"""The size of a clone with tablespaces, measured on real files."""

import os
from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from kbpg.cluster import clone_size
from kbpg.cluster.clone_size import FileSystemFact, TablespaceSizesFact, group_by_file_system
from kbpg.cluster.replicas import ReplicaState, check_disk_space_for_clone
from kbpg.common.errors import Refused
from kbpg.engine.transport.controller import LocalHost

GB = 1 << 30
SEEN = ReplicaState("db-2", ("db-1",), size=GB, leader_size=GB, free=10 * GB)


def read(fact):
    return fact.parse(LocalHost().run(["sh", "-c", fact.script], check=False))


@pytest.mark.external
def test_only_linked_tablespaces_of_this_version_are_measured(tmp_path):
    links, location = tmp_path / "pg data/pg_tblspc", tmp_path / "it's $fast"
    links.mkdir(parents=True)
    for directory in (location / "PG_16_1", location / "PG_15_1", tmp_path / "unlinked/PG_16_1"):
        directory.mkdir(parents=True)
        (directory / "16384").write_bytes(os.urandom(1 << 20))
    (links / "1").symlink_to(location)
    (links / "2").symlink_to(tmp_path / "missing")
    sizes = read(TablespaceSizesFact(str(links.parent), 16))
    assert {path: size >> 20 for path, size in sizes.items()} == {
        str(location): 1,
        str(tmp_path / "missing"): 0,
    }


@pytest.mark.external
def test_a_missing_data_directory_has_no_tablespaces(tmp_path):
    assert read(TablespaceSizesFact(str(tmp_path / "pgdata"), 16)) == {}


@pytest.mark.external
def test_a_missing_location_is_on_the_file_system_of_its_parent(tmp_path):
    device, free = read(FileSystemFact(str(tmp_path / "it's not/there")))
    usage = os.statvfs(tmp_path)
    assert device == tmp_path.stat().st_dev
    assert free == pytest.approx(usage.f_bavail * usage.f_frsize, rel=0.5)


def test_tablespaces_count_against_the_file_system_that_holds_them():
    on_primary = {"/same": 2 * GB, "/fast/a": 30 * GB, "/fast/b": 40 * GB, "/empty": 0}
    file_systems = {"/data": (1, 0), "/same": (1, 0), "/fast/a": (2, 60 * GB), "/fast/b": (2, 60 * GB)}
    shares = group_by_file_system(SEEN, "/data", on_primary, {"/fast/a": 30 * GB}, file_systems)
    assert {path: (each.leader_size, each.size, each.free) for path, each in shares.items()} == {
        "/data": (3 * GB, GB, 10 * GB),
        "/fast/a": (70 * GB, 30 * GB, 60 * GB),
    }
    assert check_disk_space_for_clone(shares["/fast/a"], keep=False) is None
    assert "but only 61440 MB are free" in check_disk_space_for_clone(shares["/fast/a"], keep=True)


def test_the_tablespaces_of_a_primary_at_another_site_must_fit(monkeypatch):
    monkeypatch.setattr(clone_size, "host_paths", lambda _: MagicMock(data_mount="/data", pgdata="/data/pg"))
    runtime, source = MagicMock(), MagicMock()
    disks = {FileSystemFact("/data"): (1, 10 * GB), FileSystemFact("/fast"): (2, 60 * GB)}
    runtime.refresh_facts().require = lambda fact, host: disks.get(fact, {})
    source.refresh_facts().require.side_effect = [{"/fast": 30 * GB}, {"/fast": 70 * GB}]
    assert clone_size.require_disk_space(runtime, SEEN, keep=True, then="retry", source=source) == 31 * GB
    with pytest.raises(Refused) as refusal:
        clone_size.require_disk_space(runtime, SEEN, keep=True, then="retry", source=source)
    assert refusal.value.hint.endswith("on db-2 at /fast, then retry")


@pytest.mark.parametrize(
    ("unknown", "host"), [({"leader_size": 0}, "db-1"), ({"is_measured": False}, "db-2")]
)
def test_an_unknown_size_refuses_the_clone_although_the_tablespaces_fit(monkeypatch, unknown, host):
    monkeypatch.setattr(clone_size, "host_paths", lambda _: MagicMock(data_mount="/data", pgdata="/data/pg"))
    runtime = MagicMock()
    disks = dict.fromkeys((FileSystemFact("/data"), FileSystemFact("/same")), (1, 10 * GB))
    runtime.refresh_facts().require = lambda fact, host: disks.get(fact, {"/same": GB})
    with pytest.raises(Refused, match=f"could not read the size of the data on {host}"):
        clone_size.require_disk_space(runtime, replace(SEEN, **unknown), keep=False, then="retry")
