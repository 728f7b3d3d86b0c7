"""Counting clients: direct HAProxy clients are distinguished from PgBouncer connections by backend PID."""

import pytest
from tests.fakes.small_cluster import PROXIES, runtime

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
