"""Data ownership: host claims, system identifiers, and mismatches that are refused."""

import json

import pytest
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeFile, FakeHost
from tests.fakes.small_cluster import context, knowing, looking, runtime, stage, step

from kbpg.common.errors import Refused
from kbpg.engine.compare import compare
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import Placed, Status
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.services.data_directory import DataFact, DataState, ownership_record_path, parse_json_object
from kbpg.services.files import FileFact, FileState
from kbpg.services.node_work import NodeWorkFact
from kbpg.services.patroni import NodeFact
from kbpg.steps.resources.identity import HostClaim, NoExistingCluster, RecordedSystemIdentifier

PATH = "/opt/keybuzz/kbpg/cluster.json"
MINE, OTHER = "7711358168570589216", "1234567890123456789"
CONTEXT = context()
PORTS = {"postgresql": 5432, "patroni": 8008, "raft": 7000}
NODE = NodeFact(CONTEXT.inventory.ports.patroni)


def host(record: object) -> FakeHost:
    made = with_docker(FakeHost("db-2"), "/opt/keybuzz/kbpg")
    if record is not None:
        text = record if isinstance(record, str) else json.dumps(record)
        made.files[PATH] = FakeFile(text.encode(), mode=0o600)
    return made


def kept(on: FakeHost) -> object:
    return json.loads(on.files[PATH].content)


def test_the_record_is_below_the_base_directory() -> None:
    assert ownership_record_path(CONTEXT.inventory.cluster.base_dir) == PATH


def claim(on: FakeHost) -> tuple[Status, BaseException | None]:
    run = Run(CONTEXT, {"db-2": on}, FakeHost("controller"))
    (outcome,) = run.apply([step(stage(("db-2", HostClaim(CONTEXT))))]).outcomes
    return outcome.status, outcome.error


def test_a_bare_host_is_claimed_once() -> None:
    on = host(None)
    assert claim(on) == (Status.CHANGED, None)
    assert kept(on) == {"cluster": "kb", "system_identifier": ""}
    assert (on.files[PATH].owner, on.files[PATH].mode) == ("0:0", 0o600)
    assert claim(on) == (Status.OK, None)


def test_a_claim_leaves_the_identifier_of_its_own_cluster_alone() -> None:
    record = {"cluster": "kb", "system_identifier": MINE}
    on = host(record)
    assert claim(on) == (Status.OK, None)
    assert kept(on) == record


def test_a_host_of_another_cluster_is_refused_and_not_touched() -> None:
    on = host({"cluster": "shop", "system_identifier": OTHER})
    status, error = claim(on)
    assert status is Status.FAILED
    assert isinstance(error, Refused)
    assert error.message == "this host belongs to cluster shop"
    assert PATH in str(error.hint)
    assert on.journal == []


@pytest.mark.parametrize("text", [None, "", "{", "[]", "42", "null"])
def test_invalid_record_is_empty(text: str | None) -> None:
    assert parse_json_object(text) == {}


# --- the identifier ----------------------------------------------------------------------------------


def identified(
    record: object, *, leader: str | None = "db-1", identifier: str = MINE
) -> tuple[Facts, FakeHost]:
    """Return the facts of db-2 with this record, in a cluster whose primary has this system identifier."""
    on = host(record)
    nodes: dict[str, dict[str, object]] = {}
    for name in CONTEXT.db_names:
        body = {
            "state": "running",
            "role": "primary" if name == leader else "replica",
            "database_system_identifier": identifier,
        }
        nodes[name] = {NODE.key: NODE.parse(200, body)}
    resource = RecordedSystemIdentifier(CONTEXT)
    fact: Fact[object] = resource.facts[0]
    (output,) = on.read([fact]).values()  # type: ignore[list-item]
    nodes["db-2"][fact.key] = fact.parse(output)  # type: ignore[attr-defined]
    return runtime("db-2", {"db-2": on}, nodes).facts, on


def fix(facts: Facts, on: FakeHost) -> None:
    resource = RecordedSystemIdentifier(CONTEXT)
    change = compare(Placed("db-2", resource), facts).change
    assert change is not None
    resource.fix(runtime("db-2", {"db-2": on}), change)


@pytest.mark.parametrize("record", [{"cluster": "kb", "system_identifier": ""}, {"cluster": "kb"}, None])
def test_identifier_is_recorded_after_initialization(record: object) -> None:
    facts, on = identified(record)
    fix(facts, on)
    assert kept(on) == {"cluster": "kb", "system_identifier": MINE, "ports": PORTS}


def test_ports_are_added_once_to_the_record_of_an_older_kbpg() -> None:
    facts, on = identified({"cluster": "kb", "system_identifier": MINE})
    fix(facts, on)
    assert kept(on) == {"cluster": "kb", "system_identifier": MINE, "ports": PORTS}
    facts, _ = identified(kept(on))
    assert compare(Placed("db-2", RecordedSystemIdentifier(CONTEXT)), facts).change is None


def test_other_ports_are_refused_and_not_touched() -> None:
    record = {"cluster": "kb", "system_identifier": MINE, "ports": PORTS | {"raft": 7001}}
    facts, on = identified(record)
    with pytest.raises(
        Refused, match=r"ports cannot be changed after the cluster is created: ports: .*raft 7001 → .*7000"
    ):
        fix(facts, on)
    assert on.journal == []


def test_matching_identifier_needs_no_change() -> None:
    facts, _ = identified({"cluster": "kb", "system_identifier": MINE, "ports": PORTS})
    resource = RecordedSystemIdentifier(CONTEXT)
    shown = {"system_identifier": MINE, "ports": "postgresql 5432, patroni 8008, raft 7000"}
    assert resource.have(facts) == resource.want(facts) == shown


def test_another_identifier_is_refused_and_not_touched() -> None:
    facts, on = identified({"cluster": "kb", "system_identifier": OTHER})
    with pytest.raises(Refused, match=f"another cluster: system_identifier: {OTHER} → {MINE}"):
        fix(facts, on)
    assert on.journal == []


def test_identifier_is_unknown_without_a_primary() -> None:
    facts, _ = identified(None, leader=None)
    with pytest.raises(NotKnown, match="there is no primary"):
        RecordedSystemIdentifier(CONTEXT).want(facts)


def test_identifier_is_recorded_once_a_slow_bootstrap_has_finished(clock) -> None:
    (facts, on), later = identified(None, identifier=""), identified(None)[0]
    resource = RecordedSystemIdentifier(CONTEXT)
    work = NodeWorkFact()

    def answer(name):
        found = (facts if clock.now < 600 else later).get_or_none(NODE, name)
        return {NODE.key: found, work.key: work.parse(Output(0, f"initdb 7 {int(clock.now)} 0"))}

    waiting = looking({"db-1": FakeHost("db-1"), "db-2": on}, CONTEXT, answer).for_place("db-2")
    waiting.refresh_facts(dict.fromkeys(CONTEXT.db_names, (NODE,)))
    resource.fix(waiting, compare(Placed("db-2", resource), facts).change)
    assert kept(on)["system_identifier"] == MINE


def test_required_facts_are_the_local_record_and_every_node() -> None:
    asked = list(RecordedSystemIdentifier(CONTEXT).required_facts("db-2", CONTEXT))
    assert [(place, fact.key) for place, fact in asked] == [
        ("db-2", f"file:{PATH}"),
        *((name, NODE.key) for name in CONTEXT.db_names),
    ]


@pytest.mark.parametrize(
    ("record", "data", "empty"),
    [
        ({}, DataState("/d", False), True),
        ({}, DataState("/d", True, "16"), False),
        ({"restores": "7"}, DataState("/d", True, "16"), True),
        ({"restores": "7"}, DataState("/d", True, "16", "7"), False),
        ({"system_identifier": "7"}, DataState("/d", False), False),
    ],
)
def test_partial_data_of_an_interrupted_restore_counts_as_empty(
    record: dict[str, str], data: DataState, empty: bool
) -> None:
    text = FileState("0:0", 0o600, "", json.dumps(record))
    told = {"db-1": {FileFact(PATH).key: text, DataFact("/opt/keybuzz/postgres/data").key: data}}
    assert (
        compare(Placed("db-1", NoExistingCluster(CONTEXT)), knowing(told, "db-1")).change is None
    ) is empty
