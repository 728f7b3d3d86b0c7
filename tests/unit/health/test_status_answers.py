"""How the answers of one pass become a status: who is believed about what."""

from __future__ import annotations

import dataclasses
from typing import Any, cast

import pytest
from tests.worlds.small_cluster import context

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore, FactTimeout, NotKnown
from kbpg.engine.model import CLUSTER
from kbpg.errors import Unreachable
from kbpg.health import status
from kbpg.health.status import (
    ClusterStatus,
    PortFact,
    PostgresStatus,
    ReplicationConnection,
    StatusProblem,
    StatusQueries,
    build_status,
)
from kbpg.hosts.host import Reader
from kbpg.services.haproxy import Server
from kbpg.services.patroni import Member, NodeStatus, StreamingReplica
from kbpg.services.pgbouncer import PgBouncerStatus
from kbpg.services.raft import POLL_INTERVAL, RaftStatus

SILENT = FactTimeout("no answer within 2 s")
REFUSED = NotKnown("no answer from port 8008 (connection refused)")
UNASKED = NotKnown("was not asked")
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


def raft(term: int = 7, leader: str | None = RAFT[0], quorum: bool = True, **apart: bool) -> RaftStatus:
    partners = {RAFT[1]: apart.get("second", True), RAFT[2]: apart.get("third", True)}
    return RaftStatus(leader, quorum, term, 100, 10, partners)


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
    state={"active": "yes", "paused": "no"},
    version="PgBouncer 1.24.1",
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
        self.ask = StatusQueries.from_context(self.context, missing)
        self.knowledge = FactStore()
        leading = PostgresStatus(False, "16.11", True, False, followers((0, None), (4096, 0.25)))
        replicas = tuple(StreamingReplica(name, "streaming", "quorum") for name in ("db-2", "db-3"))
        self.says("node", node("primary", replicas=replicas), node("replica"), node("replica"))
        self.says("cluster", (), (), ())
        self.says("postgres", leading, *[PostgresStatus(True, "16.11", True)] * 2)
        self.says("raft", raft(), raft(), raft())
        for name in ("px-1", "px-2"):
            self.put(name, primary=True, pgbouncer=True, haproxy=SERVERS, pooler=POOLER)

    def says(self, what: str, *answers: object) -> None:
        for number, answer in enumerate(answers, start=1):
            self.put(f"db-{number}", **{what: answer})

    def put(self, host: str, **answers: object) -> None:
        facts = {name: getattr(self.ask, name) for name in answers}
        self.knowledge.put(host, {fact.key: answers[name] for name, fact in facts.items() if fact})

    def status(self, *lost: str) -> ClusterStatus:
        errors = {name: Unreachable(name, "no route to it") for name in lost}
        return build_status(self.context, Facts(self.knowledge, CLUSTER), self.ask, errors)


def test_a_healthy_cluster() -> None:
    status = QueryBatch().status()
    assert status.summary == "db-1 leads, 2 of 2 replicas stream, RPO 0"
    lags = [(member.lag_bytes, member.lag_seconds, member.sync) for member in status.members]
    assert lags == [(None, None, None), (0, 0.0, True), (4096, 0.25, True)]
    assert [member.postgresql for member in status.members] == ["16.11"] * 3
    (pool,) = status.proxies[0].pools or ()
    assert (pool.servers_active, pool.servers_idle, pool.max_wait_seconds) == (3, 2, 2.5)
    assert status.proxies[0].routes_to == ("db-1",)
    assert status.proxies[0].reads_from == ("db-2",)
    assert status.raft is not None
    assert (status.raft.leader, status.raft.connected, status.raft.missing) == ("db-1", 3, ())
    # Clients wait for longer than they should
    assert [problem.title for problem in status.problems] == [
        "clients of PgBouncer on px-1 wait",
        "clients of PgBouncer on px-2 wait",
    ]


def test_only_the_leaders_word_counts_for_lag() -> None:
    answers = QueryBatch()
    stale = PostgresStatus(False, "16.11", True, False, followers((10**9, 99.0), (10**9, 99.0)))
    answers.put("db-3", postgres=stale)
    assert [member.lag_bytes for member in answers.status().members] == [None, 0, 4096]


def test_without_postgresql_the_leaders_patroni_is_asked_for_lag_and_sync() -> None:
    answers = QueryBatch(missing=("POSTGRES_SUPERPASS",))
    replicas = (
        StreamingReplica("db-2", "streaming", "quorum"),
        StreamingReplica("db-3", "streaming", "async"),
    )
    answers.put("db-1", node=node("primary", replicas=replicas))
    answers.put("db-1", cluster=(Member("db-2", "replica", "streaming", "", 3, 77, False),))
    status = answers.status()
    assert [(member.lag_bytes, member.sync) for member in status.members[1:]] == [(77, True), (None, False)]
    assert status.rpo_zero is True
    assert status.accepts_writes
    assert status.notes


def test_a_replica_streams_where_the_leader_says_so() -> None:
    answers = QueryBatch()
    answers.put("db-1", node=node("primary", replicas=(StreamingReplica("db-2", "streaming", "quorum"),)))
    assert [member.state for member in answers.status().members] == ["running", "streaming", "running"]


def test_a_renamed_host_has_the_lag_of_its_former_name() -> None:
    answers = QueryBatch()
    replicas = tuple(StreamingReplica(name, "streaming", "quorum") for name in ("old", "db-3"))
    answers.says("node", node("primary", replicas=replicas), node("replica", name="old"))
    lags = (
        ReplicationConnection("old", "streaming", "quorum", 77, 0.5),
        *followers((0, None), (4096, 0.25))[1:],
    )
    answers.put("db-1", postgres=PostgresStatus(False, "16.11", True, False, lags))
    renamed = answers.status().members[1]
    assert (renamed.name, renamed.state, renamed.lag_bytes, renamed.sync) == ("db-2", "streaming", 77, True)


def test_a_lag_in_seconds_is_not_known_while_bytes_are_behind_and_none_was_measured() -> None:
    answers = QueryBatch()
    answers.put(
        "db-1", postgres=PostgresStatus(False, "16.11", True, False, followers((8192, None), (0, None)))
    )
    assert [member.lag_seconds for member in answers.status().members] == [None, None, 0.0]


@pytest.mark.parametrize(
    ("leading", "title"),
    [
        (PostgresStatus(False, "16.11", False, False, followers((0, 0.0), (0, 0.0))), "RPO is not 0"),
        (PostgresStatus(False, "16.11", True, False, ()), "commits wait"),
    ],
)
def test_what_commits_wait_for(leading: PostgresStatus, title: str) -> None:
    answers = QueryBatch()
    answers.put("db-1", postgres=leading, node=node("primary"))
    assert title in [problem.title for problem in answers.status().problems]


def test_nobody_leads_and_two_lead() -> None:
    answers = QueryBatch()
    answers.put("db-1", node=REFUSED)
    gone = answers.status()
    assert (gone.leader, gone.problem) == (None, "no node says that it leads")
    assert gone.members[0].problem == REFUSED.reason
    answers.says("node", node("primary"), node("master"), node("replica"))
    two = answers.status()
    assert (two.leader, two.problem) == (None, "db-1 and db-2 say that they lead")
    answers.says("node", REFUSED, REFUSED, REFUSED)
    assert answers.status().problem == "Patroni answered on no host"


def test_a_leader_whose_postgresql_does_not_run_leads_no_more() -> None:
    answers = QueryBatch()
    answers.put("db-1", node=node("primary", state="crashed"))
    status = answers.status()
    assert (status.leader, status.members[0].role) == (None, "unknown")


@pytest.mark.parametrize(
    ("postgres", "serves"),
    [
        (NotKnown("port 5432: connection refused"), False),
        (SILENT, True),  # Patroni there has just asked it
        (PostgresStatus(True, "16.11", True), False),
        (PostgresStatus(refused="role does not exist"), True),
    ],
)
def test_whether_the_leader_serves(postgres: object, serves: bool) -> None:
    answers = QueryBatch()
    answers.put("db-1", postgres=postgres)
    assert answers.status().accepts_writes is serves


def test_a_postgresql_that_is_late_is_told_as_that() -> None:
    answers = QueryBatch()
    answers.put("db-1", postgres=SILENT)
    status = answers.status()
    assert status.members[0].answers is None
    assert status.problems[0] == StatusProblem("PostgreSQL on db-1 did not answer", "no answer within 2 s")


NOWHERE = tuple(dataclasses.replace(server, status="DOWN") for server in SERVERS)
VIEW = (
    Member("db-1", "leader", "running", "", 3, None, False),
    Member("db-2", "replica", "streaming", "", 3, 0, False),
)


@pytest.mark.parametrize(
    ("said", "haproxy", "lost", "leader", "verdict"),
    [
        (SILENT, SERVERS, (), "db-1", "degraded"),
        (SILENT, SILENT, (), "db-1", "degraded"),  # by the word of the other members
        (SILENT, NOWHERE, (), None, "down"),  # they remember it, and HAProxy knows better
        (REFUSED, SERVERS, (), None, "down"),
        (UNASKED, SERVERS, ("db-1",), "db-1", "degraded"),
        (UNASKED, SILENT, ("db-1",), None, "unknown"),
    ],
)
def test_others_say_who_leads_where_the_leader_is_late(
    said: object, haproxy: object, lost: tuple[str, ...], leader: str | None, verdict: str
) -> None:
    answers = QueryBatch()
    answers.says("cluster", said, VIEW, VIEW)
    answers.put("db-1", node=said, postgres=said, raft=said)
    for name in ("px-1", "px-2"):
        answers.put(name, haproxy=haproxy)
    status = answers.status(*lost)
    assert (status.leader, status.verdict, status.accepts_writes) == (leader, verdict, leader is not None)
    if leader:
        assert status.summary == "others say that db-1 leads, 2 of 2 replicas stream"


class Dialled:
    """A host whose ports answer with an error."""

    def __init__(self, error: OSError) -> None:
        self._error = error

    def dial(self, port: int, *, timeout: float) -> None:
        raise self._error


def test_a_port_that_is_slow_is_not_closed() -> None:
    assert PortFact(5432).fetch(cast("Reader", Dialled(ConnectionRefusedError()))) is False
    with pytest.raises(FactTimeout, match=r"no answer within 1\.5 s"):
        PortFact(5432).fetch(cast("Reader", Dialled(TimeoutError())))
    answers = QueryBatch()
    answers.put("px-1", primary=SILENT)
    problem = answers.status().problems[0]
    assert (problem.title, "1.5 s" in problem.detail) == ("HAProxy on px-1 did not answer", True)


def test_a_lost_host_is_told_once() -> None:
    answers = QueryBatch()
    answers.says("raft", raft(third=False), raft())
    status = answers.status("db-3", "px-2")
    titles = [problem.title for problem in status.problems if "clients" not in problem.title]
    assert titles == ["db-3 unreachable", "px-2 unreachable"]
    assert status.members[2].problem == "no route to it"
    assert status.raft is not None
    assert status.raft.missing == ("db-3",)


def test_rafts_leader_is_believed_and_else_the_newest_with_a_quorum() -> None:
    answers = QueryBatch()
    isolated = raft(term=9, leader=None, quorum=False, second=False, third=False)
    answers.says("raft", isolated, raft(term=8, leader=RAFT[1]), raft(term=8, leader=RAFT[1], third=False))
    found = answers.status().raft
    assert found is not None
    assert (found.leader, found.quorum, found.term, found.isolated) == ("db-2", True, 8, ("db-1",))
    answers.says("raft", SILENT, SILENT, raft(term=8, leader="192.0.2.99:7000"))
    found = answers.status().raft
    assert found is not None
    assert (found.leader, found.members) == ("192.0.2.99:7000", 3)


@pytest.mark.parametrize(
    ("state", "paused"),
    [({"paused": "yes"}, 0), ({}, 1), ({"paused": "no"}, 1)],
)
def test_a_paused_pgbouncer(state: dict[str, str], paused: int) -> None:
    answers = QueryBatch()
    console = PgBouncerStatus(databases=({"name": "keybuzz", "paused": paused},), state=state)
    answers.put("px-1", pooler=console)
    status = answers.status()
    assert [proxy.paused for proxy in status.proxies] == [True, False]
    assert status.problems[0].title == "PgBouncer on px-1 is paused"


def test_a_port_that_is_open_with_nobody_behind_it() -> None:
    answers = QueryBatch()
    answers.put("px-1", haproxy=SILENT, pooler=SILENT)
    titles = [problem.title for problem in answers.status().problems]
    assert titles[:2] == ["HAProxy on px-1 did not answer", "PgBouncer on px-1 did not answer"]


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


def test_no_password_is_in_a_standing() -> None:
    answers = QueryBatch()
    text = repr(answers.status())
    assert not [p for p in ("one-superuser", "five-pgbouncer", "six-raft") if p in text]


def test_of_raft_something_is_known_before_the_pass_is_over() -> None:
    """A partner that is off is asked about again for as long as `settling` says, and status has two seconds."""
    raft = QueryBatch().ask.raft
    assert raft is not None
    assert raft.settling is not None
    assert raft.settling + POLL_INTERVAL < status.QUERY_DEADLINE / 2
