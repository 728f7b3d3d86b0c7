"""Which sessions are in the way of an interruption, and the check before a command's first change."""

import pytest
from tests.fakes.client_traffic import CUT_COMMAND, Traffic, session_row
from tests.fakes.small_cluster import DATABASES, PROXIES

from kbpg.cluster.session_rule import is_blocking, is_disconnected, require_short_transactions
from kbpg.common.errors import LongTransactions
from kbpg.engine.model import STOPS_PRIMARY, Interruption
from kbpg.services.client_sessions import ClientSession, SessionReader

PX_1 = frozenset({"px-1"})


def session(node, haproxy=None, pgbouncer=None, seconds=5.0):
    row = session_row(seconds, proxy=haproxy, is_on_primary=node == "db-1")
    return ClientSession(node, row, haproxy, pgbouncer)


SESSIONS = {
    "pooled write": session("db-1", "px-1", "px-1"),
    "pooled read": session("db-2", "px-1", "px-1"),
    "rerouted write": session("db-1", "px-1", "px-2"),
    "direct write": session("db-1", "px-1"),
    "direct read": session("db-2", "px-1"),
    "no proxy": session("db-1"),
    "idle pooled": session("db-1", "px-1", "px-1", seconds=None),
    "idle direct": session("db-1", "px-1", seconds=None),
}
POOLED = {"pooled write", "pooled read", "rerouted write"}


@pytest.mark.parametrize(
    ("interruption", "blocking", "disconnected"),
    [
        (Interruption(), set(), set()),
        (
            STOPS_PRIMARY,
            POOLED | {"direct write"},
            {"pooled write", "rerouted write", "direct write", "no proxy", "idle direct"},
        ),
        (Interruption(replicas=frozenset({"db-2"})), set(), {"pooled read", "direct read"}),
        (Interruption(replicas=frozenset({"db-3"})), set(), set()),
        (
            Interruption(haproxies=PX_1),
            POOLED | {"direct write"},
            POOLED | {"direct write", "direct read", "idle direct"},
        ),
        (Interruption(pgbouncers=PX_1), {"pooled write", "pooled read"}, {"pooled write", "pooled read"}),
        (Interruption.of_proxies(["px-2"]), {"rerouted write"}, {"rerouted write"}),
    ],
    ids=["nothing", "primary", "replica", "other replica", "HAProxy", "PgBouncer", "other proxy"],
)
def test_sessions_in_the_way_of_each_interruption(interruption, blocking, disconnected):
    assert {name for name, each in SESSIONS.items() if is_blocking(each, interruption)} == blocking
    assert {name for name, each in SESSIONS.items() if is_disconnected(each, interruption)} == disconnected


@pytest.fixture
def traffic(monkeypatch, clock):
    return Traffic(monkeypatch, clock)


def read_routes(traffic):
    sessions = SessionReader(traffic.runtime(), DATABASES, PROXIES).read()
    return [(each.node, each.haproxy, each.pgbouncer) for each in sessions]


def test_sessions_are_traced_to_their_proxies_oldest_first_without_those_of_kbpg(traffic):
    traffic.begin(age=1, proxy=None, pooled=False)
    traffic.begin(age=3, proxy="px-2", application="kbpg")  # the name of an earlier client of the pool
    traffic.begin(age=2, node="db-2", pooled=False)
    traffic.begin(age=9, pooled=False, application="kbpg")
    traffic.begin(age=9, proxy=None, pooled=False, application="Patroni heartbeat")
    assert read_routes(traffic) == [("db-1", "px-2", "px-2"), ("db-2", "px-1", None), ("db-1", None, None)]


def test_a_direct_session_is_not_taken_for_a_pooled_one_with_its_pid_on_another_node(traffic):
    traffic.begin(age=2)
    traffic.begin(age=1, node="db-2", pooled=False)
    traffic.clients[1].pid = traffic.clients[0].pid
    assert read_routes(traffic) == [("db-1", "px-1", "px-1"), ("db-2", "px-1", None)]


@pytest.mark.parametrize(("proxy", "seconds"), [("px-1", 5), (None, 0)])
def test_only_transactions_through_a_proxy_are_waited_for(traffic, clock, proxy, seconds):
    traffic.begin(14, age=9, proxy=proxy, pooled=False)
    require_short_transactions(traffic.runtime(), STOPS_PRIMARY)
    assert clock.now == seconds


def test_transactions_that_begin_during_the_check_do_not_prolong_it(traffic, clock):
    for age in (2, 6, 10):
        traffic.begin(12, age=age, repeats=True)
    require_short_transactions(traffic.runtime(), STOPS_PRIMARY)
    assert clock.now == 10


def test_the_refusal_names_the_transaction_and_the_command(traffic, clock):
    traffic.begin(age=600)
    with pytest.raises(LongTransactions) as raised:
        require_short_transactions(traffic.runtime(), STOPS_PRIMARY)
    assert raised.value.message == (
        "cannot continue: a transaction did not finish within 15 s (pgbouncer.transaction_wait)"
    )
    assert raised.value.detail == (
        "db-1: pid 71 (shop in orders, worker; idle in transaction, transaction open for 630 s), "
        "through PgBouncer on px-1",
    )
    assert raised.value.hint.endswith(f": {CUT_COMMAND}")
    assert (clock.now, traffic.terminated) == (30, [])


def test_the_refusal_lists_ten_transactions_and_counts_the_others(traffic):
    for _ in range(13):
        traffic.begin(age=600)
    with pytest.raises(LongTransactions, match="13 transactions") as raised:
        require_short_transactions(traffic.runtime(), STOPS_PRIMARY)
    assert raised.value.detail[10:] == ("and 3 more",)


def test_a_proxy_that_will_not_be_paused_causes_no_refusal(traffic, clock):
    traffic.begin(age=600, proxy="px-2")
    require_short_transactions(traffic.runtime(), STOPS_PRIMARY, without=["px-2"])
    assert clock.now == 0


def test_the_check_neither_waits_nor_terminates_if_transactions_may_be_cut(monkeypatch, clock):
    traffic = Traffic(monkeypatch, clock, may_cut=True)
    traffic.begin(age=600)
    require_short_transactions(traffic.runtime(), STOPS_PRIMARY)
    assert (traffic.reads, traffic.terminated) == ([], [])


def test_one_failed_query_does_not_make_a_long_transaction_count_as_finished(traffic, clock):
    traffic.begin(age=600, pooled=False)
    clock.after(2, lambda: traffic.unreadable.add("db-1"))
    clock.after(2.5, traffic.unreadable.clear)
    with pytest.raises(LongTransactions):
        require_short_transactions(traffic.runtime(), STOPS_PRIMARY)


@pytest.mark.parametrize(("unreadable", "is_reported"), [("db-1", True), ("db-2", False)])
def test_a_primary_that_cannot_be_checked_is_reported(traffic, unreadable, is_reported):
    traffic.connect_idle()
    traffic.unreadable.add(unreadable)
    require_short_transactions(traffic.runtime(), STOPS_PRIMARY)
    assert ("could not check the primary" in traffic.output) == is_reported
