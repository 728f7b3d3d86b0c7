"""A replica with a replay backlog in an election."""

from unittest.mock import Mock

import pytest
from patroni.dcs import Member

from kbpg.on_host.node import election as module
from kbpg.on_host.node.adapter.hooks import _MemberStatus  # patroni.ha cannot be imported first
from kbpg.on_host.node.adapter.rivals import find_rivals


def status(received, replayed, **more):
    body = {"xlog": {"received_location": received, "replayed_location": replayed}, **more}
    return _MemberStatus.from_api_response(Member(0, "rival", None, {}), body)


class Replica:
    def __init__(self, received, replayed):
        self.node = Mock(in_standby_cluster=False)
        self.node.store.has_leader_key = False
        self.node.store.final_sync_state = None
        self.node.postgres.query.return_value = [(received, replayed)]
        self.election = module.Election(self.node)

    def wins_against(self, *statuses, patroni_agrees=True):
        def run_patronis_election():
            self.election.rivals = find_rivals(statuses)
            return patroni_agrees

        self.election.begin_cycle()
        return self.election.may_take_lock(run_patronis_election)


@pytest.fixture(autouse=True)
def now(monkeypatch):
    monkeypatch.setattr(module, "threading", Mock())
    monkeypatch.setattr(module, "time", Mock(monotonic=Mock(return_value=0)))
    return module.time.monotonic


def test_the_replica_that_has_replayed_more_wins():
    assert not Replica(900, 100).wins_against(status(900, 800))
    assert Replica(900, 800).wins_against(status(900, 100))


@pytest.mark.parametrize(
    "rival",
    [
        status(900, 100),
        status(900, 900, tags={"nofailover": True}),
        status(900, 900, kbpg={"fit": False}),
        _MemberStatus.unknown(Member(0, "down", None, {})),
    ],
)
def test_a_backlog_is_no_obstacle_without_a_better_rival(rival):
    assert Replica(900, 100).wins_against(rival)


def test_a_replica_that_lacks_wal_streams_it_and_does_not_win_before():
    current = Replica(800, 800)
    assert not current.wins_against(status(900, 100), patroni_agrees=False)
    assert current.election.wal_source.name == "rival"
    assert not current.wins_against(status(900, 900), patroni_agrees=False)
    assert current.election.wal_source is None


def test_the_former_primary_needs_as_many_responses_as_any_other_node():
    former = Replica(900, 900)
    former.node.name = "Former"
    former.node.postgres.is_primary.return_value = False
    former.node.store.is_failover_due = False
    former.node.store.final_sync_state = {"members": ["former", "rival", "other"], "quorum": 1}
    assert not former.wins_against()
    assert former.wins_against(status(900, 900))


def test_a_named_candidate_does_not_yield_to_the_rivals_of_an_earlier_cycle():
    slow = Replica(900, 100)
    assert not slow.wins_against(status(900, 900))
    assert slow.election.may_take_lock(lambda: True)


def test_a_rival_that_never_takes_the_lock_is_waited_for_once_per_election(now):
    slow = Replica(900, 100)
    assert not slow.wins_against(status(900, 900))
    now.return_value = module.PREFERENCE_TIMEOUT + 1
    assert slow.wins_against(status(900, 900))
    slow.node.store.has_leader_key = True
    assert not slow.wins_against(status(900, 900))
