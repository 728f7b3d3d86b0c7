"""Container logs are read only on hosts with a problem, and Docker is queried once per host."""

import socket
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from types import SimpleNamespace

import pytest
from tests.fakes.clock import Clock
from tests.fakes.health_scenario import Scenario

from kbpg.engine.facts import FactTimeout, NotKnown
from kbpg.engine.transport.host import Output, Reader, ShellQuery
from kbpg.health.batch import LOG_READ_TIMEOUT, QUERY_TIMEOUT
from kbpg.health.diagnose import Diagnosis, diagnose_cluster, run_checks, run_checks_with_logs
from kbpg.health.queries import LogsFact
from kbpg.health.snapshot import Snapshot

CHECKPOINT = "PANIC:  could not locate a valid checkpoint record"


class Docker(Reader):
    """A host whose Docker returns one log, and that counts the requests."""

    def __init__(self, name: str) -> None:
        self.name, self.address = name, "192.0.2.2"
        self.asked: list[str] = []

    def read(self, questions: Iterable[ShellQuery], *, timeout: float = 60.0) -> Mapping[str, Output]:
        self.asked += [each.key for each in questions]
        return {key: Output(0, f"kbpg-log-of patroni\n{CHECKPOINT}\n") for key in self.asked}

    def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        raise NotImplementedError

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        raise NotImplementedError


def without_logs(scenario: Scenario) -> Snapshot:
    for answers in scenario.answers.values():
        for key in [key for key in answers if key.startswith("logs:")]:
            del answers[key]
    return scenario.snapshot()


def test_nothing_is_read_on_a_healthy_cluster() -> None:
    snapshot = without_logs(Scenario())
    assert run_checks_with_logs(snapshot, {}).healthy
    assert snapshot.unread == set()


def test_log_of_the_faulty_host_is_read_and_identifies_the_cause() -> None:
    scenario = Scenario()
    scenario.lost("db-2")
    snapshot = without_logs(scenario)
    assert [finding.id for finding in run_checks(snapshot).findings if finding.host == "db-2"] == [
        "replica-not-streaming"
    ]
    assert snapshot.unread == {"db-2"}
    host, other = Docker("db-2"), Docker("db-3")
    found = run_checks_with_logs(without_logs(scenario), {"db-2": host, "db-3": other})
    (finding,) = [finding for finding in found.findings if finding.host == "db-2"]
    assert finding.id == "replica-no-checkpoint"
    assert CHECKPOINT in "\n".join(finding.evidence)
    assert (host.asked, other.asked) == ([LogsFact(("patroni",)).key], [])
    # Later checks on the same snapshot, such as a report's, see the same logs
    assert found.snapshot is not None
    assert run_checks(found.snapshot).findings == found.findings


def test_logs_are_not_requested_from_an_unresponsive_docker() -> None:
    """That would cost another timeout."""
    scenario = Scenario()
    scenario.lost("db-2")
    scenario.report("db-2", scenario.containers("db-2"), FactTimeout("no response within 5 s"))
    snapshot = without_logs(scenario)
    run_checks(snapshot)
    assert "db-2" in snapshot.unread
    host = Docker("db-2")
    assert snapshot.with_logs({"db-2": host}) is snapshot
    assert host.asked == []


def test_hanging_log_read_times_out_and_keeps_the_findings(clock: Clock) -> None:
    class Hanging(Docker):
        def read(self, questions: Iterable[ShellQuery], *, timeout: float = 60.0) -> Mapping[str, Output]:
            clock.block()
            return super().read(questions, timeout=timeout)

    scenario = Scenario()
    scenario.lost("db-2")
    found = run_checks_with_logs(without_logs(scenario), {"db-2": Hanging("db-2")}, 0.2)
    assert clock.now == 0.2
    assert found.findings == run_checks(without_logs(scenario)).findings


@pytest.mark.parametrize(
    ("given", "took", "left"),
    [
        (LOG_READ_TIMEOUT, 0.5, QUERY_TIMEOUT),
        (LOG_READ_TIMEOUT, 4.0, LOG_READ_TIMEOUT + 1.0),
        (LOG_READ_TIMEOUT, QUERY_TIMEOUT, LOG_READ_TIMEOUT),
        (LOG_READ_TIMEOUT, QUERY_TIMEOUT + 1, LOG_READ_TIMEOUT),
        (QUERY_TIMEOUT, 0.5, QUERY_TIMEOUT),
        (QUERY_TIMEOUT, QUERY_TIMEOUT, QUERY_TIMEOUT),
    ],
)
def test_log_timeout_includes_the_time_left_over_from_the_queries(
    monkeypatch: pytest.MonkeyPatch, given: float, took: float, left: float
) -> None:
    scenario, now, deadlines = Scenario(), [100.0], list[float]()

    def take(*_: object, **more: object) -> Snapshot:
        now[0] += took
        return scenario.snapshot()

    def with_logs(snapshot: Snapshot, hosts: Mapping[str, Reader], deadline: float) -> Diagnosis:
        deadlines.append(deadline)
        return run_checks(snapshot)

    monkeypatch.setattr("kbpg.health.diagnose.time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr("kbpg.health.diagnose.take_snapshot", take)
    monkeypatch.setattr("kbpg.health.diagnose.run_checks_with_logs", with_logs)
    assert diagnose_cluster(scenario.context, {}, logs=given).seconds == took
    assert deadlines == [left]


def test_unreadable_log_is_empty_and_not_requested_again() -> None:
    scenario = Scenario()
    scenario.silence("db-2", LogsFact(("patroni",)), "Docker is not responding")
    snapshot = scenario.snapshot()
    assert snapshot.container_log("db-2", "patroni") == ()
    assert snapshot.unread == set()
    assert isinstance(scenario.get("db-2", LogsFact(("patroni",))), NotKnown)
