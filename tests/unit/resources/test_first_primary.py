"""When a consensus store counts as lost, and which node may then become the primary."""

from dataclasses import replace

import pytest
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.outage_hosts import UNMOUNTED, OutageHosts
from tests.fakes.small_cluster import DATABASES, context, hosts, knowing, looking

from kbpg.cluster.outage.permit import Permit
from kbpg.cluster.outage.state import WalPosition
from kbpg.common.errors import Refused
from kbpg.engine.context import SiblingCluster
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import Output
from kbpg.services.consensus import consensus_store
from kbpg.services.data_directory import DataFact, DataState, ownership_record_path
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.external_etcd import key_prefix
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import host_paths
from kbpg.services.node_roles import patroni_config_fact
from kbpg.services.patroni import ConfigFact, NoConfiguration, NodeFact, NodeStatus
from kbpg.services.quorum import ConsensusMember
from kbpg.services.store_loss import StoreInspector
from kbpg.steps.resources import first_primary
from kbpg.steps.resources.wal_position import NO_DATA

PRIMARY = NodeStatus("running", "primary", 1, "4", "7", False, False, False, ())
BEHIND, AHEAD = WalPosition(2, 10, "7"), WalPosition(2, 20, "7")
NODE, DOWN = NodeFact(8008).key, "host is unreachable"
ETCD = context("consensus: etcd\n")
CHOICE_FILE = host_paths(ETCD).first_primary_file
HAS_KEYS = {"quorum": True, "empty": False, "unreported": None}
"""The states in which a member responds."""


def store_facts(given, states):
    """Return the facts by host. `states` has one word for each db host."""
    store = consensus_store(given)
    paths = host_paths(given)

    def answers(state):
        member = ConsensusMember("x", True, 1, 1, 1, {}, has_keys=HAS_KEYS.get(state))
        return {
            DB_CONTAINERS.key: {},
            DataFact(paths.data_mount).key: DataState("/data", state != "new", "16" * (state != "new")),
            FileFact(ownership_record_path(paths.base)).key: FileState("0:0", 0o600, "", "{}"),
            store.data_fact().key: state not in ("new", "lost"),
            **({store.status_fact().key: member} if state in HAS_KEYS else {}),
        }

    return {n: answers(state) for n, state in zip(DATABASES, states.split(), strict=True) if state != "down"}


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
    loss = StoreInspector(given).find_loss(knowing(store_facts(given, states), "cluster"))
    assert str(loss or "").removeprefix(f"{consensus_store(given).title} ") == problem


@pytest.mark.parametrize(
    ("config", "empty"),
    [({"ttl": 10}, False), (NotKnown("timed out"), False), (NoConfiguration("HTTP 502"), True)],
    ids=["configured", "unresponsive", "not configured"],
)
def test_patroni_is_queried_if_the_members_do_not_report_their_keys(config, empty):
    known = store_facts(ETCD, "unreported unreported unreported")
    known["db-1"][ConfigFact(8008).key] = config
    assert bool(StoreInspector(ETCD).find_loss(knowing(known, "cluster"))) is empty


def test_a_responding_member_is_not_lost_although_its_directory_is_missing():
    known = store_facts(ETCD, "lost lost lost")
    for answers in known.values():
        answers[consensus_store(ETCD).status_fact().key] = ConsensusMember(None, False, 1, 1, 1, {})
    assert StoreInspector(ETCD).find_loss(knowing(known, "cluster")) is None


@pytest.mark.parametrize(
    ("states", "choice", "converged"),
    [
        ("quorum quorum quorum", "", True),
        ("empty empty empty", "", False),
        ("empty empty empty", "/another/cluster/", False),
        ("empty empty empty", key_prefix(ETCD.inventory), True),
        ("stopped lost lost", key_prefix(ETCD.inventory), False),
    ],
)
def test_a_choice_counts_only_for_its_cluster_and_without_old_members(states, choice, converged):
    known = store_facts(ETCD, states)
    if choice:
        known["db-2"][FileFact(CHOICE_FILE).key] = FileState("0:0", 0o600, "", choice)
    facts = knowing(known, "cluster")
    resource = first_primary.FirstPrimary(ETCD)
    assert (resource.have(facts) == resource.want(facts)) is converged


@pytest.fixture
def equal_positions(monkeypatch):
    monkeypatch.setattr(first_primary, "read_wal_positions", lambda _: dict.fromkeys(DATABASES, AHEAD))


def fix(states, limit=DATABASES):
    """Apply the resource while db-2 runs as the primary, and return the hosts that may take the lock."""
    limited = ETCD.limited_to(limit)
    known = store_facts(limited, states)
    known["db-2"][NODE] = PRIMARY
    connected = {name: with_docker(FakeHost(name), host_paths(ETCD).raft_dir) for name in known}
    runtime = looking(connected, limited, lambda name: known.get(name, {}))
    first_primary.FirstPrimary(limited).fix(runtime, None)
    return [name for name, host in connected.items() if CHOICE_FILE in host.files]


@pytest.mark.usefixtures("equal_positions")
@pytest.mark.parametrize(("states", "limit"), [("empty empty empty", "db-1"), ("lost stopped lost", "db-2")])
def test_a_limit_must_include_the_chosen_node_and_every_member_to_reset(states, limit):
    with pytest.raises(Refused, match="db-2 must be the primary"):
        fix(states, [limit])


@pytest.mark.usefixtures("equal_positions")
def test_every_host_must_be_reachable_but_not_within_the_limit():
    assert fix("empty empty empty", ["db-2"]) == ["db-2"]
    with pytest.raises(Refused, match="db-1 may have commits") as caught:
        fix("down lost lost")
    assert caught.value.hint.startswith("bring db-1 back")
    assert caught.value.hint.endswith("kbpg consensus rebuild --without db-1")


@pytest.fixture
def choose(monkeypatch):
    def run(*positions, primaries=(), without=(), writable=(), followers=()):
        cluster = OutageHosts()
        cluster.set_members(has_keys=False)
        cluster.set_positions(dict(zip(DATABASES, positions, strict=True)))
        for name in primaries:
            cluster.set_status(name, role="primary")
        for name in followers:
            cluster.stream(name, f"192.0.2.{(*primaries, *writable)[0][-1]}")
        for name in writable:
            cluster.hang_patroni(name)
            cluster.accept_writes(name)
        monkeypatch.setattr(first_primary, "read_wal_positions", lambda runtime: cluster.positions)
        return first_primary.choose_first_primary(cluster.runtime(), without).node

    return run


def test_the_running_primary_or_the_most_advanced_node_is_chosen(choose):
    assert choose(AHEAD, BEHIND, BEHIND, primaries=["db-3"]) == "db-3"
    assert choose(BEHIND, UNMOUNTED, BEHIND, primaries=["db-3"], followers=["db-1"]) == "db-3"
    assert choose(*[WalPosition(4, 9, "7")] * 2, "could not read", primaries=["db-3"]) == "db-3"
    assert choose(BEHIND, AHEAD, NO_DATA) == "db-2"
    assert choose(NO_DATA, "could not read", NO_DATA) == "db-2"
    assert choose(WalPosition(1, 99, "7", was_primary=True), BEHIND, AHEAD, without=["db-1"]) == "db-3"
    assert choose(AHEAD, replace(AHEAD, was_primary=True), AHEAD) == "db-2"
    assert choose(BEHIND, DOWN, AHEAD, without=["db-2"]) == "db-3"


@pytest.mark.parametrize(
    ("positions", "primaries", "message"),
    [
        ((BEHIND, DOWN, AHEAD), (), "db-2 may have commits"),
        ((UNMOUNTED, UNMOUNTED, BEHIND), (), "db-1, db-2 may have commits"),
        ((BEHIND, AHEAD, "could not read"), (), "db-3 may have commits"),
        ((BEHIND, BEHIND, WalPosition(9, 9, "8")), (), "different clusters"),
        ((AHEAD,) * 3, ("db-1", "db-2"), "db-1 and db-2 are primaries"),
        ((BEHIND, DOWN, BEHIND), ("db-3",), "db-2 may have commits"),
        ((UNMOUNTED, UNMOUNTED, BEHIND), ("db-3",), "db-1, db-2 may have commits"),
        ((WalPosition(1, 99, "7"), BEHIND, AHEAD), (), "db-1 may have commits"),
    ],
)
def test_no_node_is_chosen_if_another_may_be_ahead(choose, positions, primaries, message):
    with pytest.raises(Refused, match=message):
        choose(*positions, primaries=primaries)


@pytest.mark.parametrize(
    ("positions", "advice"),
    [
        ((NO_DATA, DOWN, NO_DATA), "bring db-2 back"),
        ((UNMOUNTED, NO_DATA, NO_DATA), "mount the volume on db-1"),
    ],
)
def test_no_empty_node_is_chosen_if_another_may_have_data(choose, positions, advice):
    with pytest.raises(Refused, match="no node has readable data") as caught:
        choose(*positions)
    assert caught.value.hint.startswith(advice)


def test_a_running_primary_is_not_chosen_over_replicas_on_a_later_timeline(choose):
    positions = WalPosition(4, 900, "7"), WalPosition(5, 600, "7"), WalPosition(5, 600, "7")
    with pytest.raises(Refused, match="db-2, db-3 may have commits") as caught:
        choose(*positions, primaries=["db-1"])
    assert caught.value.hint.startswith("stop the patroni container on db-1, whose timeline is older")
    assert choose(*positions, primaries=["db-1"], without=["db-2", "db-3"]) == "db-1"


def test_no_consent_chooses_a_node_next_to_a_primary_without_patroni(choose):
    with pytest.raises(Refused, match="db-1 accepts writes, but its Patroni is not responding"):
        choose(BEHIND, AHEAD, AHEAD, writable=["db-1"], without=DATABASES)


def test_missing_data_is_given_up_by_the_printed_options(choose):
    with pytest.raises(Refused) as caught:
        choose(UNMOUNTED, UNMOUNTED, BEHIND, without=["db-1"])
    assert caught.value.detail[-2] == "db-2: unlock the volume if it is encrypted, and mount it:"
    assert "mount /data" in caught.value.detail[-1]
    assert caught.value.hint.endswith("kbpg consensus rebuild --without db-1 --without db-2")
    assert choose(UNMOUNTED, UNMOUNTED, BEHIND, without=["db-1", "db-2"]) == "db-3"
    assert choose(UNMOUNTED, UNMOUNTED, "could not read", without=["db-1", "db-2"]) == "db-3"
    with pytest.raises(Refused, match="no node has readable data"):
        choose(UNMOUNTED, UNMOUNTED, UNMOUNTED, without=DATABASES)


@pytest.mark.usefixtures("equal_positions")
def test_no_node_is_chosen_while_the_inventory_lacks_a_db_host():
    def choose_with(hba_rule):
        config = FileState("0:0", 0o600, "", f"scope: {ETCD.inventory.cluster.name}\n{hba_rule}")
        known = {"db-1": {NODE: PRIMARY, patroni_config_fact(ETCD).key: config}}
        return first_primary.choose_first_primary(
            looking(hosts(), ETCD, lambda name: known.get(name, {}))
        ).node

    assert choose_with("host all replicator,rewind_user 192.0.2.99/32 reject") == "db-1"  # a former proxy
    with pytest.raises(Refused, match=r"the inventory lacks the db host 192\.0\.2\.99"):
        choose_with("host replication replicator 192.0.2.99/32 scram-sha-256")


@pytest.mark.parametrize(
    ("reset", "sibling", "status"),
    [
        (False, None, "running"),
        (True, None, "exited"),
        (True, SiblingCluster(frozenset({"db-1"}), 17, serves_clients=False), "running"),
    ],
    ids=["no reset", "a later step starts it", "no step starts it"],
)
def test_patroni_is_stopped_only_for_a_reset_of_its_raft_log(reset, sibling, status):
    given = replace(context("consensus: raft\n"), sibling=sibling)
    has_log = {type(consensus_store(given).data_fact()): lambda *_: Output(0, "")}
    host = with_docker(FakeHost("db-1", answers=has_log), host_paths(given).raft_dir)
    host.programs["test"] = lambda host, argv, _: Output(int(argv[1] not in host.directories), "")
    host.containers["patroni"] = {"State": {"Status": "running"}, "Config": {"Cmd": ["guard.py"]}}
    runtime = looking({"db-1": host}, given, lambda _: {DB_CONTAINERS.key: host.containers})
    first_primary.prepare_empty_store(runtime, Permit(("db-1",)), reset=reset)
    assert host.containers["patroni"]["State"]["Status"] == status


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
