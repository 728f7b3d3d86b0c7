"""PgBouncer builds these queries in a buffer of 512 bytes, and silently closes the connection if one does not fit."""

import re

import pytest
from tests.fakes.small_cluster import context

from kbpg.engine.transport.trust import TlsState
from kbpg.services.templates import render


@pytest.mark.parametrize("isolation", ["idle", "strict"])
def test_the_queries_that_reset_a_session_fit(isolation):
    inventory = context(f"pgbouncer: {{isolation: {isolation}}}\n").inventory
    ini = render(
        "pgbouncer/pgbouncer.ini.j2", inventory=inventory, host=inventory.proxies[0], tls=TlsState("off")
    )
    queries = re.findall(r"^server_(?:check|reset)_query = (.*)", ini, re.MULTILINE)
    assert 100 < max(map(len, queries)) <= 506
