"""A diagnosis produces findings, not a traceback, whatever the hosts return."""

import dataclasses
import random
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from tests.fakes.health_scenario import Scenario

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import Output
from kbpg.health import diagnose
from kbpg.health.check import Check, Observation
from kbpg.health.diagnose import run_checks
from kbpg.health.finding import Severity
from kbpg.health.queries import (
    DiskUsage,
    LogsFact,
    NeighboursFact,
    SwappedFact,
    UnknownStatementsFact,
    UsageFact,
)
from kbpg.services.haproxy import HaproxyFact

GARBAGE: tuple[Any, ...] = (
    None,
    "",
    "garbage",
    0,
    -1,
    True,
    (),
    [],
    {},
    ((),),
    ((None,) * 9,),
    {"patroni": {}},
    1.5,
)


@pytest.fixture(scope="module")
def healthy() -> Scenario:
    scenario = Scenario()
    scenario.answer_adoption_queries()
    return scenario


def test_unresponsive_hosts_are_reported_as_unreachable(healthy: Scenario) -> None:
    scenario = Scenario()
    for host, facts in scenario.named.items():
        for fact in facts.values():
            scenario.silence(host, fact, "no response within 5 s")
    ids = {finding.id for finding in scenario.diagnose().findings}
    assert "host-unreachable" in ids
    assert "check-failed" not in ids


@pytest.mark.slow
@pytest.mark.parametrize("garbage", GARBAGE, ids=repr)
def test_every_answer_is_garbage(healthy: Scenario, garbage: Any) -> None:
    scenario = Scenario()
    for host, facts in scenario.named.items():
        for fact in facts.values():
            scenario.report(host, fact, garbage)
    assert scenario.diagnose().passed >= 0


@settings(
    max_examples=60,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(seed=st.integers(0, 1 << 32), share=st.floats(0.01, 0.6))
@example(seed=210459, share=0.5)  # a Raft member's partners are not strings
@example(seed=5677, share=0.34375)  # the last backup's error is not a string
@example(seed=341, share=0.08203125)  # the reason for a failed query is empty
def test_some_answers_are_garbage(healthy: Scenario, seed: int, share: float) -> None:
    """Each fact is kept, lost, replaced by garbage, or has one field replaced by garbage."""
    chance = random.Random(seed)  # noqa: S311 (reproducible, no secret)
    before = {host: dict(answers) for host, answers in healthy.answers.items()}
    try:
        for answers in healthy.answers.values():
            for key in answers:
                if chance.random() < share:
                    answers[key] = _spoilt(answers[key], chance)
        findings = healthy.diagnose().findings
        assert all(finding.seen for finding in findings)
        assert all(finding.to_json() for finding in findings)
    finally:
        healthy.answers = before


def _spoilt(answer: Any, chance: random.Random) -> Any:
    garbage = chance.choice([*GARBAGE, NotKnown("lost")])
    if dataclasses.is_dataclass(answer) and not isinstance(answer, type) and chance.random() < 0.5:
        name = chance.choice([field.name for field in dataclasses.fields(answer)])
        return dataclasses.replace(answer, **{name: garbage})
    if isinstance(answer, dict) and answer and chance.random() < 0.5:
        return {**answer, chance.choice(sorted(answer, key=str)): garbage}
    return garbage


def test_exception_in_a_check_becomes_a_finding(healthy: Scenario) -> None:
    def examine(snapshot: Any) -> list[Observation]:
        raise KeyError("Status")

    check = Check("odd", "odd", Severity.CRITICAL, "why", "do", examine)
    (finding,) = run_checks(healthy.snapshot(), (check,)).findings
    assert (finding.id, finding.subject, finding.severity) == ("check-failed", "odd", Severity.WARNING)


def test_ids_are_unique_and_causes_are_known() -> None:
    ids = [check.id for check in diagnose.all_checks(CAPABILITIES)]
    assert len(ids) == len(set(ids))
    assert {cause for check in diagnose.all_checks(CAPABILITIES) for cause in check.explained_by} <= set(ids)


# --- parsers, with what real programs print -------------------------------------------------------------

CSV = (
    "# pxname,svname,qcur,scur,status,check_status,last_chk,\n"
    "primary,FRONTEND,,3,OPEN,,,\n"
    "primary,db-1,0,3,UP,L7OK,,\n"
    'primary,db-2,0,0,DOWN 1/2,L7OK,"OK, nearly",\n'
    "primary,BACKEND,0,3,UP,,,\n"
)


def test_haproxy_statistics_are_parsed() -> None:
    servers = HaproxyFact(8404).parse(200, CSV)
    assert [(s.proxy, s.name, s.is_up, s.is_coming_up) for s in servers] == [
        ("primary", "db-1", True, False),
        ("primary", "db-2", False, True),
    ]
    assert servers[1].check == "L7OK OK, nearly"


@pytest.mark.parametrize(
    ("status", "up", "rising", "held"),
    [
        ("UP", True, False, False),
        ("UP 1/3", True, False, False),
        ("no check", True, False, False),
        ("DOWN", False, False, False),
        ("DOWN 1/2", False, True, False),
        ("DOWN (agent)", False, False, False),
        ("NOLB", False, False, False),
        ("NOLB 2/3", False, False, False),
        ("DRAIN", False, False, True),
        ("DRAIN 2/3", False, False, True),
        ("DRAIN (agent)", False, False, False),
        ("MAINT", False, False, True),
        ("MAINT (via primary/db-1)", False, False, False),
        ("MAINT (resolution)", False, False, False),
    ],
)
@pytest.mark.parametrize("check", ["L7OK", "* L7OK"])
def test_every_haproxy_server_status_is_parsed_during_and_between_checks(
    status: str, up: bool, rising: bool, held: bool, check: str
) -> None:
    (server,) = HaproxyFact(8404).parse(200, f"{CSV.splitlines()[0]}\nprimary,db-1,0,3,{status},{check},,\n")
    assert (server.is_up, server.is_coming_up, server.is_manually_disabled, server.check) == (
        up,
        rising,
        held,
        "L7OK",
    )


@pytest.mark.parametrize(("status", "body"), [(404, CSV), (200, {"a": 1}), (200, "<html>"), (200, "")])
def test_invalid_haproxy_statistics_are_unknown(status: int, body: Any) -> None:
    with pytest.raises(NotKnown):
        HaproxyFact(8404).parse(status, body)


def test_logs_are_split_by_container() -> None:
    fact = LogsFact(("haproxy", "pgbouncer"))
    said = "kbpg-log-of haproxy\none\ntwo\nkbpg-log-of pgbouncer\nError: No such container: pgbouncer\n"
    assert fact.parse(Output(0, said)) == {
        "haproxy": ("one", "two"),
        "pgbouncer": ("Error: No such container: pgbouncer",),
    }
    with pytest.raises(NotKnown, match="not installed"):
        fact.parse(Output(45, ""))


def test_other_containers_are_parsed_with_their_mounts() -> None:
    text = "patroni\tp:latest\t/opt/a\npostgres\tpostgres:16\t/opt/keybuzz/postgres/data,/x\n"
    (found,) = NeighboursFact(("patroni",)).parse(Output(0, text))
    assert (found.name, found.mounts) == ("postgres", ("/opt/keybuzz/postgres/data", "/x"))


def test_swap_usage_is_the_highest_of_any_postgresql() -> None:
    assert SwappedFact().parse(Output(0, "4096\n1073741824\n")) == 1 << 30
    assert SwappedFact().parse(Output(0, "0\n")) == 0
    assert SwappedFact().parse(Output(0, "")) is None


def test_unknown_prepared_statements_are_read_from_log_lines() -> None:
    lines = (
        'x ERROR:  prepared statement "a" does not exist',
        'y ERROR:  prepared statement "b" does not exist',
    )
    assert UnknownStatementsFact().parse(Output(0, "\n".join(lines) + "\n")) == lines
    assert UnknownStatementsFact().parse(Output(0, "")) == ()


def test_each_file_system_is_listed_once_under_its_first_path() -> None:
    """Missing paths are left out. Without any response, the fact is unknown."""
    said = "8f01 100 25 4096 9 7 /opt/kb\n77 50 40 4096 0 0 /srv/b b\n8f01 100 24 4096 9 7 /var/lib/docker\n"
    fact = UsageFact(("/opt/kb", "/srv/b b"))
    found = fact.parse(Output(1, said, "stat: cannot read file system information for '/var/lib/containerd'"))
    assert found == (DiskUsage("/opt/kb", 409600, 102400, 9, 7), DiskUsage("/srv/b b", 204800, 163840))
    with pytest.raises(NotKnown):
        fact.parse(Output(1, "", "stat: cannot read"))
