"""Emptying tablespace directories before a clone, on real files."""

import pytest

from kbpg.engine.transport.controller import LocalHost
from kbpg.operations.tablespaces import clear_tablespaces

pytestmark = pytest.mark.external

VERSION_DIRECTORY = "PG_16_202307071"


@pytest.fixture
def old_data(tmp_path):
    (tmp_path / "pgdata.broken-1/pg_tblspc").mkdir(parents=True)
    return tmp_path / "pgdata.broken-1"


def tablespace(location, link=None):
    (location / VERSION_DIRECTORY).mkdir(parents=True)
    (location / VERSION_DIRECTORY / "16384").write_text("rows")
    if link:
        link.symlink_to(location)
    return location


def clear(old_data, *needed, keep):
    mounts = [str(old_data.parent / "mount")]
    return clear_tablespaces(LocalHost(), str(old_data), map(str, needed), mounts, version=16, keep=keep)


def test_tablespaces_of_removed_data_are_emptied_even_if_the_primary_lacks_them(old_data, tmp_path):
    location = tablespace(tmp_path / "mount/it's fast", old_data / "pg_tblspc/1")
    assert clear(old_data, keep=False) == []
    assert list((tmp_path / "mount").rglob("*")) == [location]


def test_kept_data_keeps_its_own_tablespaces(old_data, tmp_path):
    location = tablespace(tmp_path / "mount/fast", old_data / "pg_tblspc/1")
    assert clear(old_data, location, keep=True) == [f"{location}.broken-1"]
    assert not list(location.iterdir())
    assert (old_data / "pg_tblspc/1" / VERSION_DIRECTORY / "16384").read_text() == "rows"


def test_files_that_the_old_data_does_not_link_to_are_never_deleted(old_data, tmp_path):
    location = tablespace(tmp_path / "mount/fast")
    (old_data / "pg_tblspc").rmdir()
    assert clear(old_data, location, tmp_path / "mount/missing", keep=False) == [f"{location}.broken-1"]
    assert not list(location.iterdir())
    assert (tmp_path / "mount/fast.broken-1" / VERSION_DIRECTORY / "16384").read_text() == "rows"


@pytest.mark.parametrize("target", ["elsewhere", "mount/../elsewhere"])
def test_a_link_that_leaves_the_mounts_is_not_followed(old_data, tmp_path, target):
    (tmp_path / "mount").mkdir()
    location = tablespace(tmp_path / target, old_data / "pg_tblspc/1")
    assert clear(old_data, location, keep=False) == []
    assert (location / VERSION_DIRECTORY / "16384").exists()


def test_files_of_another_major_version_stay(old_data, tmp_path):
    location = tablespace(tmp_path / "mount/fast", old_data / "pg_tblspc/1")
    (location / "PG_15_202209061").mkdir()
    clear(old_data, keep=False)
    assert [each.name for each in location.iterdir()] == ["PG_15_202209061"]
