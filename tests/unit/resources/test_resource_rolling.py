"""Rolling changes, one db host at a time: their order, and the checks before and after each."""

import itertools
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import repeat

import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, context

from kbpg.cluster.assessment.queries import PostgresFact, PostgresStatus, ReplicationConnection
from kbpg.cluster.client_pause import PauseOptions
from kbpg.cluster.restart import RewindRunningFact
from kbpg.cluster.subtransactions import overflowed_fact
from kbpg.cluster.switchover import SwitchoverResult
from kbpg.common.errors import ConnectionLost, HostError, NotConverged
from kbpg.engine.facts import Fact, Facts, FactStore, NotKnown
from kbpg.engine.model import Impact, Runtime
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import parse
from kbpg.services.consensus import consensus_store
from kbpg.services.host_probes import ProbesFact
from kbpg.services.node_work import NodeWorkFact
from kbpg.services.patroni import ConfigFact, NodeFact, NodeStatus, StreamingReplica
from kbpg.services.quorum import ConsensusMember
from kbpg.services.raft import RaftFact
from kbpg.services.sessions import Backend
from kbpg.steps.resources import rolling
from kbpg.steps.resources.parameter_recovery import unapplied_parameters_fact
from kbpg.steps.resources.patroni import PrimarySettings
from kbpg.steps.resources.rolling import OneNodeAtATime, RestartOrder

CONTEXT = context()
NODE = NodeFact(8008)
MEMBER_DISK = consensus_store(CONTEXT).disk_fact()
POSTGRES = PostgresFact(CONTEXT.superuser_login())
REWIND_RUNNING = RewindRunningFact()
RAFT = RaftFact(7000, CREDENTIALS.raft_password)
MEMBERS = {f"db-{number}": f"192.0.2.{number}:7000" for number in (1, 2, 3)}


@dataclass
class Cluster:
    """A cluster that is healthy until a test changes it."""

    leader: str | None = "db-1"
    silent: set[str] = field(default_factory=set)
    lagging: set[str] = field(default_factory=set)
    no_quorum: set[str] = field(default_factory=set)
    no_raft: set[str] = field(default_factory=set)
    cut: set[tuple[str, str]] = field(default_factory=set)
    uncounted: set[str] = field(default_factory=set)
    stalled: set[str] = field(default_factory=set)
    vanished: set[str] = field(default_factory=set)
    """Replicas that do not respond, while the primary still lists their connection."""

    def knowledge(self) -> FactStore:
        found = FactStore()
        for name in DATABASES:
            found.put(name, {NODE.key: self._node(name), RAFT.key: self._raft(name)})
            lags = tuple(
                ReplicationConnection(each, "streaming", "quorum", 8192, 60.0) for each in self.stalled
            )
            found.put(name, {POSTGRES.key: PostgresStatus(name != self.leader, "16", True, followers=lags)})
        return found

    def _node(self, name: str) -> NodeStatus | NotKnown:
        if name in self.silent | self.vanished:
            return NotKnown("no answer")
        leads = name == self.leader
        replicas = tuple(
            StreamingReplica(
                other,
                "catchup" if other in self.lagging else "streaming",
                "async" if other in self.uncounted else "quorum",
            )
            for other in DATABASES
            if other not in {name, *self.silent}
        )
        plain = NodeStatus("running", "replica", 1, "4.1.5", "7", False, False, True, ())
        return replace(plain, role="primary", receiving=False, replicas=replicas) if leads else plain

    def _raft(self, name: str) -> ConsensusMember | NotKnown:
        if name in self.no_raft:
            return NotKnown("does not answer")
        partners = {
            address: other not in self.no_raft and (name, other) not in self.cut
            for other, address in MEMBERS.items()
            if other != name
        }
        return ConsensusMember(None, name not in self.no_quorum, 1, 1, 1, partners)


def waves(impacts: Mapping[str, Impact], cluster: Cluster | None = None, settings: str = "") -> list[str]:
    rollout = OneNodeAtATime(context(settings))
    found = rollout.plan_batches(impacts, Facts((cluster or Cluster()).knowledge(), "cluster"))
    assert all(len(wave) == 1 for wave in found)
    return [wave[0] for wave in found]


@pytest.mark.parametrize("leader", DATABASES)
def test_replicas_first_and_the_primary_last(leader: str) -> None:
    order = waves(dict.fromkeys(DATABASES, Impact.RESTART), Cluster(leader=leader))
    assert order == [*(name for name in DATABASES if name != leader), leader]


def test_changes_without_a_restart_come_first() -> None:
    impacts = {"db-1": Impact.NONE, "db-2": Impact.RESTART, "db-3": Impact.RELOAD}
    assert waves(impacts, Cluster(leader="db-3")) == ["db-1", "db-3", "db-2"]
    assert waves({"db-1": Impact.SWITCHOVER, "db-2": Impact.RESTART}) == ["db-2", "db-1"]


def test_first_start_is_ordered_by_address_as_text() -> None:
    """A Raft member dials those whose address and port sort before its own: ".100:" before ".10:" before ".9:"."""
    hosts = "db:\n" + "".join(
        f"  - {{name: n{number}, address: 192.0.2.{number}}}\n" for number in (9, 10, 100)
    )
    inventory = parse(f"cluster: {{name: kb}}\n{hosts}proxies:\n  - {{name: p, address: 192.0.2.50}}\n", "i")
    rollout = OneNodeAtATime(replace(context(), inventory=inventory))
    found = rollout.plan_batches(
        dict.fromkeys(("n9", "n10", "n100"), Impact.NONE), Facts(FactStore(), "cluster")
    )
    assert found == [["n100"], ["n10"], ["n9"]]


# --- before ------------------------------------------------------------------------------------------


@dataclass
class Watched:
    """A rollout on a cluster that may change at every poll."""

    looks: Iterator[Cluster]
    switched: list[str] = field(default_factory=list)
    looked: int = 0
    rewinding: Iterator[bool] = field(default_factory=lambda: iter(()))
    streams: bool = False
    overflowed: Sequence[Backend] | NotKnown = ()

    def __post_init__(self) -> None:
        self.knowledge = FactStore()
        self.hosts = {name: FakeHost(name) for name in DATABASES}

    def look(self, wanted: Mapping[str, Sequence[Fact[object]]]) -> None:
        self.looked += 1
        if REWIND_RUNNING.key in {fact.key for facts in wanted.values() for fact in facts}:
            self.mended(*wanted)
            return
        assert set(wanted) == set(DATABASES)
        assert {fact for facts in wanted.values() for fact in facts} <= {NODE, RAFT, POSTGRES, MEMBER_DISK}
        found = next(self.looks).knowledge()
        for name in DATABASES:
            self.knowledge.put(name, {fact.key: _answer(found, name, fact) for fact in wanted[name]})

    def mended(self, host: str) -> None:
        """Set whether Patroni is rewinding or cloning the replica that is to be restarted."""
        node = NodeStatus("running", "replica", 1, "4.1.5", "7", False, False, self.streams, ())
        self.knowledge.put(host, {NODE.key: node, REWIND_RUNNING.key: next(self.rewinding, False)})

    def runtime(self, place: str) -> Runtime:
        facts = Facts(self.knowledge, place)
        controller = FakeHost("controller")

        def refresh(wanted):
            if any(isinstance(fact, ProbesFact) for facts in wanted.values() for fact in facts):
                return  # see test_promises.py
            if all(set(facts) <= {NODE, NodeWorkFact()} for facts in wanted.values()):
                return  # no node makes progress
            if any(overflowed_fact(CONTEXT) in facts for facts in wanted.values()):
                self.knowledge.put(*wanted, {overflowed_fact(CONTEXT).key: self.overflowed})
            elif wanted != {place: (unapplied_parameters_fact(CONTEXT),)}:
                self.look(wanted)

        return Runtime(place, self.hosts, controller, CONTEXT, facts, refresh, lambda text: None)


def _answer(found: FactStore, host: str, fact: Fact[object]) -> object:
    try:
        return found.get(host, fact.key)
    except NotKnown as silence:
        return silence


@pytest.fixture
def switched(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> list[str]:
    """The hosts from which a switchover was requested."""
    left: list[str] = []

    def leave(runtime: Runtime, *, leaving: str, pause_options: PauseOptions) -> SwitchoverResult:
        assert pause_options.lenient
        left.append(" without ".join((leaving, *pause_options.without)))
        return SwitchoverResult(leaving, "db-2")

    monkeypatch.setattr(rolling, "switchover", leave)
    return left


def before(cluster: Cluster, place: str, impact: Impact = Impact.RESTART) -> Watched:
    watched = Watched(iter([cluster]))
    OneNodeAtATime(CONTEXT).before_change(watched.runtime(place), impact)
    return watched


def test_replica_of_a_healthy_cluster_may_restart(switched: list[str]) -> None:
    assert before(Cluster(), "db-2").looked == 1
    assert switched == []


BATCH = Backend(77, "kb_app", "keybuzz", "batch", "active", "2026-01-01 00:00:00+00", 300)


@pytest.mark.parametrize(
    ("place", "impact", "overflowed", "warns"),
    [
        ("db-2", Impact.RESTART, (BATCH,), True),
        ("db-2", Impact.RESTART, (), False),
        ("db-2", Impact.RESTART, NotKnown("no answer"), False),
        ("db-2", Impact.RELOAD, (BATCH,), False),
        ("db-1", Impact.RESTART, (BATCH,), False),
    ],
)
def test_a_replicas_restart_warns_of_many_subtransactions(switched, place, impact, overflowed, warns) -> None:
    printed: list[str] = []
    runtime = Watched(iter([Cluster()]), overflowed=overflowed).runtime(place)
    OneNodeAtATime(CONTEXT).before_change(replace(runtime, report=printed.append), impact)
    printed = [line for line in printed if not line.startswith("not verified")]
    assert bool(printed) is warns
    if warns:
        assert "64 subtransactions on db-1: pid 77 (kb_app" in printed[0]
        assert "psql --host db-1 -c" in printed[1]


def test_primary_restarts_after_a_switchover(switched: list[str]) -> None:
    before(Cluster(leader="db-3"), "db-3", Impact.SWITCHOVER)
    assert switched == ["db-3"]


def test_proxies_excluded_from_a_restart_are_excluded_from_its_switchover(
    switched: list[str],
) -> None:
    watched = Restarting(iter([Cluster()] * 2))
    pause_options = PauseOptions(lenient=True, without=("px-2",))
    RestartOrder(CONTEXT, pause_options).before_change(watched.runtime("db-1"), Impact.SWITCHOVER)
    assert switched == ["db-1 without px-2"]


@pytest.mark.parametrize("impact", [Impact.NONE, Impact.RELOAD])
def test_change_without_a_restart_skips_the_checks(impact: Impact, switched: list[str]) -> None:
    assert before(Cluster(leader=None, no_quorum=set(DATABASES)), "db-1", impact).looked == 0
    assert switched == []


REFUSED = [
    (Cluster(leader=None), "db-2", "there is no primary"),
    (Cluster(lagging={"db-3"}), "db-2", "db-3 is not streaming"),
    (Cluster(silent={"db-3"}), "db-2", "db-3 is not streaming"),
    (Cluster(vanished={"db-3"}), "db-2", "db-3 is not streaming"),
    (Cluster(lagging={"db-3"}), "db-1", "db-3 is not streaming"),
    (Cluster(no_quorum={"db-3"}), "db-2", "Raft on db-3 has no quorum"),
    (Cluster(no_quorum={"db-1"}), "db-2", "Raft on db-1 has no quorum"),
    (Cluster(no_raft={"db-3"}), "db-2", "db-3 is not responding: does not answer"),
    (Cluster(cut={("db-1", "db-3")}), "db-2", "db-1 cannot reach Raft member 192.0.2.3:7000"),
]


@pytest.mark.parametrize(("cluster", "place", "why"), REFUSED, ids=lambda value: str(value)[:40])
def test_restart_is_refused_while_another_node_is_unhealthy(
    cluster: Cluster, place: str, why: str, switched: list[str]
) -> None:
    with pytest.raises(NotConverged, match=f"cannot restart this node safely: .*{why}") as caught:
        before(cluster, place)
    assert caught.value.hint == "repair the other nodes first: kbpg diagnose"
    assert switched == []


def test_new_nodes_must_stream_before_a_running_node_restarts(switched: list[str]) -> None:
    """Three hosts become five: the new ones have to clone first."""
    new = Cluster(silent={"db-3"}, no_raft={"db-3"})
    impacts = {"db-1": Impact.RESTART, "db-2": Impact.RESTART, "db-3": Impact.NONE}
    rollout = OneNodeAtATime(CONTEXT)
    assert rollout.plan_batches(impacts, Facts(new.knowledge(), "cluster")) == [["db-3"], ["db-2"], ["db-1"]]
    watched = Watched(iter([new, Cluster(lagging={"db-3"}), Cluster()]))
    rollout.before_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked == 3
    # The second wait is not extended, because the node is no longer cloning
    with pytest.raises(NotConverged, match="db-3 is not streaming"):
        rollout.before_change(Watched(iter([new])).runtime("db-1"), Impact.RESTART)


def test_wait_for_new_nodes_times_out(switched: list[str], clock: Clock) -> None:
    new = Cluster(lagging={"db-3"})
    rollout = OneNodeAtATime(CONTEXT)
    silent = Cluster(silent={"db-3"}).knowledge()
    rollout.plan_batches({"db-2": Impact.RESTART, "db-3": Impact.NONE}, Facts(silent, "cluster"))
    watched = Watched(iter([new] * 10_000))
    with pytest.raises(NotConverged, match="cannot restart this node safely: db-3 is not streaming"):
        rollout.before_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked > 1


def test_replica_that_is_not_streaming_restarts_first() -> None:
    """For example, its address has changed. No other node can be restarted until it is back."""
    moved = Cluster(silent={"db-3"})
    assert waves(dict.fromkeys(DATABASES, Impact.RESTART), moved) == ["db-3", "db-2", "db-1"]


def test_raft_member_outside_the_inventory_is_reported_with_a_hint(
    switched: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    ghostly = {**MEMBERS, "gone": "192.0.2.9:7000"}
    monkeypatch.setattr(f"{__name__}.MEMBERS", ghostly)
    cut = Cluster(cut={(name, "gone") for name in DATABASES})
    with pytest.raises(
        NotConverged,
        match=r"192\.0\.2\.9:7000, which is not in the inventory .*kbpg consensus remove-member 192",
    ):
        before(cut, "db-2")


SICK = Cluster(silent={"db-2"}, no_quorum={"db-2"}, cut={("db-1", "db-2"), ("db-3", "db-2")})


def test_unhealthy_node_itself_may_restart(switched: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kbpg.cluster.restart.REWIND_IDLE_SECONDS", 0.0)
    assert before(SICK, "db-2").looked == 2


def test_restart_waits_for_pg_rewind(
    switched: list[str], monkeypatch: pytest.MonkeyPatch, clock: Clock
) -> None:
    """An interrupted pg_rewind leaves a data directory from which PostgreSQL cannot start."""
    monkeypatch.setattr("kbpg.cluster.restart.REWIND_IDLE_SECONDS", 0.0)
    watched = Watched(iter([SICK]), rewinding=iter([True, True, False]))
    OneNodeAtATime(CONTEXT).before_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked == 4
    watched = Watched(iter([SICK]), rewinding=itertools.repeat(True))
    with pytest.raises(NotConverged, match="cannot restart db-2: Patroni is still running pg_rewind"):
        OneNodeAtATime(CONTEXT).before_change(watched.runtime("db-2"), Impact.RESTART)


def test_wait_for_pg_rewind_ends_once_the_replica_streams(switched: list[str]) -> None:
    watched = Watched(iter([SICK]), rewinding=iter([True]), streams=True)
    OneNodeAtATime(CONTEXT).before_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked == 2


@pytest.mark.external
def test_rewind_check_finds_pg_rewind_but_not_itself() -> None:
    with subprocess.Popen(["sh", "-c", "read -r line", "pg_rewind"], stdin=subprocess.PIPE) as program:
        with subprocess.Popen(["sh", "-c", REWIND_RUNNING.script], stdout=subprocess.PIPE, text=True) as look:
            seen, _ = look.communicate()
        program.communicate(b"\n")
    assert f"/proc/{program.pid}/" in seen
    assert f"/proc/{look.pid}/" not in seen
    assert REWIND_RUNNING.parse(Output(0, seen))
    assert not REWIND_RUNNING.parse(Output(0, ""))


def test_restart_waits_for_a_synchronous_standby(switched: list[str]) -> None:
    watched = Watched(iter([Cluster(uncounted={"db-3"}), Cluster(uncounted={"db-3"}), Cluster()]))
    OneNodeAtATime(CONTEXT).before_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked == 3


@pytest.mark.parametrize(
    ("cluster", "why", "seconds"),
    [
        (Cluster(uncounted={"db-3"}), "db-3 is not synchronous yet", 20),
        (Cluster(uncounted={"db-2", "db-3"}), "no synchronous standby is streaming", 20),
        (Cluster(stalled={"db-3"}), "db-3 is lagging", 120),
        (Cluster(uncounted={"db-3"}, no_quorum={"db-3"}), "has no quorum", 0),
    ],
)
def test_restart_is_refused_once_a_problem_has_had_time_to_settle(
    cluster: Cluster, why: str, seconds: int, clock: Clock
) -> None:
    with pytest.raises(NotConverged, match=f"cannot restart this node safely: .*{why}"):
        OneNodeAtATime(CONTEXT).before_change(Watched(repeat(cluster)).runtime("db-2"), Impact.RESTART)
    assert clock.now == pytest.approx(seconds, abs=1)


def test_stalled_replicas_restart_first_and_do_not_block_each_other(switched: list[str]) -> None:
    assert waves(dict.fromkeys(DATABASES, Impact.RESTART), Cluster(stalled={"db-3"})) == [
        "db-3",
        "db-2",
        "db-1",
    ]
    watched = Watched(iter([Cluster(stalled={"db-2", "db-3"}), Cluster(stalled={"db-3"})]))
    OneNodeAtATime(CONTEXT).before_change(watched.runtime("db-2"), Impact.RESTART)
    OneNodeAtATime(CONTEXT).after_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked == 2


def test_restarted_replica_need_not_be_synchronous(switched: list[str]) -> None:
    assert before(Cluster(uncounted={"db-2"}), "db-2").looked == 1


# --- after -------------------------------------------------------------------------------------------


def test_after_a_restart_the_cluster_is_waited_for(switched: list[str]) -> None:
    on_its_way = [
        Cluster(silent={"db-2"}, no_raft={"db-2"}),
        Cluster(lagging={"db-2"}),
        Cluster(cut={("db-2", "db-3")}),
    ]
    watched = Watched(iter([*on_its_way, Cluster()]))
    OneNodeAtATime(CONTEXT).after_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked == 4


def test_cluster_that_stays_unhealthy_times_out(switched: list[str], clock: Clock) -> None:
    watched = Watched(iter([Cluster(lagging={"db-2"})] * 1000))
    with pytest.raises(
        NotConverged,
        match=r"timed out after \d+ s waiting for the cluster to be healthy: db-2 is not streaming",
    ):
        OneNodeAtATime(CONTEXT).after_change(watched.runtime("db-2"), Impact.RESTART)


def test_after_a_start_the_raft_port_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    watched = Watched(iter([]))
    host = watched.hosts["db-2"]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        dialled: list[int] = []

        class Late(dict[tuple[str, int], tuple[str, int]]):
            """The port opens at the third attempt."""

            def get(self, key: object, default: object = None) -> object:  # type: ignore[override]
                dialled.append(1)
                return listener.getsockname() if len(dialled) == 3 and key == (host.address, 7000) else None

        host.services = Late()
        OneNodeAtATime(CONTEXT).after_change(watched.runtime("db-2"), Impact.NONE)
        assert len(dialled) == 3
    assert watched.looked == 0


def test_a_node_that_does_not_listen_is_left_to_the_probe_that_follows(
    clock: Clock,
) -> None:
    watched = Watched(iter([]))
    OneNodeAtATime(CONTEXT).after_change(watched.runtime("db-2"), Impact.NONE)
    assert watched.looked == 0


# --- restarts for parameters -------------------------------------------------------------------------

CONFIG = ConfigFact(8008)
SETTINGS = PrimarySettings(CONTEXT).settings
SHRINKS, GROWS = ("max_connections", "250"), ("max_wal_senders", "5")
"""The primary's running values, while 200 and 10 are configured."""


def bounded(cluster: Cluster, *settings: tuple[str, str]) -> FactStore:
    found = cluster.knowledge()
    config = {"postgresql": {"parameters": {"max_connections": 200, "max_wal_senders": 10}}}
    for name in DATABASES:
        found.put(name, {CONFIG.key: config, SETTINGS.key: settings if name == cluster.leader else ()})
    return found


@pytest.mark.parametrize(
    ("settings", "order"),
    [
        ((GROWS,), ["db-1", "db-3", "db-2"]),
        ((("max_connections", "200"),), ["db-1", "db-3", "db-2"]),
        ((SHRINKS,), ["db-2", "db-1", "db-3"]),
        ((SHRINKS, GROWS), ["db-1", "db-3", "db-2", "db-1", "db-3"]),
    ],
)
def test_restart_order_depends_on_whether_limits_are_raised_or_lowered(
    settings: tuple[tuple[str, str], ...], order: list[str]
) -> None:
    facts = Facts(bounded(Cluster(leader="db-2"), *settings), "cluster")
    found = RestartOrder(CONTEXT).plan_batches(dict.fromkeys(DATABASES, Impact.RESTART), facts)
    assert [wave[0] for wave in found] == order


def test_primary_without_a_pending_restart_is_not_restarted() -> None:
    facts = Facts(bounded(Cluster(leader="db-2"), SHRINKS), "cluster")
    found = RestartOrder(CONTEXT).plan_batches(dict.fromkeys(("db-1", "db-3"), Impact.RESTART), facts)
    assert found == [["db-1"], ["db-3"]]


@dataclass
class Restarting(Watched):
    """The same, with the primary's running values."""

    settings: tuple[tuple[str, str], ...] = ()

    def look(self, wanted: Mapping[str, Sequence[Fact[object]]]) -> None:
        self.looked += 1
        found = bounded(next(self.looks), *self.settings)
        for name in DATABASES:
            answers = {fact.key: _answer(found, name, fact) for fact in (NODE, RAFT, CONFIG, SETTINGS)}
            self.knowledge.put(name, answers)


def test_lowering_a_limit_needs_no_switchover(switched: list[str]) -> None:
    watched = Restarting(iter([Cluster()]), settings=(SHRINKS,))
    RestartOrder(CONTEXT).before_change(watched.runtime("db-1"), Impact.RESTART)
    assert switched == []


def test_old_primary_must_stream_before_it_is_restarted(switched: list[str]) -> None:
    after = [Cluster(leader="db-2", silent={"db-1"}), Cluster(leader="db-2", lagging={"db-1"})]
    watched = Restarting(iter([Cluster(), *after, Cluster(leader="db-2")]), settings=(GROWS,))
    RestartOrder(CONTEXT).before_change(watched.runtime("db-1"), Impact.SWITCHOVER)
    assert (switched, watched.looked) == (["db-1"], 4)


def test_old_primary_that_does_not_rejoin_is_not_restarted(switched: list[str], clock: Clock) -> None:
    away = [Cluster(leader="db-2", silent={"db-1"})] * 1000
    watched = Restarting(iter([Cluster(), *away]), settings=(GROWS,))
    with pytest.raises(
        NotConverged,
        match=r"timed out after \d+ s waiting for the cluster to be healthy: db-1 is not streaming",
    ):
        RestartOrder(CONTEXT).before_change(watched.runtime("db-1"), Impact.SWITCHOVER)


def test_a_host_that_is_lost_is_not_waited_for() -> None:
    watched = Watched(iter([]))

    class Lost(FakeHost):
        def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
            raise HostError("db-2", "the connection is lost")

    watched.hosts["db-2"] = Lost("db-2")
    with pytest.raises(HostError, match="the connection is lost"):
        OneNodeAtATime(CONTEXT).after_change(watched.runtime("db-2"), Impact.NONE)


def test_lost_connection_is_reported_instead_of_its_symptom(switched: list[str]) -> None:
    """The run continues with another host, where a node that is unreachable would appear not to be streaming."""
    watched = Watched(iter([Cluster(silent={"db-3"})]))
    watched.hosts["db-3"].ended = ConnectionLost("db-3", "the SSH connection was lost")
    with pytest.raises(ConnectionLost):
        OneNodeAtATime(CONTEXT).before_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked == 1


def test_lost_connection_ends_the_wait_for_the_cluster(switched: list[str]) -> None:
    watched = Watched(iter([Cluster(silent={"db-3"})] * 2))
    watched.hosts["db-3"].ended = ConnectionLost("db-3", "the SSH connection was lost")
    with pytest.raises(ConnectionLost):
        OneNodeAtATime(CONTEXT).after_change(watched.runtime("db-2"), Impact.RESTART)
    assert watched.looked == 1
