"""Waiting for PgBouncer to return to the HAProxy on its own host."""

from types import SimpleNamespace

import pytest

from kbpg.cluster.pooler_route import await_local_routes
from kbpg.common.errors import HostError
from kbpg.services import pgbouncer

pytestmark = pytest.mark.usefixtures("clock")

LOCAL = "127.0.0.1"
OTHER = "192.0.2.22"


def remaining_after(monkeypatch, show):
    monkeypatch.setattr(pgbouncer, "run_show_command", lambda context, host, what: show(what))
    proxies = [SimpleNamespace(name="a", address="192.0.2.21"), SimpleNamespace(name="b", address=OTHER)]
    pooler = SimpleNamespace(transaction_wait_seconds=15)
    context = SimpleNamespace(inventory=SimpleNamespace(proxies=proxies, pgbouncer=pooler))
    return await_local_routes(SimpleNamespace(context=context, hosts={"a": None}), ["a", "b"])


@pytest.mark.parametrize(
    ("configured", "connected", "expected"),
    [
        (LOCAL, [LOCAL], []),
        (f"{LOCAL},{OTHER}", [LOCAL], []),
        (OTHER, [], ["a"]),
        (LOCAL, [LOCAL, OTHER], ["a"]),
    ],
)
def test_the_configuration_and_open_connections_both_count(monkeypatch, configured, connected, expected):
    rows = {
        "DATABASES": [{"host": None}, {"host": configured}],
        "SERVERS": [{"addr": address} for address in connected],
    }
    assert remaining_after(monkeypatch, rows.get) == expected


def test_it_waits_for_the_return(monkeypatch):
    hosts = [OTHER, OTHER, LOCAL]

    def show(what):
        return [{"host": hosts.pop(0)}] if what == "DATABASES" else []

    assert remaining_after(monkeypatch, show) == []
    assert hosts == []


def test_a_pgbouncer_that_is_down_is_not_waited_for(monkeypatch):
    def show(what):
        raise HostError("a", "connection refused")

    assert remaining_after(monkeypatch, show) == []
