"""A pause waits for the logins of many pools."""

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.fake_pgbouncer import FakePgBouncer
from tests.fakes.small_cluster import context

from kbpg.cluster.login_burst import STALL_TIMEOUT, await_end_of_login_burst
from kbpg.cluster.pooler_pause import transaction_timeout
from kbpg.services.pgbouncer import AdminConsole

POOLS = 33


@pytest.mark.parametrize(("logins_per_second", "seconds"), [(1, POOLS), (0, STALL_TIMEOUT)])
def test_it_waits_as_long_as_logins_succeed(monkeypatch, clock, logins_per_second, seconds):
    def show_pools(*_):
        done = int(clock.now * logins_per_second)
        return [{"sv_login": POOLS - done, "sv_idle": done, "sv_active": 0, "sv_used": 0, "sv_tested": 0}]

    FakePgBouncer(monkeypatch, 1)
    monkeypatch.setattr(AdminConsole, "show", show_pools)
    many = context("databases:\n" + "".join(f"  - name: shop{n}\n" for n in range(POOLS)))
    await_end_of_login_burst(many, FakeHost("px-1"))
    assert clock.now == pytest.approx(seconds, abs=1)


@pytest.mark.parametrize(("server_connections", "seconds"), [(0, 2.5), (400, 6.5), (5000, 10)])
def test_closing_many_connections_leaves_transactions_more_time(server_connections, seconds):
    assert transaction_timeout(context(), server_connections) == seconds
