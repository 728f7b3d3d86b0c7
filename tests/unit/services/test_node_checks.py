"""When Patroni answers a health check without a query (templates/patroni/node_checks.py)."""

import importlib
from types import SimpleNamespace as Fake

import pytest

from kbpg.services.templates import templates_directory

PUBLISHED = 500


@pytest.fixture
def node_checks(monkeypatch):
    monkeypatch.syspath_prepend(templates_directory() / "patroni")
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    return importlib.import_module("node_checks")


def patroni(role, replayed=None, *, state="running", flushed=PUBLISHED, has_lock=False, has_store=True):
    sample = Fake(flushed=flushed, replayed=replayed)
    return Fake(
        postgresql=Fake(role=role, state=state, server_version=160004),
        ha=Fake(kbpg=Fake(wal=Fake(sample=sample)), is_leader=lambda: has_lock),
        dcs=Fake(cluster=Fake(status=Fake(last_lsn=PUBLISHED)) if has_store else None),
    )


def test_a_primary_and_a_current_replica_need_no_query(node_checks):
    common = {"state": "running", "server_version": 160004}
    assert node_checks.sampled_status(patroni("primary", has_lock=True)) == common | {"role": "primary"}
    assert node_checks.sampled_status(patroni("replica", PUBLISHED)) == common | {
        "role": "replica",
        "xlog": {"replayed_location": PUBLISHED},
    }


@pytest.mark.parametrize(
    "node",
    [
        pytest.param(patroni("replica", PUBLISHED - 1), id="behind when sampled"),
        pytest.param(patroni("replica", PUBLISHED, has_lock=True), id="about to be promoted"),
        pytest.param(patroni("promoted", PUBLISHED, has_lock=True), id="being promoted"),
        pytest.param(patroni("replica"), id="promoted by hand"),
        pytest.param(patroni("primary", PUBLISHED), id="restarted in recovery by hand"),
        pytest.param(patroni("primary", flushed=0), id="the sample failed"),
        pytest.param(patroni("primary", state="stopping"), id="stopping"),
        pytest.param(patroni("primary", has_store=False), id="without the store"),
        pytest.param(patroni("standby_leader", PUBLISHED, has_lock=True), id="standby site"),
    ],
)
def test_any_doubt_needs_a_query(node_checks, node):
    assert node_checks.sampled_status(node) is None


def test_a_connection_is_closed_after_a_minute_and_when_patroni_exits(node_checks, monkeypatch):
    clock = Fake(monotonic=lambda: 100.0)
    monkeypatch.setattr(node_checks, "time", clock)
    handler = Fake(server=Fake(patroni=Fake(received_sigterm=False)))
    assert node_checks.may_stay_open(handler)
    clock.monotonic = lambda: 159.0
    assert node_checks.may_stay_open(handler)
    handler.server.patroni.received_sigterm = True
    assert not node_checks.may_stay_open(handler)
    handler.server.patroni.received_sigterm = False
    clock.monotonic = lambda: 161.0
    assert not node_checks.may_stay_open(handler)
