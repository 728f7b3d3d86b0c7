"""When PgBouncer clients are paused and for how long, under transactions of different lengths."""

import pytest
from tests.fakes.client_traffic import CUT_COMMAND, Traffic
from tests.fakes.small_cluster import PROXIES

from kbpg.cluster import pooler_pause
from kbpg.cluster.client_pause import (
    PauseOptions,
    pause_clients,
    pause_for_restore,
    pause_logins,
    pause_proxy_clients,
)
from kbpg.common.errors import HostError, LongTransactions
from kbpg.engine.model import Interruption

ONCE = dict.fromkeys(PROXIES, 1)
ANNOUNCEMENT = "pausing PgBouncer: clients may wait for up to 15 s while transactions finish"
HAPROXY_ON_PX_1 = Interruption(haproxies=frozenset({"px-1"}))


@pytest.fixture
def traffic(monkeypatch, clock):
    return Traffic(monkeypatch, clock)


@pytest.fixture
def cutting(monkeypatch, clock):
    return Traffic(monkeypatch, clock, may_cut=True)


def stop_primary(traffic):
    """Return the transactions that are still open when the primary stops."""
    with pause_clients(traffic.runtime(), "db-1", "a restart", PauseOptions()):
        assert not traffic.resumes
        return traffic.open_transactions


def stop_haproxy(traffic, dependents=()):
    with pause_proxy_clients(traffic.runtime().for_place("px-1"), HAPROXY_ON_PX_1, "a restart", dependents):
        return traffic.open_transactions


def test_no_transaction_is_cut_once_a_guard_has_resumed_the_clients(cutting, monkeypatch):
    monkeypatch.setattr("kbpg.cluster.pooler_pause.PauseGuard.confirm_pause", lambda _: False)
    monkeypatch.setattr("kbpg.cluster.session_rule.SessionRule.await_quiet_instant", lambda _: None)
    cutting.begin()
    with pytest.raises(HostError, match="pause guard"):
        stop_primary(cutting)
    assert not cutting.terminated


def longest_wait(traffic):
    return max(traffic.resumes[name] - began for name, began in traffic.pauses.items())


def start_workers(traffic):
    """At any time, one of them has a transaction that is older than a second."""
    for seconds, age, proxy in ((3, 0.5, "px-1"), (7, 3, "px-2"), (12, 2, "px-1"), (12, 8, "px-2")):
        traffic.begin(seconds, age=age, proxy=proxy, repeats=True)


def begin_just_before_the_pause(traffic, monkeypatch, **details):
    def begin_during_login_burst(context, host):
        if host.name == "px-1":
            traffic.begin(age=0.1, **details)
        return 0

    monkeypatch.setattr(pooler_pause, "await_end_of_login_burst", begin_during_login_burst)


def test_a_quiet_instant_keeps_the_pause_short_and_no_sessions_are_read_during_it(traffic):
    traffic.begin(6, age=2)
    traffic.begin(0.75, age=0.25, repeats=True)
    assert stop_primary(traffic) == []
    assert traffic.pauses == dict.fromkeys(PROXIES, 4)
    assert longest_wait(traffic) == 0.25
    assert max(traffic.reads) == 4
    assert ANNOUNCEMENT in traffic.said
    assert not traffic.checkpoints


def test_workers_that_are_never_quiet_get_one_announced_pause(traffic):
    start_workers(traffic)
    assert stop_primary(traffic) == []
    assert traffic.pause_count == ONCE
    assert traffic.checkpoints == [traffic.pauses["px-1"]] == [15]
    assert 1 < longest_wait(traffic) <= 12
    assert traffic.said.count(ANNOUNCEMENT) == 1
    assert not traffic.terminated
    assert "cut" not in traffic.output


def test_a_direct_transaction_from_before_the_pause_is_waited_for(traffic):
    traffic.begin(8, age=0.5, pooled=False)
    assert stop_primary(traffic) == []
    assert longest_wait(traffic) == 7.5


@pytest.mark.parametrize("pooled", [True, False])
def test_a_long_transaction_is_refused_without_a_pause(traffic, pooled):
    start_workers(traffic)
    pid = traffic.begin(age=600, pooled=pooled)
    with pytest.raises(LongTransactions, match="a transaction did not finish") as raised:
        stop_primary(traffic)
    (listed,) = raised.value.detail
    assert listed.startswith(f"db-1: pid {pid} ")
    assert raised.value.hint.endswith(CUT_COMMAND)
    assert (traffic.pauses, traffic.terminated) == ({}, [])


@pytest.mark.parametrize(("settings", "limit"), [("", 15), ("pgbouncer: {transaction_wait: 5}\n", 5)])
def test_a_long_transaction_that_begins_just_before_the_pause_is_refused_after_it(
    monkeypatch, clock, settings, limit
):
    traffic = Traffic(monkeypatch, clock, settings)
    begin_just_before_the_pause(traffic, monkeypatch)
    with pytest.raises(LongTransactions, match=f"did not finish within {limit} s") as raised:
        stop_primary(traffic)
    assert "pid 71 " in raised.value.detail[0]
    assert traffic.pause_count == ONCE
    assert traffic.resumes == dict.fromkeys(PROXIES, limit)
    assert not traffic.terminated


def test_a_pause_that_does_not_complete_is_refused_even_if_no_session_can_be_listed(traffic):
    traffic.begin(age=600)
    traffic.unreadable.add("db-1")
    with pytest.raises(LongTransactions) as raised:
        stop_primary(traffic)
    assert raised.value.detail == ("PgBouncer has one open, but its node could not be queried",)
    assert traffic.resumes.keys() == set(PROXIES)


def test_cutting_terminates_only_long_transactions_and_waits_for_the_others(cutting):
    start_workers(cutting)
    long = [cutting.begin(age=700), cutting.begin(age=600, pooled=False)]
    assert stop_primary(cutting) == []
    assert cutting.terminated == long
    assert cutting.pause_count == ONCE
    assert 1 < longest_wait(cutting) <= 12
    assert f"terminating these transactions:\n  db-1: pid {long[0]} " in cutting.output


def test_cutting_gives_a_new_transaction_its_time_first(cutting, monkeypatch):
    begin_just_before_the_pause(cutting, monkeypatch)
    assert stop_primary(cutting) == []
    assert (cutting.terminated, longest_wait(cutting)) == ([71], 15)


def test_other_transactions_are_named_and_idle_sessions_are_counted(traffic):
    pid = traffic.begin(age=600, proxy=None, pooled=False)
    traffic.connect_idle(pooled=False)
    traffic.connect_idle()
    traffic.connect_idle(node="db-2", pooled=False)
    assert stop_primary(traffic) == [pid]
    assert f"warning: these transactions may be cut:\n  db-1: pid {pid} " in traffic.output
    assert "idle sessions that may be disconnected: 1" in traffic.said


@pytest.mark.parametrize("stop", [stop_primary, stop_haproxy])
def test_a_running_job_keeps_its_advisory_lock_and_the_next_one_is_only_listed(traffic, clock, stop):
    pid = traffic.connect_idle(pooled=False, locks=("job 1",))
    clock.after(8, lambda: setattr(traffic.clients[0], "locks", ("job 2",)))
    stop(traffic)
    assert 8 <= traffic.pauses["px-1"] <= 8.5
    assert f"waiting for up to 30 s for advisory locks, such as that of db-1: pid {pid} " in traffic.output
    assert f"may lose their advisory locks:\n  db-1: pid {pid} " in traffic.output
    assert "idle sessions" not in traffic.output


def test_an_advisory_lock_that_is_never_released_neither_refuses_nor_prolongs_the_pause(traffic, clock):
    pid = traffic.connect_idle(pooled=False, locks=("leader",))
    clock.after(25, lambda: traffic.begin(12))
    assert stop_primary(traffic) == []
    assert traffic.checkpoints == [30]
    assert (traffic.pauses["px-1"], longest_wait(traffic)) == (37, 0)
    assert f"may lose their advisory locks:\n  db-1: pid {pid} " in traffic.output


@pytest.mark.parametrize(
    "details",
    [{"pooled": True}, {"pooled": False, "application": "kbpg backup"}, {"pooled": False, "node": "db-2"}],
    ids=["pooled", "kbpg's own", "on a replica that stays"],
)
def test_advisory_locks_that_no_application_loses_are_ignored(traffic, clock, details):
    traffic.connect_idle(locks=("lock",), **details)
    stop_primary(traffic)
    assert (clock.now, traffic.checkpoints) == (0, [])
    assert "advisory" not in traffic.output


def test_a_restore_is_never_refused_and_names_what_it_cuts(traffic):
    pids = [traffic.begin(age=600), traffic.begin(age=500, node="db-2", pooled=False)]
    with pause_for_restore(traffic.runtime(), "db-1", "a restore"):
        assert traffic.open_transactions == pids
    assert traffic.pauses == dict.fromkeys(PROXIES, 0)
    assert longest_wait(traffic) == pooler_pause.TRANSACTION_TIMEOUT
    assert all(f"pid {pid} " in traffic.output for pid in pids)


def test_a_pause_of_logins_leaves_a_long_transaction_alone(cutting):
    pid = cutting.begin(age=600)
    with pause_logins(cutting.runtime(), ["px-1"], "a change of tls"):
        assert cutting.pause_count == {"px-1": 1}
    assert cutting.open_transactions == [pid]
    assert longest_wait(cutting) == pooler_pause.TRANSACTION_TIMEOUT


def test_stopping_haproxy_ignores_the_clients_of_another_proxy(traffic):
    traffic.begin(5, age=0.5)
    other = traffic.begin(age=600, proxy="px-2")
    assert stop_haproxy(traffic) == [other]
    assert (traffic.pause_count, longest_wait(traffic)) == ({"px-1": 1}, 4.5)


def test_stopping_haproxy_pauses_the_pgbouncers_that_use_it(traffic):
    stop_haproxy(traffic, dependents=["px-2"])
    assert traffic.pause_count == ONCE


def test_a_report_on_a_replica_gets_time_to_finish_before_its_haproxy_stops(traffic):
    traffic.begin(10, age=7, node="db-2", pooled=False)
    assert stop_haproxy(traffic) == []


def test_a_report_that_has_outlasted_the_draining_of_its_replica_is_not_waited_for_again(traffic, clock):
    pid = traffic.begin(age=30, node="db-2", pooled=False)
    began = clock.now
    with pause_clients(traffic.runtime(), "db-1", "a switchover", PauseOptions(), replicas=["db-2"]):
        assert clock.now - began < 1
    assert f"pid {pid} " in traffic.output
