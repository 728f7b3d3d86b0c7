"""Counting clients: direct HAProxy clients are distinguished from PgBouncer connections by backend PID."""

from dataclasses import replace

import pytest
from tests.fakes.small_cluster import PROXIES, context, runtime
from tests.fakes.two_sites import write_inventories

from kbpg.inventory.load import load
from kbpg.operations.uninstall import _SESSIONS, PoolFact, count_connected_clients
from kbpg.services import pgbouncer
from kbpg.services.sql_facts import RowsFact


@pytest.mark.parametrize(
    ("from_proxy", "servers", "through"),
    [
        ([], [], {}),
        ([10, 11], [10, 11], {}),
        ([10, 11, 12], [10, 11], {"through HAProxy": 1}),
        pytest.param([10, 12], [10, 11], {"through HAProxy": 1}, id="a PgBouncer has just connected"),
        pytest.param([10, 10], [10], {"through HAProxy": 1}, id="one number on two hosts"),
    ],
)
def test_a_client_of_haproxy_is_counted(
    from_proxy: list[int], servers: list[int], through: dict[str, int]
) -> None:
    there = runtime("cluster", {})
    address = str(there.context.inventory.proxies[0].address)
    sessions = RowsFact(there.context.superuser_login(), "sessions", _SESSIONS, live=True)
    pool = PoolFact(pgbouncer.console_login(there.context))
    answers: dict[str, dict[str, object]] = {
        "db-1": {sessions.key: tuple((address, False, pid) for pid in from_proxy)},
        PROXIES[0]: {pool.key: (0, tuple(servers))},
    }
    assert count_connected_clients(runtime("cluster", {}, answers)) == through


def test_the_other_sites_proxies_are_told_from_direct_clients(tmp_path) -> None:
    inventory = load(write_inventories(tmp_path)[0])
    site = replace(context(), inventory=inventory)
    sessions = RowsFact(site.superuser_login(), "sessions", _SESSIONS, live=True)
    rows = ((str(inventory.peer.proxies[0].address), False, 10), ("198.51.100.7", False, 11))
    there = replace(runtime("cluster", {}, {"a-db": {sessions.key: rows}}), context=site)
    assert count_connected_clients(there) == {
        "on the db hosts": 1,
        "through the other site's proxies, or idle in their pools": 1,
    }
