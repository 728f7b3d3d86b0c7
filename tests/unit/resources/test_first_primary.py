"""When a consensus store counts as lost, and which node may then become the primary."""

from dataclasses import replace

import pytest
from tests.fakes.small_cluster import DATABASES, context, hosts, knowing, looking

from kbpg.common.errors import Refused
from kbpg.services.consensus import consensus_store
from kbpg.services.data_directory import DataFact, DataState, ownership_record_path
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import host_paths
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.services.quorum import ConsensusMember
from kbpg.steps.resources import first_primary
from kbpg.steps.resources.wal_position import NO_DATA, WalPosition

PRIMARY = NodeStatus("running", "primary", 1, "4", "7", False, False, False, ())
BEHIND, AHEAD = WalPosition(2, 10, "7"), WalPosition(2, 20, "7")
NODE, DOWN = NodeFact(8008).key, "host is unreachable"


@pytest.mark.parametrize("store", ["raft", "etcd"])
@pytest.mark.parametrize(
    ("states", "problem"),
    [
        ("new new new", ""),
        ("stopped new new", ""),
        ("stopped stopped lost", ""),
        ("stopped down lost", ""),
        ("quorum lost lost", ""),
        ("stopped lost lost", "has lost its data on db-2, db-3"),
        ("down lost lost", "has lost its data on db-2, db-3"),
        ("stopped new lost", "has lost its data on db-3"),
        ("lost lost lost", "has lost its data on db-1, db-2, db-3"),
        ("empty empty stopped", "does not have the cluster's keys"),
        ("empty quorum quorum", ""),
    ],
)
def test_loss(store, states, problem):
    given = context(f"consensus: {store}\n")
    kind, paths = consensus_store(given), host_paths(given)

    def answers(state):
        member = ConsensusMember("x", True, 1, 1, 1, {}, has_keys=state == "quorum")
        return {
            DataFact(paths.data_mount).key: DataState("/data", state != "new", "16" * (state != "new")),
            FileFact(ownership_record_path(paths.base)).key: FileState("0:0", 0o600, "", "{}"),
            kind.data_fact().key: state not in ("new", "lost"),
            **({kind.status_fact().key: member} if state in ("quorum", "empty") else {}),
        }

    known = {n: answers(state) for n, state in zip(DATABASES, states.split(), strict=True) if state != "down"}
    loss = first_primary.StoreInspector(given).find_loss(knowing(known, "cluster"))
    assert str(loss or "").removeprefix(f"{kind.title} ") == problem


@pytest.fixture
def choose(monkeypatch):
    def run(*positions, primaries=(), without=()):
        found = dict(zip(DATABASES, positions, strict=True))
        monkeypatch.setattr(first_primary, "read_wal_positions", lambda runtime: found)
        connected = hosts([name for name in found if found[name] != DOWN])
        runtime = looking(connected, context(), lambda name: {NODE: PRIMARY} if name in primaries else {})
        return first_primary.choose_first_primary(runtime, without)

    return run


def test_the_running_primary_or_the_most_advanced_node_is_chosen(choose):
    assert choose(BEHIND, DOWN, BEHIND, primaries=["db-3"]) == "db-3"
    assert choose(BEHIND, AHEAD, NO_DATA) == "db-2"
    assert choose(WalPosition(1, 99, "7", was_primary=True), BEHIND, AHEAD) == "db-3"
    assert choose(AHEAD, replace(AHEAD, was_primary=True), AHEAD) == "db-2"
    assert choose(BEHIND, DOWN, AHEAD, without=["db-2"]) == "db-3"


@pytest.mark.parametrize(
    ("positions", "primaries", "message"),
    [
        ((BEHIND, DOWN, AHEAD), (), "db-2 may have commits"),
        ((NO_DATA, DOWN, NO_DATA), (), "db-2 may have commits"),
        ((BEHIND, AHEAD, "could not read"), (), "db-3 may have commits"),
        ((BEHIND, BEHIND, WalPosition(9, 9, "8")), (), "different system identifiers"),
        ((AHEAD,) * 3, ("db-1", "db-2"), "both running as the primary"),
    ],
)
def test_no_node_is_chosen_if_another_may_be_ahead(choose, positions, primaries, message):
    with pytest.raises(Refused, match=message):
        choose(*positions, primaries=primaries)


@pytest.mark.parametrize(
    ("command", "role", "stopped"),
    [("guard.py", "replica", []), ("patroni", "primary", ["db-3"]), ("patroni", "replica", [*DATABASES])],
)
def test_nodes_without_the_guard_are_stopped_unless_they_follow_a_primary(command, role, stopped):
    def answers(name):
        node = replace(PRIMARY, role=role if name == "db-1" else "replica", receiving=name == "db-2")
        return {NODE: node, DB_CONTAINERS.key: {"patroni": {"Config": {"Cmd": [command]}}}}

    runtime = looking(hosts(), context(), answers)
    assert first_primary._nodes_to_stop(runtime, [*DATABASES], ()) == stopped


@pytest.mark.parametrize(
    ("store", "patch", "warned"), [("raft", False, 1), ("raft", True, 0), ("etcd", False, 0)]
)
def test_plan_warns_about_unpatched_raft(store, patch, warned):
    given = context(
        f"consensus: {store}\nfailover: tolerant\nbuild: {{patch_patroni: {str(patch).lower()}}}\n"
    )
    assert len(first_primary.FirstPrimary(given).plan_notes(knowing({}, "cluster"))) == warned
