"""A replica whose connection drops packets is not the candidate of a switchover."""

from unittest.mock import Mock

import pytest

from kbpg.cluster import candidate_preparation as module
from kbpg.common.errors import Refused


@pytest.fixture
def choose(monkeypatch):
    """The primary is at LSN 100."""

    def choose_among(to, **received):
        runtime = Mock(poll=lambda _: range(3))
        runtime.context.inventory.timers.loop_wait = 2
        monkeypatch.setattr(module, "_possible_winners", lambda *_: list(received))
        monkeypatch.setattr(module, "read_node", lambda *_: Mock(current_lsn=100))
        monkeypatch.setattr(
            module, "read_nodes", lambda _, names: {name: Mock(received_lsn=received[name]) for name in names}
        )
        return module.choose_receiving_candidate(runtime, "a", to)

    return choose_among


def test_the_replicas_elect_the_winner_if_all_of_them_receive_wal(choose):
    assert choose("", b=100, c=120) == ""


def test_the_other_replica_is_named(choose):
    assert choose("", b=99, c=100) == "c"
    assert choose("c", b=99, c=100) == "c"


@pytest.mark.parametrize(("to", "other"), [("b", 100), ("", 99)])
def test_the_switchover_is_refused_without_a_candidate_that_receives_wal(choose, to, other):
    with pytest.raises(Refused, match="did not receive the latest WAL"):
        choose(to, b=99, c=other)
