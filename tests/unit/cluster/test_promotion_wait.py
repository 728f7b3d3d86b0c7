"""While clients are paused, a wait ends as soon as it has succeeded, and begins no attempt after its end."""

import math
import threading
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from tests.fakes.small_cluster import hosts, runtime
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.cluster import switchover
from kbpg.cluster.switchover import ProxyWriteProbe, await_first_promoted
from kbpg.engine.transport import sql


@pytest.mark.parametrize(("ends", "is_stopped"), [(0.0, False), (math.inf, True)])
def test_no_attempt_begins_after_the_end(monkeypatch, ends, is_stopped):
    monkeypatch.setattr(sql, "connect", Mock(side_effect=OSError))
    cluster, stop = runtime("cluster", hosts()), threading.Event()
    if is_stopped:
        stop.set()
    assert await_first_promoted(cluster, ["db-2"], lambda: ends, stop) is None
    assert ProxyWriteProbe(cluster, "db-2", Mock(), stop).wait_for_writes(["px-1"], ends) == ["px-1"]
    sql.connect.assert_not_called()


@pytest.mark.timeout(HANG_TIMEOUT)
def test_a_promotion_ends_the_interval(monkeypatch):
    monkeypatch.setattr(switchover, "PROBE_INTERVAL", 10 * HANG_TIMEOUT)
    monkeypatch.setattr(
        switchover, "_leaves_recovery", lambda _, name, over: name == "db-3" and not over.wait(0.05)
    )
    cluster = runtime("cluster", hosts())
    assert await_first_promoted(cluster, ["db-2", "db-3"], lambda: math.inf, threading.Event()) == "db-3"


@pytest.mark.timeout(HANG_TIMEOUT)
def test_a_write_counts_while_its_proxy_is_still_being_resumed(monkeypatch):
    cluster, stop, resumed = runtime("cluster", hosts()), threading.Event(), threading.Event()
    address = str(cluster.context.inventory.host("db-2").address)
    monkeypatch.setattr(switchover, "write_through_proxy", lambda *_: nullcontext(address))

    def resume_slowly(_):
        stop.set()
        resumed.wait()

    failed = ProxyWriteProbe(cluster, "db-2", resume_slowly, stop).wait_for_writes(["px-1"], math.inf)
    resumed.set()
    assert failed == []
