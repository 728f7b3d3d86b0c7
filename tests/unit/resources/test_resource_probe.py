"""Probes: a condition that becomes true, one that times out, and one that cannot be read."""

from collections.abc import Mapping, Sequence

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CountingHost, Value, ValueFact, context, hosts, put, stage, step

from kbpg.common.errors import ConnectionLost, NotConverged
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import Status
from kbpg.engine.run import Run
from kbpg.steps.resources.probe import Probe

pytestmark = pytest.mark.usefixtures("clock")

A, B = ValueFact("a"), ValueFact("b")


def see(facts: Facts) -> Mapping[str, str]:
    return {"a": facts.get(A, "db-1") or "none", "b": facts.get(B, "db-2") or "none"}


SOURCES: Sequence[tuple[str, Fact[object]]] = [("db-1", A), ("db-2", B)]


def waiting(deadline: float, evidence: Sequence[str] = ()) -> Probe:
    wanted = {"a": "1", "b": "2"}
    return Probe("both", wanted, see, SOURCES, deadline=deadline, evidence_of=lambda runtime: list(evidence))


def run(scenario: dict[str, CountingHost], resource: Probe) -> Run:
    run = Run(context(), scenario, FakeHost("controller"))
    run.apply([step(stage(("db-1", resource)))])
    return run


def hosts_that_report(values: list[str]) -> dict[str, CountingHost]:
    """Each read of db-1 takes the next of `values` off the list."""
    scenario = hosts()
    put(scenario["db-2"], b="2")
    read = scenario["db-1"].read

    def read_next_value(*args, **kwargs):
        put(scenario["db-1"], a=values.pop(0))
        return read(*args, **kwargs)

    scenario["db-1"].read = read_next_value
    return scenario


def test_satisfied_condition_is_not_polled() -> None:
    scenario = hosts()
    put(scenario["db-1"], a="1")
    put(scenario["db-2"], b="2")
    (outcome,) = run(scenario, waiting(0)).report.outcomes
    assert outcome.status is Status.OK
    assert [len(scenario[name].reads) for name in ("db-1", "db-2")] == [1, 1]


@pytest.mark.parametrize("first", [None, "?", "0"], ids=["absent", "unknown", "different"])
def test_condition_is_polled_until_satisfied(first: str | None) -> None:
    """This holds even if the condition is unreadable at first."""
    scenario = hosts()
    put(scenario["db-2"], b="2")
    if first is not None:
        put(scenario["db-1"], a=first)
    read = scenario["db-1"].read

    def fifth(questions: object, *, timeout: float = 0) -> object:
        if len(scenario["db-1"].reads) == 4:
            put(scenario["db-1"], a="1")
        return read(questions, timeout=timeout)  # type: ignore[arg-type]

    scenario["db-1"].read = fifth  # type: ignore[method-assign, assignment]
    (outcome,) = run(scenario, waiting(10)).report.outcomes
    assert outcome.status is Status.CHANGED
    assert scenario["db-1"].asked(A.key) >= 5


@pytest.mark.parametrize(
    ("first", "seen"),
    [("0", "a: 0 → 1"), ("?", "not known yet: waits for something")],
)
def test_timeout_is_reported_with_evidence(first: str, seen: str) -> None:
    scenario = hosts()
    put(scenario["db-1"], a=first)
    put(scenario["db-2"], b="2")
    (outcome,) = run(
        scenario, waiting(0.05, ["last lines of the container's log:", "  FATAL"])
    ).report.outcomes
    assert outcome.status is Status.FAILED
    assert isinstance(outcome.error, NotConverged)
    assert outcome.error.message == f"timed out after 0.05 s: {seen}"
    assert outcome.error.detail == ("last lines of the container's log:", "  FATAL")


@pytest.mark.parametrize(
    ("values", "others", "status"),
    [
        ("1", [], Status.OK),
        ("01", [], Status.OK),
        ("00", [], Status.DIFFERS),
        ("?", [], Status.UNKNOWN),
        ("0", [("db-2", Value("c"))], Status.DIFFERS),
    ],
    ids=["holds", "transient", "lasting", "unreadable", "other changes"],
)
def test_plan_queries_again_if_only_probes_differ(values, others, status) -> None:
    left = list(values)
    steps = [step(stage(("db-1", waiting(10)), *others))]
    report = Run(context(), hosts_that_report(left), FakeHost("controller")).plan(steps)
    assert (report.outcomes[0].status, left) == (status, [])


@pytest.mark.parametrize("values", ["010011", "01?11", "01010011"], ids=["once", "unreadable", "twice"])
def test_condition_that_is_lost_right_after_the_wait_is_awaited_again(values) -> None:
    """A new replica streams for a moment before Patroni restarts it to copy the logical slots."""
    left = list(values)
    (outcome,) = run(hosts_that_report(left), waiting(10)).report.outcomes
    assert (outcome.status, left) == (Status.CHANGED, [])


def test_condition_that_never_lasts_fails() -> None:
    left = list("0101010")
    (outcome,) = run(hosts_that_report(left), waiting(10)).report.outcomes
    assert (outcome.error.message, left) == ("did not reach the desired state: a: 0 → 1", [])


def test_condition_that_is_lost_for_good_times_out() -> None:
    (outcome,) = run(hosts_that_report(list("0100")), waiting(0)).report.outcomes
    assert outcome.error.message == "timed out after 0 s: a: 0 → 1"


def test_zero_deadline_polls_once_more() -> None:
    scenario = hosts()
    put(scenario["db-2"], b="2")
    (outcome,) = run(scenario, waiting(0)).report.outcomes
    assert outcome.status is Status.FAILED
    assert scenario["db-1"].asked(A.key) == 2


def test_only_source_hosts_are_polled() -> None:
    scenario = hosts()
    run(scenario, waiting(0))
    assert {name: len(host.reads) for name, host in scenario.items()} == {
        "db-1": 2,
        "db-2": 2,
        "db-3": 0,
        "px-1": 0,
        "px-2": 0,
    }


def test_lost_connection_ends_the_wait() -> None:
    scenario = hosts()
    put(scenario["db-1"], a="1")
    scenario["db-2"].ended = ConnectionLost("db-2", "the SSH connection was lost")
    (outcome,) = run(scenario, waiting(30)).report.outcomes
    assert outcome.error is not None
    assert outcome.error.message == "db-2: the SSH connection was lost"
    put(scenario["db-2"], b="2")
    (outcome,) = run(scenario, waiting(30)).report.outcomes
    assert outcome.status is Status.OK
