"""Patroni's bootstrap file exists only while no db host has data or a record of a cluster."""

from typing import Any

import pytest
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.small_cluster import DATABASES, context, stage, step

from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import Status
from kbpg.engine.run import Run
from kbpg.services.data_directory import DataState
from kbpg.services.files import FileState
from kbpg.steps.resources.files import File
from kbpg.steps.resources.identity import RemovedFile, initialization_facts, is_cluster_initialized

CONTEXT = context()
RECORD, DATA = (fact.key for _, fact in initialization_facts(CONTEXT)[:2])
PATH = "/opt/keybuzz/patroni/bootstrap.yml"
MARKER = "/opt/keybuzz/patroni/loaded"
EMPTY = DataState("/opt/keybuzz/postgres/data/pgdata", present=False)


def record(identifier: str) -> FileState:
    return FileState("0:0", 0o600, "", f'{{"cluster": "kb", "system_identifier": "{identifier}"}}')


def known(**changed: dict[str, Any]) -> Facts:
    """Return the facts of empty hosts. `changed` overrides them by host (`db_1`) and key."""
    knowledge = FactStore()
    for name in DATABASES:
        knowledge.put(name, {RECORD: None, DATA: EMPTY} | changed.get(name.replace("-", "_"), {}))
    return Facts(knowledge, "db-1")


def test_record_and_data_are_read_on_all_db_hosts() -> None:
    assert [(name, fact.key) for name, fact in initialization_facts(CONTEXT)] == [
        (name, key)
        for name in DATABASES
        for key in ("file:/opt/keybuzz/kbpg/cluster.json", "data:/opt/keybuzz/postgres/data")
    ]


@pytest.mark.parametrize(
    ("third", "is_born"),
    [
        ({}, False),
        ({RECORD: record("")}, False),  # claimed only
        ({DATA: DataState(EMPTY.path, True, "16")}, False),  # an interrupted initdb
        ({RECORD: record("111")}, True),
        ({DATA: DataState(EMPTY.path, True, "16", "111")}, True),
        ({DATA: DataState(EMPTY.path, True, "16", readable=False)}, True),
        ({RECORD: NotKnown("db-3 is not connected")}, True),
        ({DATA: NotKnown("db-3 is not connected")}, True),
    ],
    ids=["bare", "claimed", "no-control", "recorded", "data", "unreadable", "no-record-told", "no-data-told"],
)
def test_one_host_that_has_or_may_have_data_means_initialized(third: dict[str, Any], is_born: bool) -> None:
    assert is_cluster_initialized(CONTEXT, known(db_3=third)) is is_born


def host(*there: str) -> FakeHost:
    made = with_docker(FakeHost("db-1"), "/opt/keybuzz/patroni")
    made.files |= {path: FakeFile(b"x\n") for path in there}
    return made


def apply(on: FakeHost, *, absent: bool) -> tuple[Status, tuple[str, ...]]:
    file = File(PATH, b"x\n", marker=MARKER, absent=lambda _: absent)
    (outcome,) = Run(CONTEXT, {"db-1": on}, FakeHost("c")).apply([step(stage(("db-1", file)))]).outcomes
    return outcome.status, outcome.lines


def test_absent_file_is_removed_without_a_reload() -> None:
    on = host(PATH, MARKER)
    assert apply(on, absent=True) == (Status.CHANGED, ("remove",))
    assert on.journal == [["rm", "-f", PATH]]
    assert apply(on, absent=True) == (Status.OK, ())


def test_present_file_is_written_and_needs_a_reload() -> None:
    on = host(MARKER)
    assert apply(on, absent=False) == (Status.CHANGED, ("create",))
    assert PATH in on.files
    assert MARKER not in on.files


def test_removed_file_is_removed_once() -> None:
    on = host(PATH)
    steps = [step(stage(("db-1", RemovedFile(PATH))))]
    (outcome,) = Run(CONTEXT, {"db-1": on}, FakeHost("c")).apply(steps).outcomes
    assert (outcome.status, PATH in on.files) == (Status.CHANGED, False)
    (outcome,) = Run(CONTEXT, {"db-1": on}, FakeHost("c")).apply(steps).outcomes
    assert outcome.status is Status.OK
