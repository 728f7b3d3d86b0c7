"""Patroni's intervals and Raft's leases do not depend on the system clock."""

import time

import pytest

from kbpg.on_host.node.clock import SteadyTime
from kbpg.on_host.node.leases import Leases


@pytest.fixture
def leases():
    return Leases()


def lock(index, written_at, ttl=10):
    return {
        "leader": {"index": index, "updated": written_at, "expire": written_at + ttl},
        "config": {"index": 1},
    }


@pytest.mark.parametrize("step", [-3600, 3600])
def test_the_steady_clock_ignores_a_step(monkeypatch, step):
    clock, system_time = SteadyTime(), time.time
    before = clock.time()
    assert before == pytest.approx(system_time(), abs=60)
    monkeypatch.setattr(time, "time", lambda: system_time() + step)
    assert before <= clock.time() < before + 60
    assert clock.sleep is time.sleep


@pytest.mark.parametrize("writers_clock", [0, 100, 10**9])
def test_a_lease_lasts_its_ttl_whatever_the_writers_clock_says(leases, writers_clock):
    for now in (100, 105, 109.9):
        leases.observe(lock(7, writers_clock), now)
        assert leases.take_expired(now, retry_after=1) == []
    assert leases.take_expired(110, retry_after=1) == ["leader"]


def test_a_renewal_extends_the_lease(leases):
    leases.observe(lock(7, 0), 100)
    leases.observe(lock(8, -50), 109)
    assert leases.take_expired(118.9, retry_after=1) == []
    assert leases.take_expired(119, retry_after=1) == ["leader"]


def test_an_expiry_that_was_not_committed_is_repeated(leases):
    leases.observe(lock(7, 0), 100)
    assert [leases.take_expired(now, retry_after=1) for now in (110, 110.5, 111)] == [
        ["leader"],
        [],
        ["leader"],
    ]
    leases.observe({}, 111)
    assert leases.take_expired(200, retry_after=1) == []


def test_a_lease_is_extended_only_until_its_removal_was_requested(leases):
    leases.observe(lock(7, 0), 100)
    assert leases.extend(("leader", 7), 118)
    assert leases.take_expired(117, retry_after=1) == []
    assert leases.take_expired(118, retry_after=1) == ["leader"]
    assert not leases.extend(("leader", 7), 128)
