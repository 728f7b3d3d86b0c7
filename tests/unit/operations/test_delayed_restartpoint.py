"""The restartpoint on a paused delayed replica is limited by its progress."""

from unittest.mock import Mock

import pytest

from kbpg.capabilities.backup.operations import delayed_replica
from kbpg.common.errors import HostError
from kbpg.services.checkpointer import NO_DEADLINE, CheckpointerWatch


@pytest.fixture
def runtime(monkeypatch):
    monkeypatch.setattr(
        delayed_replica, "superuser_psql_command", lambda context, words, terminal: words[-1:]
    )
    return Mock(hosts={"late": Mock()})


def test_it_has_no_deadline_and_its_error_is_raised(runtime):
    run = runtime.hosts["late"].run
    run.side_effect = HostError("late", "the disk is full")
    with pytest.raises(HostError, match="the disk is full"):
        delayed_replica.pause_replay(runtime, "late")
    run.assert_called_once_with(["checkpoint"], timeout=NO_DEADLINE)


def test_a_stall_ends_the_wait(runtime, monkeypatch):
    monkeypatch.setattr(CheckpointerWatch, "wait_for", lambda *_: False)
    with pytest.raises(HostError, match="no progress"):
        delayed_replica.pause_replay(runtime, "late")
