"""Switchover outcomes: success, a rejected request, a timeout, and an unexpected new primary.

Patroni and the proxies are faked here; tests/lab/failover/test_switchover.py uses real ones.
"""

import http.client
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext

import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, PROXIES, context, runtime
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.cluster import switchover as module
from kbpg.cluster.patroni_change import PatroniRefused
from kbpg.cluster.replicas import Candidate
from kbpg.cluster.switchover import ProxyWriteProbe, SwitchoverResult, switchover
from kbpg.common.errors import ConnectionLost, HostError, LockLost, NotConverged
from kbpg.engine.model import Runtime
from kbpg.services.consensus import member_status_fact
from kbpg.services.quorum import ConsensusMember

Ask = Callable[..., None]


class Waiting:
    """The clients of both proxies, paused until they are resumed."""

    def __init__(self) -> None:
        self.each = dict.fromkeys(PROXIES)
        self.since = time.monotonic()
        self.ends = self.since + 20
        self.gone: list[str] = []
        self.problems: dict[str, str] = {}

    @property
    def has_paused_clients(self) -> bool:
        return len(self.gone) < len(PROXIES)

    def resume_clients(self, name: str) -> None:
        self.gone.append(name)


@pytest.fixture
def scenario(monkeypatch: pytest.MonkeyPatch) -> Scenario:
    return Scenario(monkeypatch)


class Scenario:
    """A simulated cluster that records the order of events."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clients = Waiting()
        self.asked: list[object] = []
        self.answer: Exception | None = None
        self.ends = True
        """Whether `answer` finishes the wait."""
        self.leader: str | None = "db-2"
        self.reach: Sequence[str] = PROXIES
        self.said: list[str] = []
        self.fit = True
        replaced: dict[str, object] = {
            "choose_switchover_candidate": lambda *_: Candidate("db-2", "streaming", "quorum", 0),
            "can_leave_choice_to_patroni": lambda *_: self.fit,
            "draining_replica": lambda *_: nullcontext(),
            "prepare_candidates": lambda *_: None,
            "choose_receiving_candidate": lambda _runtime, _primary, to: to,
            "await_replicas_eligible": lambda *_: self.asked.append("fitness"),
            "prepare_shutdown": lambda *_: self.asked.append("checkpoint") or 0.0,
            "await_rewinds": lambda *_: self.asked.append("rewinds"),
            "pause_clients": self.wait,
            "request_patroni_change": self.ask,
            "await_first_promoted": self.lead,
            "wake_patroni": lambda *_: None,
            "_await_patroni_confirmation": lambda *_: None,
            "MIN_SHUTDOWN_SECONDS": 0.0,
        }
        for name, stand_in in replaced.items():
            monkeypatch.setattr(module, name, stand_in)
        monkeypatch.setattr(
            ProxyWriteProbe, "wait_for_writes", lambda search, proxies, _: self.search(search, proxies)
        )

    @contextmanager
    def wait(self, *_: object, **__: object) -> Iterator[Waiting]:
        self.asked.append("pause")
        try:
            yield self.clients
        finally:
            self.clients.gone = list(PROXIES)

    def ask(self, *words: object) -> None:
        self.asked.append(words[2:5])
        if self.answer:
            raise self.answer

    def lead(self, runtime: Runtime, names: Sequence[str], ends: float, stop: object) -> str | None:
        assert list(names) == ["db-2", "db-3"]
        until(lambda: isinstance(self.asked[-1], tuple), "the request")
        if self.answer and self.ends:
            assert stop.wait(HANG_TIMEOUT)  # type: ignore[attr-defined]
        if not self.ends:
            time.sleep(0.05)  # time for an event that must not happen
            assert not stop.is_set()  # type: ignore[attr-defined]
        return self.leader

    def search(self, search: ProxyWriteProbe, proxies: Sequence[str]) -> list[str]:
        for name in self.reach:
            search.reached(name)
        return [name for name in proxies if name not in self.reach]

    def run(self, to: str = "") -> SwitchoverResult:
        hosts = {name: FakeHost(name) for name in (*DATABASES, *PROXIES)}
        return switchover(runtime("cluster", hosts, said=self.said), leaving="db-1", to=to)


def test_switchover_is_requested_after_clients_are_paused(scenario: Scenario) -> None:
    done = scenario.run()
    assert scenario.asked == [
        "fitness",
        "rewinds",
        "checkpoint",
        "pause",
        ("POST", "/switchover", {"leader": "db-1"}),
    ]
    assert (done.leaving, done.leader, done.proxies, done.problems) == ("db-1", "db-2", PROXIES, {})


@pytest.mark.parametrize(("to", "fit"), [("db-2", True), ("", False)])
def test_candidate_is_named_if_requested_or_the_only_eligible_one(
    to: str, fit: bool, scenario: Scenario
) -> None:
    scenario.fit = fit
    scenario.run(to)
    assert scenario.asked[-1] == ("POST", "/switchover", {"leader": "db-1", "candidate": "db-2"})
    assert scenario.said[0] == "switchover from db-1 to db-2"


def test_replicas_are_checked_again_after_slow_checkpoints(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SHORT_CHECKPOINT", -1.0)
    scenario.run()
    assert scenario.asked[-5:-1] == ["checkpoint", "fitness", "rewinds", "pause"]


def test_clients_are_not_paused_without_a_quorum(scenario: Scenario, clock: Clock) -> None:
    """Raft would keep the request, and the primary would step down later without warning."""
    alone = {member_status_fact(context()).key: ConsensusMember(None, False, 1, 9, 9, {})}
    hosts = {name: FakeHost(name) for name in (*DATABASES, *PROXIES)}
    with pytest.raises(NotConverged, match="nothing was changed: Raft has no quorum"):
        switchover(runtime("cluster", hosts, dict.fromkeys(DATABASES, alone)), leaving="db-1")
    assert scenario.asked == []


def test_rejected_switchover_is_reported_and_clients_resume(scenario: Scenario) -> None:
    scenario.answer, scenario.leader = (
        PatroniRefused("db-1", "Patroni rejected POST /switchover with HTTP 412: no"),
        None,
    )
    with pytest.raises(HostError, match="Patroni rejected POST /switchover with HTTP 412") as caught:
        scenario.run()
    assert caught.value.lines()[1:] == [
        "  clients resume on the current primary, db-1 or another node",
        "hint: kbpg status; if the primary hangs, use kbpg failover fence",
    ]
    assert not scenario.clients.has_paused_clients


def no_answer(cause: Exception) -> HostError:
    """Return the result of `request_patroni_change` for a request that was sent but got no response."""
    error = HostError("db-1", f"Patroni did not respond to POST /switchover: {cause}")
    error.__cause__ = cause
    return error


SILENCES = [
    no_answer(TimeoutError("timed out")),
    no_answer(http.client.IncompleteRead(b"Succ")),
    ConnectionLost("db-1", "the connection has ended"),
]


@pytest.mark.slow
@pytest.mark.parametrize("silence", SILENCES, ids=["too late", "half an answer", "connection lost"])
def test_clients_stay_paused_for_an_unanswered_request_that_succeeds(
    silence: HostError, scenario: Scenario
) -> None:
    scenario.answer, scenario.ends = silence, False
    assert scenario.run().leader == "db-2"


@pytest.mark.slow
@pytest.mark.parametrize("silence", SILENCES, ids=["too late", "half an answer", "connection lost"])
def test_timeout_error_includes_the_unanswered_request(silence: HostError, scenario: Scenario) -> None:
    scenario.answer, scenario.ends, scenario.leader = silence, False, None
    with pytest.raises(
        NotConverged, match="timed out after 20 s waiting for a replica to take over from db-1"
    ) as caught:
        scenario.run()
    assert caught.value.detail[0] == silence.message
    assert not scenario.clients.has_paused_clients


def test_lost_lock_aborts_the_switchover_and_resumes_clients(scenario: Scenario) -> None:
    scenario.answer, scenario.leader = LockLost("db-1", "POST /switchover"), None
    with pytest.raises(LockLost, match="was not run"):
        scenario.run()
    assert not scenario.clients.has_paused_clients


def test_promotion_timeout_is_reported_and_clients_resume(scenario: Scenario) -> None:
    scenario.leader = None
    with pytest.raises(
        NotConverged,
        match="timed out after 20 s waiting for a replica to take over from db-1; clients resume",
    ):
        scenario.run()
    assert not scenario.clients.has_paused_clients


def test_phase_timings_are_reported(scenario: Scenario) -> None:
    scenario.clients.since -= 1.5
    done = scenario.run(to="db-2")
    assert done.candidate == "db-2"
    assert 1.5 <= done.asked <= done.led < 3
    for name in PROXIES:
        assert done.led <= done.written[name] <= done.waited[name] < 3
    (told,) = (line for line in scenario.said if line.startswith("seconds after PAUSE"))
    assert told.startswith(
        f"seconds after PAUSE: clients paused {done.asked:.1f}, db-2 promoted {done.led:.1f}, "
    )
    assert f"first write through px-2 {done.written['px-2']:.1f}" in told


def test_another_replica_may_be_promoted(scenario: Scenario) -> None:
    scenario.leader = "db-3"
    assert scenario.run().leader == "db-3"


def test_proxy_that_passes_no_write_is_reported(scenario: Scenario) -> None:
    scenario.reach = PROXIES[:1]
    done = scenario.run()
    assert list(done.problems) == ["px-2"]
    assert done.problems["px-2"].startswith("could not write to db-2 through this proxy")
