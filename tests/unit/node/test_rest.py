"""What kbpg adds to the responses of Patroni's REST API."""

from types import SimpleNamespace as Fake
from unittest.mock import Mock

import pytest

from kbpg.on_host.node import rest
from kbpg.on_host.node.adapter.node import Node
from kbpg.on_host.node.probes import Sample

PUBLISHED = 500


def sampled(role, replayed=None, *, state="running", flushed=PUBLISHED, has_lock=False, has_store=True):
    ha = Fake(
        state_handler=Fake(role=role, state=state, server_version=160004),
        is_leader=lambda: has_lock,
        dcs=Fake(cluster=Fake(status=Fake(last_lsn=PUBLISHED)) if has_store else None),
    )
    return Node(ha), Sample(flushed, replayed)


def test_a_primary_and_a_current_replica_need_no_query():
    common = {"state": "running", "server_version": 160004}
    assert rest.sampled_status(*sampled("primary", has_lock=True)) == common | {"role": "primary"}
    assert rest.sampled_status(*sampled("replica", PUBLISHED)) == common | {
        "role": "replica",
        "xlog": {"replayed_location": PUBLISHED},
    }


@pytest.mark.parametrize(
    "node",
    [
        pytest.param(sampled("replica", PUBLISHED - 1), id="behind when sampled"),
        pytest.param(sampled("replica", PUBLISHED, has_lock=True), id="about to be promoted"),
        pytest.param(sampled("promoted", PUBLISHED, has_lock=True), id="being promoted"),
        pytest.param(sampled("replica"), id="promoted by hand"),
        pytest.param(sampled("primary", PUBLISHED), id="restarted in recovery by hand"),
        pytest.param(sampled("primary", flushed=0), id="the sample failed"),
        pytest.param(sampled("primary", state="stopping"), id="stopping"),
        pytest.param(sampled("primary", has_store=False), id="without the store"),
        pytest.param(sampled("standby_leader", PUBLISHED, has_lock=True), id="standby site"),
    ],
)
def test_any_doubt_needs_a_query(node):
    assert rest.sampled_status(*node) is None


def test_a_connection_is_closed_after_a_minute_and_when_patroni_exits(monkeypatch):
    clock = Fake(monotonic=lambda: 100.0)
    monkeypatch.setattr(rest, "time", clock)
    node = Fake(is_exiting=False)
    connection = rest.Connection(Fake(node=node))
    assert connection.may_stay_open()
    clock.monotonic = lambda: 159.0
    assert connection.may_stay_open()
    node.is_exiting = True
    assert not connection.may_stay_open()
    node.is_exiting = False
    clock.monotonic = lambda: 161.0
    assert not connection.may_stay_open()


def read_check(delay, primaries):
    return rest.Request("/replica", {"delay": [delay], "primaries": [primaries]}, is_health_check=False)


@pytest.fixture
def extension():
    return Mock(monitor=Mock(report=dict))


@pytest.mark.parametrize(
    ("delay", "primaries", "state"), [("25", "1", "isolated"), ("25", "0", "stale"), ("0", "1", "running")]
)
def test_the_state_of_a_replica_without_contact(extension, delay, primaries, state):
    extension.monitor.is_cut_off.return_value = True
    extension.monitor.may_serve_reads.return_value = False
    status = {"state": "running", "xlog": {"replayed_location": PUBLISHED}}
    assert rest.Connection(extension).status(read_check(delay, primaries), lambda: status)["state"] == state


@pytest.mark.parametrize(
    ("lag", "delay", "primaries", "code"),
    [
        (25, "25", "1", 200),
        (26, "25", "1", 503),
        (None, "25", "1", 503),
        (26, "25", "0", 200),
        (26, "0", "1", 200),
    ],
)
def test_a_standby_leader_serves_reads_unless_the_source_has_newer_data(
    extension, lag, delay, primaries, code
):
    extension.site.lag.seconds = lag
    connection = rest.Connection(extension)
    request = read_check(delay, primaries)
    connection.status(request, lambda: {"state": "running", "role": "standby_leader"})
    assert connection.status_code(request, 503) == code
