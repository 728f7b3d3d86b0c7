"""`site promote` waits for the archived WAL, and reports what it could not get."""

from unittest.mock import MagicMock

import pytest

from kbpg.capabilities.sites import replay
from kbpg.common.errors import HostError
from kbpg.on_host.backup.messages import ArchiveComparison

SEGMENT = "000000010000000000000007"


@pytest.fixture
def standby(monkeypatch):
    """Each poll takes a second. It can fetch the last segment once the repository is tried again."""
    own = MagicMock(now=0, lsn=100, can_fetch=True)

    def poll(*_, **__):
        for own.now in range(1000):
            yield

    def retry_repositories(*_, **__):
        own.lsn = 200 if own.can_fetch else own.lsn

    own.await_leader.return_value = "db-1", None
    own.runtime.poll = poll
    own.runtime.read = lambda *_: [(own.lsn, None)]
    own.runtime.hosts["db-1"].run = retry_repositories
    own.agent = lambda lsn: ArchiveComparison(SEGMENT if lsn < 200 else None, [])
    monkeypatch.setattr(replay, "time", MagicMock(monotonic=lambda: own.now))
    monkeypatch.setattr(replay, "call_agent", lambda host, request: own.agent(request.replayed_lsn))
    return own


def test_it_waits_until_the_last_segment_is_replayed(standby):
    assert replay.await_end_of_replay(standby) == replay.Replayed(200)


def test_a_segment_that_cannot_be_fetched_is_named(standby):
    standby.can_fetch = False
    assert SEGMENT in replay.await_end_of_replay(standby).archive_problem
    assert standby.now > replay.FETCH_TIMEOUT


def test_without_the_agent_the_end_of_the_archive_is_unknown(standby):
    standby.agent = MagicMock(side_effect=HostError("db-1", "the backup agent was killed"))
    assert "cannot determine" in replay.await_end_of_replay(standby).archive_problem


def test_without_the_agent_the_archive_is_replayed_all_the_same(standby):
    standby.agent = MagicMock(
        side_effect=HostError("db-1", "the backup agent is from another version of kbpg")
    )
    assert replay.await_end_of_replay(standby).lsn == 200
    assert standby.now > replay.FETCH_TIMEOUT


def test_an_unreachable_repository_is_not_waited_for(standby):
    standby.agent = lambda lsn: ArchiveComparison(None, ["repository 1: no route"])
    assert replay.await_end_of_replay(standby).archive_errors == ("repository 1: no route",)
    assert standby.now < replay.FETCH_TIMEOUT


def test_a_gap_is_not_blamed_on_the_access(standby):
    gap = "000000010000000000000005"
    standby.agent = lambda lsn: ArchiveComparison(SEGMENT, [], gap)
    replayed = replay.await_end_of_replay(standby)
    assert f"a gap at {gap}" in replayed.archive_problem
    assert "start the other site's db hosts" in replayed.archive_remedy
