"""Wait timeouts: a running clone extends the deadline according to the size of the data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import pytest
from tests.fakes.small_cluster import DATABASES, knowing, runtime

from kbpg.cluster.replicas import MIN_CLONE_RATE, RoomFact
from kbpg.cluster.restart import CloneAwareTimeout, WaitTimeout
from kbpg.engine.facts import Fact
from kbpg.engine.model import Runtime
from kbpg.services.patroni import CLONING_STATE, NodeFact, NodeStatus

NODE = NodeFact(8008)
ROOM = RoomFact("/opt/keybuzz/postgres/data", "/opt/keybuzz/postgres/data/pgdata")
DEADLINE = 180.0
SIZE = 60 * 60 * MIN_CLONE_RATE
"""The size in bytes whose clone may take up to an hour."""


class Scenario:
    """Three nodes and a clock. db-1 is the primary, and the test sets the state of db-3."""

    def __init__(self, clock, size: int = SIZE) -> None:
        self.clock, self.said, self.looks = clock, list[str](), list[str]()
        self.answers: dict[str, dict[str, object]] = {name: {} for name in DATABASES}
        self.answers["db-1"][ROOM.key] = (size, 0)
        for name in DATABASES:
            self.become(name, "running", "primary" if name == "db-1" else "replica")
        clock.now = 1000.0
        self.wait = CloneAwareTimeout(self.runtime, DEADLINE)

    @property
    def runtime(self) -> Runtime:
        def look(wanted: Mapping[str, Sequence[Fact[object]]]) -> None:
            self.looks += [fact.key for facts in wanted.values() for fact in facts]

        found = runtime("cluster", {}, self.answers, look=look, said=self.said)
        found.facts = knowing(self.answers, "cluster")
        return found

    def become(self, name: str, state: str, role: str = "replica") -> None:
        self.answers[name][NODE.key] = NodeStatus(state, role, 1, "4.1.5", "77", False, False, True, ())

    def over_at(self, seconds: float, state: str) -> bool:
        """Return whether the wait has timed out after this many seconds, with db-3 in that state."""
        self.become("db-3", state)
        self.wait._runtime = self.runtime
        self.clock.now = 1000.0 + seconds
        return self.wait.has_expired()


@pytest.fixture
def scenario(clock) -> Scenario:
    return Scenario(clock)


def test_plain_timeout_expires_at_its_deadline(clock) -> None:
    wait = WaitTimeout(5)
    clock.now = 4.9
    assert not wait.has_expired()
    clock.now = 5.0
    assert wait.has_expired()


def test_deadline_is_unchanged_without_a_clone(scenario: Scenario) -> None:
    assert not scenario.over_at(179, "starting")
    assert scenario.over_at(180, "starting")
    assert (scenario.said, scenario.looks) == ([], [])


def test_clone_and_the_following_startup_extend_the_deadline(scenario: Scenario) -> None:
    assert not any(scenario.over_at(seconds, CLONING_STATE) for seconds in range(0, 3000, 60))
    assert not scenario.over_at(3100, "starting")
    assert scenario.over_at(3000 + 180, "starting")
    assert scenario.looks == [ROOM.key]  # a size is measured once: `du` reads a whole directory


def test_clone_below_the_minimum_rate_times_out(scenario: Scenario) -> None:
    most = round(DEADLINE + SIZE / MIN_CLONE_RATE)
    assert not any(scenario.over_at(seconds, CLONING_STATE) for seconds in range(0, most, 60))
    assert scenario.over_at(most, CLONING_STATE)
    assert scenario.wait.seconds == most


def test_clone_progress_is_logged_periodically(scenario: Scenario) -> None:
    for seconds in range(0, 130, 10):
        scenario.over_at(seconds, CLONING_STATE)
    assert scenario.said == [
        f"db-3 is cloning db-1, {SIZE >> 20} MB: waiting up to {minutes} more minutes"
        for minutes in (63, 62, 61)
    ]


def test_clone_without_a_primary_does_not_extend_the_deadline(scenario: Scenario) -> None:
    scenario.become("db-1", "running")
    assert scenario.over_at(180, CLONING_STATE)


def test_unknown_data_size_does_not_extend_the_deadline(scenario: Scenario) -> None:
    del scenario.answers["db-1"][ROOM.key]
    assert not scenario.over_at(179, CLONING_STATE)
    assert scenario.over_at(180, CLONING_STATE)
