"""How query results are combined into the cluster status, and which source is trusted for what."""

import dataclasses
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.fakes.small_cluster import context

from kbpg.cluster.assessment.queries import PortFact, PostgresStatus, ReplicationConnection
from kbpg.cluster.assessment.rules import saturated_pools
from kbpg.cluster.assessment.state import PoolStatus
from kbpg.common.errors import Unreachable
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore, FactTimeout, LoginRejected, NotKnown
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.health import status
from kbpg.health.status import ClusterStatus, build_status, status_queries
from kbpg.services.haproxy import Server
from kbpg.services.patroni import Member, NodeStatus, StreamingReplica
from kbpg.services.pgbouncer import PgBouncerStatus
from kbpg.services.quorum import ConsensusMember
from kbpg.services.raft import POLL_INTERVAL

SILENT = FactTimeout("no response within 2 s")
REFUSED = NotKnown("no response from port 8008 (connection refused)")
UNASKED = NotKnown("was not queried")
RAFT = [f"192.0.2.{number}:7000" for number in (1, 2, 3)]


def node(role: str, **more: Any) -> NodeStatus:
    known: dict[str, Any] = {
        "state": "running",
        "role": role,
        "timeline": 3,
        "version": "4.1.5",
        "system_identifier": "1",
        "pending_restart": False,
        "paused": False,
        "receiving": role == "replica",
        "replicas": (),
    }
    return NodeStatus(**{**known, **more})


def followers(*lags: tuple[int | None, float | None]) -> tuple[ReplicationConnection, ...]:
    return tuple(
        ReplicationConnection(f"db-{number}", "streaming", "quorum", *lag)
        for number, lag in enumerate(lags, start=2)
    )


def raft(term: int = 7, leader: str | None = RAFT[0], quorum: bool = True, **apart: bool) -> ConsensusMember:
    partners = {RAFT[1]: apart.get("second", True), RAFT[2]: apart.get("third", True)}
    return ConsensusMember(leader, quorum, term, 100, 10, partners)


POOLER = PgBouncerStatus(
    pools=(
        {
            "database": "keybuzz",
            "user": "kb_app",
            "cl_active": 4,
            "cl_waiting": 2,
            "sv_active": 3,
            "sv_idle": 1,
            "sv_used": 1,
            "maxwait": 2,
            "maxwait_us": 500_000,
        },
        {"database": "pgbouncer", "user": "pgbouncer", "cl_active": 1},
    ),
    databases=({"name": "keybuzz", "paused": 0},),
    version="1.24.1",
)
SERVERS = (
    Server("primary", "db-1", "UP", "L7OK"),
    Server("primary", "db-2", "DOWN", "L7STS"),
    Server("replicas", "db-2", "UP", "L7OK"),
)


class QueryBatch:
    """The answers of a healthy cluster; a test replaces some."""

    def __init__(self, settings: str = "", missing: tuple[str, ...] = ()) -> None:
        self.context: Context = context(settings)
        self.ask = status_queries(self.context, missing)
        self.knowledge = FactStore()
        leading = PostgresStatus(False, "16.11", True, False, followers((0, None), (4096, 0.25)))
        replicas = tuple(StreamingReplica(name, "streaming", "quorum") for name in ("db-2", "db-3"))
        self.says("node", node("primary", replicas=replicas), node("replica"), node("replica"))
        self.says("cluster", VIEW, VIEW, VIEW)
        self.says("postgres", leading, *[PostgresStatus(True, "16.11", True)] * 2)
        self.says("member", raft(), raft(), raft())
        for name in ("px-1", "px-2"):
            self.put(name, haproxy_port=True, pgbouncer_port=True, haproxy=SERVERS, pooler=POOLER)

    def says(self, what: str, *answers: object) -> None:
        for number, answer in enumerate(answers, start=1):
            self.put(f"db-{number}", **{what: answer})

    def put(self, host: str, **answers: object) -> None:
        if isinstance(view := answers.get("member"), ConsensusMember):
            partners = {
                each: view.partners.get(each, True) for each in RAFT if each != RAFT[int(host[-1]) - 1]
            }
            answers["member"] = dataclasses.replace(view, partners=partners)
        facts = {name: getattr(self.ask, name) for name in answers}
        self.knowledge.put(host, {fact.key: answers[name] for name, fact in facts.items() if fact})

    def status(self, *lost: str) -> ClusterStatus:
        errors = {name: Unreachable(name, "no route to it") for name in lost}
        return build_status(self.context, Facts(self.knowledge, CLUSTER), self.ask, errors)


def test_a_healthy_cluster() -> None:
    status = QueryBatch().status()
    assert status.health.summary == "primary db-1, 2/2 replicas streaming, RPO 0"
    lags = [(member.lag_bytes, member.lag_seconds, member.sync) for member in status.health.state.members]
    assert lags == [(None, None, None), (0, 0.0, True), (4096, 0.25, True)]
    assert [member.postgresql for member in status.health.state.members] == ["16.11"] * 3
    (pool,) = status.health.state.proxies[0].pools or ()
    assert (pool.servers_active, pool.servers_idle, pool.max_wait_seconds) == (3, 2, 2.5)
    assert status.health.state.proxies[0].routes_to == ("db-1",)
    assert status.health.state.proxies[0].reads_from == ("db-2",)
    assert status.health.state.consensus is not None
    assert (
        status.health.state.consensus.leader,
        status.health.state.consensus.connected,
        status.health.state.consensus.missing,
    ) == ("db-1", 3, ())
    # Clients wait for longer than they should
    assert [problem.title for problem in status.health.listed_problems] == [
        "PgBouncer clients are waiting on px-1",
        "PgBouncer clients are waiting on px-2",
    ]


@pytest.mark.parametrize(("logins", "seconds", "is_saturated"), [(0, 2, True), (1, 2, False), (1, 6, True)])
def test_a_pool_gets_time_to_open_a_connection(logins, seconds, is_saturated):
    pool = PoolStatus("app", "app", 0, 1, 0, logins, seconds, servers_logging_in=logins)
    assert bool(saturated_pools(SimpleNamespace(pools=[pool]))) == is_saturated


def test_lag_is_taken_only_from_the_primary() -> None:
    answers = QueryBatch()
    stale = PostgresStatus(False, "16.11", True, False, followers((10**9, 99.0), (10**9, 99.0)))
    answers.put("db-3", postgres=stale)
    assert [member.lag_bytes for member in answers.status().health.state.members] == [None, 0, 4096]


def test_lag_and_sync_state_come_from_patroni_without_a_postgresql_login() -> None:
    answers = QueryBatch(missing=("POSTGRES_SUPERPASS",))
    replicas = (
        StreamingReplica("db-2", "streaming", "quorum"),
        StreamingReplica("db-3", "streaming", "async"),
    )
    answers.put("db-1", node=node("primary", replicas=replicas))
    answers.put("db-1", cluster=(Member("db-2", "replica", "streaming", "", 77),))
    status = answers.status()
    assert [(member.lag_bytes, member.sync) for member in status.health.state.members[1:]] == [
        (77, True),
        (None, False),
    ]
    assert status.health.state.rpo_zero is True
    assert status.health.state.accepts_writes
    assert status.notes


def test_replica_is_streaming_only_if_the_primary_reports_it() -> None:
    answers = QueryBatch()
    answers.put("db-1", node=node("primary", replicas=(StreamingReplica("db-2", "streaming", "quorum"),)))
    assert [member.state for member in answers.status().health.state.members] == [
        "running",
        "streaming",
        "running",
    ]


def test_a_renamed_host_has_the_lag_of_its_former_name() -> None:
    answers = QueryBatch()
    replicas = tuple(StreamingReplica(name, "streaming", "quorum") for name in ("old", "db-3"))
    answers.says("node", node("primary", replicas=replicas), node("replica", name="old"))
    lags = (
        ReplicationConnection("old", "streaming", "quorum", 77, 0.5),
        *followers((0, None), (4096, 0.25))[1:],
    )
    answers.put("db-1", postgres=PostgresStatus(False, "16.11", True, False, lags))
    renamed = answers.status().health.state.members[1]
    assert (renamed.name, renamed.state, renamed.lag_bytes, renamed.sync) == ("db-2", "streaming", 77, True)


def test_lag_in_seconds_is_unknown_if_behind_but_not_measured() -> None:
    answers = QueryBatch()
    answers.put(
        "db-1", postgres=PostgresStatus(False, "16.11", True, False, followers((8192, None), (0, None)))
    )
    assert [member.lag_seconds for member in answers.status().health.state.members] == [None, None, 0.0]


@pytest.mark.parametrize(
    ("leading", "title"),
    [
        (PostgresStatus(False, "16.11", False, False, followers((0, 0.0), (0, 0.0))), "RPO is not 0"),
        (PostgresStatus(False, "16.11", True, False, ()), "commits are blocked"),
    ],
)
def test_missing_synchronous_standby_is_reported(leading: PostgresStatus, title: str) -> None:
    answers = QueryBatch()
    answers.put("db-1", postgres=leading, node=node("primary"))
    assert title in [problem.title for problem in answers.status().health.listed_problems]


def test_no_primary_and_two_primaries_are_reported() -> None:
    answers = QueryBatch()
    answers.put("db-1", node=REFUSED)
    gone = answers.status()
    assert (gone.health.state.leader, gone.health.state.problem) == (None, "no node claims to be the primary")
    assert gone.health.state.members[0].problem == REFUSED.reason
    answers.says("node", node("primary"), node("master"), node("replica"))
    two = answers.status()
    assert (two.health.state.leader, two.health.state.problem) == (
        None,
        "db-1 and db-2 each claim to be the primary",
    )
    answers.says("node", REFUSED, REFUSED, REFUSED)
    assert answers.status().health.state.problem == "Patroni is not responding on any host"


def test_leader_with_crashed_postgresql_is_not_the_primary() -> None:
    answers = QueryBatch()
    answers.put("db-1", node=node("primary", state="crashed"))
    status = answers.status()
    assert (status.health.state.leader, status.health.state.members[0].role) == (None, "unknown")


@pytest.mark.parametrize(
    ("postgres", "serves"),
    [
        (NotKnown("port 5432: connection refused"), False),
        (SILENT, True),  # that node's Patroni has just queried it
        (PostgresStatus(True, "16.11", True), False),
        (LoginRejected("role does not exist"), True),
    ],
)
def test_whether_the_primary_accepts_writes(postgres: object, serves: bool) -> None:
    answers = QueryBatch()
    answers.put("db-1", postgres=postgres)
    assert answers.status().health.state.accepts_writes is serves


def test_postgresql_timeout_is_reported_as_not_responding() -> None:
    answers = QueryBatch()
    answers.put("db-1", postgres=SILENT)
    status = answers.status()
    assert status.health.state.members[0].answers is None
    assert (
        str(status.health.listed_problems[0])
        == "PostgreSQL on db-1 is not responding: no response within 2 s"
    )


NOWHERE = tuple(dataclasses.replace(server, status="DOWN") for server in SERVERS)
VIEW = (
    Member("db-1", "leader", "running", "", None),
    Member("db-2", "replica", "streaming", "", 0),
)


@pytest.mark.parametrize(
    ("said", "haproxy", "lost", "leader", "verdict"),
    [
        (SILENT, SERVERS, (), "db-1", "degraded"),
        (SILENT, SILENT, (), "db-1", "degraded"),  # according to the other members
        (SILENT, NOWHERE, (), None, "down"),  # their view is stale, and HAProxy's is current
        (REFUSED, SERVERS, (), None, "down"),
        (UNASKED, SERVERS, ("db-1",), "db-1", "degraded"),
        (UNASKED, SILENT, ("db-1",), None, "unknown"),
    ],
)
def test_other_nodes_identify_the_primary_when_it_times_out(
    said: object, haproxy: object, lost: tuple[str, ...], leader: str | None, verdict: str
) -> None:
    answers = QueryBatch()
    answers.says("cluster", said, VIEW, VIEW)
    answers.put("db-1", node=said, postgres=said, member=said)
    for name in ("px-1", "px-2"):
        answers.put(name, haproxy=haproxy)
    status = answers.status(*lost)
    assert (status.health.state.leader, status.health.verdict, status.health.state.accepts_writes) == (
        leader,
        verdict,
        leader is not None,
    )
    if leader:
        assert status.health.summary == "reported primary db-1, 2/2 replicas streaming"


class Dialled:
    """A host whose ports respond with an error."""

    def __init__(self, error: OSError) -> None:
        self._error = error

    def open_tcp(self, port: int, *, timeout: float) -> None:
        raise self._error


def test_port_timeout_is_not_treated_as_a_closed_port() -> None:
    assert PortFact(5432).fetch(cast("Reader", Dialled(ConnectionRefusedError()))) is False
    with pytest.raises(FactTimeout, match=r"no response within 1\.5 s"):
        PortFact(5432).fetch(cast("Reader", Dialled(TimeoutError())))
    answers = QueryBatch()
    answers.put("px-1", haproxy_port=SILENT)
    problem = answers.status().health.listed_problems[0]
    assert (problem.title, "1.5 s" in problem.detail) == ("HAProxy on px-1 is not responding", True)


def test_unreachable_host_is_reported_once() -> None:
    answers = QueryBatch()
    answers.says("member", raft(third=False), raft(), UNASKED)
    status = answers.status("db-3", "px-2")
    titles = [problem.title for problem in status.health.listed_problems if "clients" not in problem.title]
    assert titles == ["db-3 unreachable", "px-2 unreachable"]
    assert status.health.state.members[2].problem == "no route to it"
    assert status.health.state.consensus is not None
    assert status.health.state.consensus.missing == ("db-3",)


def test_raft_status_comes_from_the_leader_or_the_newest_member_with_a_quorum() -> None:
    answers = QueryBatch()
    isolated = raft(term=9, leader=None, quorum=False, second=False, third=False)
    answers.says("member", isolated, raft(term=8, leader=RAFT[1]), raft(term=8, leader=RAFT[1], third=False))
    found = answers.status().health.state.consensus
    assert found is not None
    assert (found.leader, found.quorum, found.term, found.isolated) == ("db-2", True, 8, ("db-1",))
    answers.says("member", SILENT, SILENT, raft(term=8, leader="192.0.2.99:7000"))
    found = answers.status().health.state.consensus
    assert found is not None
    assert (found.leader, found.members) == ("192.0.2.99:7000", 3)


@pytest.mark.parametrize(("is_paused", "paused"), [(True, 0), (False, 1)])
def test_a_paused_pgbouncer(is_paused: bool, paused: int) -> None:
    answers = QueryBatch()
    console = PgBouncerStatus(databases=({"name": "keybuzz", "paused": paused},), is_paused=is_paused)
    answers.put("px-1", pooler=console)
    status = answers.status()
    assert [proxy.paused for proxy in status.health.state.proxies] == [True, False]
    assert status.health.listed_problems[0].title == "PgBouncer on px-1 is paused"


def test_open_port_with_an_unresponsive_service_is_reported() -> None:
    answers = QueryBatch()
    answers.put("px-1", haproxy=SILENT, pooler=SILENT)
    titles = [problem.title for problem in answers.status().health.listed_problems]
    assert titles[:2] == ["HAProxy on px-1 is not responding", "PgBouncer on px-1 is not responding"]


def test_the_load_balancer_is_the_endpoint_where_there_is_one() -> None:
    answers = QueryBatch()
    answers.context = context("")
    endpoints = answers.status().endpoints
    assert endpoints is not None
    assert endpoints.addresses == ("192.0.2.11", "192.0.2.12")
    assert (endpoints.pooled, endpoints.direct, endpoints.read_only) == (6432, 5432, 5433)
    assert (endpoints.read_database, endpoints.fallback) == ("keybuzz_ro", "primary")
    cluster = answers.context.inventory.cluster.model_copy(update={"load_balancer": "pg.example.org"})
    inventory = answers.context.inventory.model_copy(update={"cluster": cluster})
    answers.context = dataclasses.replace(answers.context, inventory=inventory)
    endpoints = answers.status().endpoints
    assert endpoints is not None
    assert endpoints.addresses == ("pg.example.org",)


def test_status_contains_no_password() -> None:
    answers = QueryBatch()
    text = repr(answers.status())
    assert not [p for p in ("one-superuser", "five-pgbouncer", "six-raft") if p in text]


def test_raft_query_settles_well_within_the_status_deadline() -> None:
    """A member that is down is polled for as long as `settling` allows, and status has two seconds in total."""
    raft = QueryBatch().ask.member
    assert raft is not None
    assert raft.settling is not None
    assert raft.settling + POLL_INTERVAL < status.QUERY_DEADLINE / 2
