"""A data directory keeps its own tablespaces through a cutover, wherever that is interrupted."""

import errno
import itertools
import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from tests.fakes.agent_host import STAMP, configure, data

from kbpg.on_host.backup import datadirs, host, tablespaces
from kbpg.on_host.protocol import AgentError

VERSION, LINK = "PG_16_0", "pg_tblspc/16400"


class Killed(BaseException):
    pass


@pytest.fixture(params=["subdirectory", "whole mount"])
def location(request, disk, tmp_path, monkeypatch):
    """A tablespace's live path, on another file system than the data."""
    mount, rename = tmp_path / "fast", Path.rename

    def rename_within_disk(source, target):
        if source.is_relative_to(disk) != target.is_relative_to(disk):
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", rename_within_disk)
    monkeypatch.setattr(os, "sync", lambda: None)
    configure(mounts=(str(mount),))
    return mount if request.param == "whole mount" else mount / "space"


def create(location):
    """Start again with live data and a copy, each with a table in the tablespace."""
    for root in (host.DATA.parent, host.LIVE_MOUNTS):
        shutil.rmtree(root)
    for directory, whose in ((host.DATA, "own"), (datadirs.copy_path("restored"), "copy")):
        storage = tablespaces.storage_path(data(directory, whose=whose), location)
        (storage / VERSION).mkdir(parents=True)
        (storage / VERSION / "table").write_text(whose)
        (directory / LINK).symlink_to(location if whose == "own" else storage)


def owners(directory, location):
    """Return whose data directory it is, and whose table PostgreSQL would find through it."""
    assert list(directory.glob("pg_tblspc/*")) == [directory / LINK]
    target = (directory / LINK).readlink()
    assert (target == location) == (directory == host.DATA)
    storage = tablespaces.real_path(target) if target == location else target
    return {(directory / "whose").read_text(), (storage / VERSION / "table").read_text()}


def is_killed(action, step):
    """Run `action`, and kill it just before its change number `step` to the file system."""
    steps = itertools.count()

    def counted(function):
        def call(*arguments, **options):
            if next(steps) == step:
                raise Killed
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        for owner, name in ((Path, "rename"), (Path, "replace"), (Path, "symlink_to"), (shutil, "rmtree")):
            patch.setattr(owner, name, counted(getattr(owner, name)))
        action()
        return False
    return True


def swap_in():
    datadirs.swap_copy_into_pgdata("restored", STAMP)


def swap_out():
    datadirs.revert_copy_swap("restored", STAMP)


def set_aside():
    host.DATA.rename(datadirs.copy_path(f"before-{STAMP}"))


def keep_for_undo():
    datadirs.keep_replaced_data_for_undo(STAMP)


def reinstate():
    datadirs.reinstate_old_primary_data(STAMP)


UNCHANGED = {"pgdata": "own", "copy-restored": "copy"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "killed", "then", "expected"),
    [
        (None, swap_in, swap_in, {"pgdata": "copy", f"pgdata.replica-{STAMP}": "own"}),
        (None, swap_in, swap_out, UNCHANGED),
        (swap_in, swap_out, swap_out, UNCHANGED),
        (swap_in, keep_for_undo, keep_for_undo, {"pgdata": "copy", f"pgdata.before-{STAMP}": "own"}),
        (set_aside, keep_for_undo, keep_for_undo, {f"pgdata.before-{STAMP}": "own"}),
        (set_aside, reinstate, reinstate, UNCHANGED),
    ],
)
def test_a_move_survives_an_interruption_at_every_step(disk, location, before, killed, then, expected):
    for step in itertools.count():
        create(location)
        if before:
            before()
        interrupted = is_killed(killed, step)
        then()
        for name, whose in expected.items():
            assert owners(disk / name, location) == {whose}, f"killed at step {step}"
        if not interrupted:
            break
    assert step > 0


def test_discarding_removes_only_the_replaced_tablespace(location, tmp_path):
    create(location)
    swap_in()
    datadirs.discard_set_aside_data("pgdata.replica")
    assert owners(host.DATA, location) == {"copy"}
    assert [each.read_text() for each in tmp_path.rglob("table")] == ["copy"]


def test_replay_writes_to_the_copys_storage(disk, location):
    create(location)
    tablespaces.redirect_location_to_copy(disk / "copy-restored", location)
    (location / VERSION / "table").write_text("replayed")
    assert owners(host.DATA, location) == {"own"}
    assert owners(disk / "copy-restored", location) == {"copy", "replayed"}


def test_a_tablespace_outside_the_mounts_is_refused(disk, tmp_path):
    with pytest.raises(AgentError, match=r"not under a directory of postgresql\.mounts"):
        tablespaces.storage_path(disk / "copy-restored", tmp_path / "elsewhere")
