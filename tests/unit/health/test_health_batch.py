"""A batch of health queries has a deadline: queries that hang are abandoned, and all others return results."""

import socket
import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import pytest
from tests.fakes.clock import Clock

from kbpg.common.errors import ConnectionLost, KbpgError
from kbpg.common.secret import Secret
from kbpg.engine.facts import Fact, FactStore, NotKnown
from kbpg.engine.transport.host import Output, Reader, ShellQuery
from kbpg.engine.transport.options import SHORT_DEADLINE
from kbpg.engine.transport.sql import Login
from kbpg.health import batch
from kbpg.health.batch import query_hosts
from kbpg.health.queries import DiskUsage, LogsFact, UsageFact
from kbpg.services.docker import ContainersFact
from kbpg.services.haproxy import HaproxyFact, Server
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.services.quorum import ConsensusMember
from kbpg.services.raft import RECONNECT_GRACE, RaftFact
from kbpg.services.sql_facts import RowsFact

pytestmark = pytest.mark.usefixtures("clock")

DEADLINE = 0.4


class Host(Reader):
    """A host whose shell responds. Given a clock to block on, `docker` and every port hang."""

    def __init__(self, *, hangs: Clock | None = None, lost: bool = False) -> None:
        self.name, self.address = "db-1", "192.0.2.1"
        self.hangs, self.lost = hangs, lost

    def read(self, questions: Iterable[ShellQuery], *, timeout: float = 60.0) -> Mapping[str, Output]:
        questions = list(questions)
        if self.lost:
            raise ConnectionLost(self.name, "the connection is lost")
        if self.hangs and any(isinstance(each, ContainersFact | LogsFact) for each in questions):
            self.hangs.block()
        return {
            each.key: Output(0, "9 100 25 4096 0 0 /" if isinstance(each, UsageFact) else "[]")
            for each in questions
        }

    def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        assert self.hangs
        self.hangs.block()
        raise TimeoutError

    def forward_port(self, port: int, *, address: str | None = None) -> AbstractContextManager[int]:
        raise NotImplementedError


@pytest.fixture
def hanging(clock: Clock) -> Host:
    return Host(hangs=clock)


USAGE, CONTAINERS, RAFT = UsageFact(("/",)), ContainersFact(("patroni",)), RaftFact(7000, Secret("word"))


def test_hanging_docker_and_port_time_out_without_affecting_other_queries(
    clock: Clock, hanging: Host
) -> None:
    facts = query_hosts({"db-1": hanging}, {"db-1": [USAGE, CONTAINERS, RAFT]}, deadline=DEADLINE)
    assert clock.now == pytest.approx(DEADLINE)
    assert facts.get(USAGE, "db-1") == (DiskUsage("/", 409600, 102400),)
    for fact in (CONTAINERS, RAFT):
        with pytest.raises(NotKnown, match=r"no response within 0\.4 s"):
            facts.get(fact, "db-1")


def test_batch_returns_as_soon_as_all_queries_finish(clock: Clock) -> None:
    facts = query_hosts({"db-1": Host()}, {"db-1": [USAGE, CONTAINERS]}, deadline=30)
    assert clock.now == 0
    assert facts.get(CONTAINERS, "db-1") == {}


def test_lost_connection_is_given_as_the_reason() -> None:
    facts = query_hosts({"db-1": Host(lost=True)}, {"db-1": [USAGE], "db-2": [USAGE]}, deadline=5)
    with pytest.raises(NotKnown, match="the connection is lost"):
        facts.get(USAGE, "db-1")
    with pytest.raises(NotKnown, match="db-2 is not connected"):
        facts.get(USAGE, "db-2")


class Unwritable(Host):
    """A host whose commands cannot be journaled."""

    def read(self, questions: Iterable[ShellQuery], *, timeout: float = 60.0) -> Mapping[str, Output]:
        raise KbpgError("the journal .kbpg/journal/x.jsonl cannot be written: No space left on device")


def test_journal_write_error_is_raised_and_not_blamed_on_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is raised in the caller, because a thread's output would go unnoticed."""
    printed: list[object] = []
    monkeypatch.setattr(threading, "excepthook", printed.append)
    with pytest.raises(KbpgError, match="cannot be written: No space left on device"):
        query_hosts({"db-1": Unwritable()}, {"db-1": [USAGE, CONTAINERS]}, deadline=5)
    assert printed == []


def status(leader: str | None) -> ConsensusMember:
    return ConsensusMember(leader, True, 1, 1, 1, {})


class Members:
    """Raft members, each with a sequence of responses of which the last repeats. `...` makes one hang."""

    def __init__(self, clock: Clock, monkeypatch: pytest.MonkeyPatch, **words: list[object]) -> None:
        self.asked = dict.fromkeys(words, 0)
        self.hosts = {name: Host() for name in words}
        for name, host in self.hosts.items():
            host.name = name

        def ask(fact: RaftFact, reader: Reader) -> ConsensusMember:
            said = words[reader.name][min(self.asked[reader.name], len(words[reader.name]) - 1)]
            self.asked[reader.name] += 1
            if said is ...:
                clock.block()
            if said is ... or isinstance(said, NotKnown):
                raise NotKnown("says nothing")
            if isinstance(said, ConsensusMember):
                return said
            return status(said if isinstance(said, str) else None)

        monkeypatch.setattr(RaftFact, "fetch", ask)
        monkeypatch.setattr("kbpg.health.batch.ELECTION_POLL_INTERVAL", 0.01)

    def look(self, deadline: float, *more: Fact[object]) -> dict[str, str | None]:
        """Return the leader that each member reports after a batch, or "?" if it does not respond."""
        wanted: dict[str, list[Fact[object]]] = {name: [RAFT, *more] for name in self.hosts}
        facts = query_hosts(self.hosts, wanted, deadline=deadline)
        found = {name: facts.get_or_none(RAFT, name) for name in self.hosts}
        return {name: each.leader if each else "?" for name, each in found.items()}


def test_raft_members_are_polled_during_an_election_until_they_agree(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A response without a leader does not stop the polling."""
    members = Members(clock, monkeypatch, a=["a", None, "b"], b=[None, None, "b"])
    assert members.look(30) == {"a": "b", "b": "b"}
    assert members.asked == {"a": 3, "b": 3}


@pytest.mark.parametrize("answer", [status("a"), ConsensusMember(None, False, 1, 1, 1, {})])
def test_raft_members_that_agree_are_queried_once(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, answer: ConsensusMember
) -> None:
    """Without a quorum there is no leader, and no election to wait for."""
    members = Members(clock, monkeypatch, a=[answer], b=[answer])
    assert members.look(30) == {"a": answer.leader, "b": answer.leader}
    assert members.asked == {"a": 1, "b": 1}


def test_raft_members_with_a_quorum_and_no_leader_are_polled(clock, monkeypatch):
    members = Members(clock, monkeypatch, a=[None, "b"], b=[None, "b"])
    assert members.look(30) == {"a": "b", "b": "b"}


def test_an_election_reported_by_a_slow_member_is_waited_for(clock, monkeypatch):
    members = Members(clock, monkeypatch, a=["a", "b"], b=[None, "b"])
    fetch = RaftFact.fetch

    def slow_at_first(fact, reader):
        if reader.name == "b" and not members.asked["b"]:
            clock.block(batch.QUERY_TIMEOUT - 0.1)
        return fetch(fact, reader)

    monkeypatch.setattr(RaftFact, "fetch", slow_at_first)
    assert members.look(batch.QUERY_TIMEOUT) == {"a": "b", "b": "b"}


def test_disagreeing_raft_members_are_polled_until_the_election_timeout(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their last responses count."""
    monkeypatch.setattr("kbpg.health.batch.ELECTION_TIMEOUT", 0.2)
    members = Members(clock, monkeypatch, a=["a"], b=["c", None])
    assert members.look(30) == {"a": "a", "b": None}
    assert clock.now == pytest.approx(batch.ELECTION_TIMEOUT, abs=batch.ELECTION_POLL_INTERVAL)
    assert min(members.asked.values()) > 1


def test_election_polling_stops_at_the_batch_deadline(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that hangs when polled again keeps its earlier response."""
    members = Members(clock, monkeypatch, a=["a", ...], b=[None, "a"])
    assert members.look(4 * DEADLINE) == {"a": "a", "b": "a"}
    assert clock.now == pytest.approx(4 * DEADLINE)
    assert members.asked == {"a": 2, "b": 2}


def test_hanging_raft_member_does_not_block_polling_of_the_others(
    clock: Clock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens when a host loses power during the batch and its successor is being elected."""
    members = Members(clock, monkeypatch, a=["c", "b"], b=[None, "b"], c=[...])
    assert members.look(4 * DEADLINE) == {"a": "b", "b": "b", "c": "?"}
    assert clock.now == pytest.approx(4 * DEADLINE)
    assert members.asked == {"a": 2, "b": 2, "c": 1}


def test_failed_poll_of_a_raft_member_keeps_its_previous_status(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = Members(clock, monkeypatch, a=["a", NotKnown("refused"), "b"], b=[None, "b"])
    assert members.look(30) == {"a": "b", "b": "b"}


def test_other_queries_run_concurrently_with_election_polling(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hanging queries and the election share one deadline."""
    members = Members(clock, monkeypatch, a=["a"], b=["b"])
    members.hosts["a"].hangs = clock
    assert members.look(DEADLINE, USAGE, CONTAINERS) == {"a": "a", "b": "b"}
    assert clock.now == pytest.approx(DEADLINE)


def test_diagnose_timeouts_add_up_to_at_most_10_s_with_a_host_down() -> None:
    """The sum in ADR 0024: the timeout for the dead host, the queries to the others, and their logs."""
    assert SHORT_DEADLINE.seconds + batch.QUERY_TIMEOUT + batch.LOG_READ_TIMEOUT <= 10
    # A batch includes an election, and before that the seconds until the members notice that the host is down
    assert RECONNECT_GRACE + batch.ELECTION_TIMEOUT < batch.QUERY_TIMEOUT


NODE, LOGIN = NodeFact(8008), Login("kb_admin", Secret("word"), "postgres", 5432)
ROWS = [RowsFact(LOGIN, name, "select 1") for name in ("one", "two")]


def running(state: str = "running") -> NodeStatus:
    return NodeStatus(state, "replica", 1, "4.1.5", "1", False, False, True, ())


class Answering:
    """Replaces `gather`: returns the results for each batch in turn, repeating the last."""

    def __init__(self, *looks: Mapping[str, object]) -> None:
        self.looks, self.asked = list(looks), dict[str, int]()

    def __call__(
        self,
        readers: Mapping[str, Reader],
        knowledge: FactStore,
        wanted: Mapping[str, Sequence[Fact[object]]],
    ) -> None:
        for name, facts in wanted.items():
            for fact in facts:
                count = self.asked[fact.key] = self.asked.get(fact.key, 0) + 1
                knowledge.put(name, {fact.key: self.looks[min(count, len(self.looks)) - 1][fact.key]})


def said(node: object, *rows: object) -> dict[str, object]:
    return {NODE.key: node, **{fact.key: row for fact, row in zip(ROWS, rows, strict=True)}}


SILENCE = NotKnown("no response within 5 s")


@pytest.mark.parametrize(
    ("first", "later", "times"),
    [
        (said(running(), SILENCE, SILENCE), said(running(), (), ()), 2),
        (said(running(), SILENCE, SILENCE), said(running("starting"), SILENCE, SILENCE), 2),
        (said(running(), SILENCE, SILENCE), said(running(), SILENCE, SILENCE), 2),
        (said(running(), SILENCE, ()), said(running(), (), ()), 1),
        (said(running(), (), SILENCE), said(running(), (), ()), 2),
        (said(running("stopped"), SILENCE, SILENCE), said(running(), (), ()), 1),
        (said(NotKnown("nothing"), SILENCE, SILENCE), said(running(), (), ()), 1),
    ],
    ids=["slow", "starting", "silent", "one query", "ended", "stopped", "no Patroni"],
)
def test_running_but_unresponsive_postgresql_is_queried_once_more(
    monkeypatch: pytest.MonkeyPatch, first: dict[str, object], later: dict[str, object], times: int
) -> None:
    """A slow or starting server is not unresponsive: its second response counts."""
    answers = Answering(first, later)
    monkeypatch.setattr("kbpg.health.query_threads.gather", answers)
    facts = query_hosts({"db-1": Host()}, {"db-1": [NODE, *ROWS]})
    assert set(answers.asked.values()) == {times}
    counts = later if times == 2 else first
    assert facts.get_or_none(NODE, "db-1") == (
        None if isinstance(counts[NODE.key], NotKnown) else counts[NODE.key]
    )
    for fact in ROWS:
        assert facts.get_or_none(fact, "db-1") == (() if counts[fact.key] == () else None)


@pytest.mark.parametrize("node", [running(), SILENCE], ids=["busy", "down"])
def test_an_unresponsive_member_is_asked_again_if_its_patroni_responded(
    monkeypatch: pytest.MonkeyPatch, node: object
) -> None:
    member = ConsensusMember("192.0.2.1:7000", True, 1, 1, 1, {})
    answers = Answering({NODE.key: node, RAFT.key: SILENCE}, {NODE.key: node, RAFT.key: member})
    monkeypatch.setattr("kbpg.health.query_threads.gather", answers)
    facts = query_hosts({"db-1": Host()}, {"db-1": [NODE, RAFT]})
    assert facts.get_or_none(RAFT, "db-1") == (None if node is SILENCE else member)


@pytest.mark.parametrize(
    ("partner", "asked"), [("192.0.2.2:7000", 2), ("192.0.2.3:7000", 1)], ids=["live", "down"]
)
def test_a_member_is_asked_again_if_it_is_disconnected_from_a_live_one(monkeypatch, partner, asked):
    other = RaftFact(7001, RAFT.password)
    cut_off, connected, live = (
        ConsensusMember("192.0.2.1:7000", True, 1, 1, 1, partners, address)
        for partners, address in (
            ({partner: False}, "192.0.2.1:7000"),
            ({partner: True}, "192.0.2.1:7000"),
            ({}, "192.0.2.2:7000"),
        )
    )
    answers = Answering({RAFT.key: cut_off, other.key: live}, {RAFT.key: connected})
    monkeypatch.setattr("kbpg.health.query_threads.gather", answers)
    facts = query_hosts({"db-1": Host(), "db-2": Host()}, {"db-1": [RAFT], "db-2": [other]})
    assert answers.asked == {RAFT.key: asked, other.key: 1}
    assert facts.get(RAFT, "db-1") == (connected if asked == 2 else cut_off)


def test_patroni_status_is_kept_if_the_retry_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers = Answering(said(running(), SILENCE, SILENCE), said(SILENCE, (), ()))
    monkeypatch.setattr("kbpg.health.query_threads.gather", answers)
    facts = query_hosts({"db-1": Host()}, {"db-1": [NODE, *ROWS]})
    assert facts.get(NODE, "db-1") == running()
    assert facts.get(ROWS[0], "db-1") == ()


def test_retry_has_a_longer_timeout_than_the_first_attempt(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy machine, PostgreSQL may need longer than a whole batch without being unresponsive."""
    first = said(running(), SILENCE, SILENCE)
    answers = Answering(first, said(running(), (), ()))

    def slow(readers: Mapping[str, Reader], knowledge: FactStore, wanted: Any) -> None:
        if answers.asked.get(ROWS[0].key):
            clock.block(3 * DEADLINE)
        answers(readers, knowledge, wanted)

    monkeypatch.setattr("kbpg.health.query_threads.gather", slow)
    facts = query_hosts({"db-1": Host()}, {"db-1": [NODE, *ROWS]}, deadline=DEADLINE)
    assert facts.get(ROWS[0], "db-1") == ()


@pytest.mark.parametrize(("first", "result"), [("DOWN 1/2", "UP"), ("DOWN", "DOWN")])
def test_haproxy_is_queried_again_while_a_new_primary_comes_up(
    monkeypatch: pytest.MonkeyPatch, first: str, result: str
) -> None:
    fact, states = HaproxyFact(8404), iter([first, "UP"])

    def gather(readers: object, store: FactStore, wanted: object) -> None:
        store.put("proxy-1", {fact.key: (Server("primary", "db-1", next(states), ""),)})

    monkeypatch.setattr("kbpg.health.query_threads.gather", gather)
    assert query_hosts({}, {"proxy-1": [fact]}).get(fact, "proxy-1")[0].status == result
