"""Before it pauses PgBouncer, kbpg waits for the long transactions of its clients."""

import pytest
from tests.fakes.small_cluster import PROXIES, context, hosts, looking

from kbpg.cluster.pooler_pause import await_no_long_transactions
from kbpg.common.errors import NotConverged
from kbpg.engine.facts import Facts


@pytest.fixture
def wait(monkeypatch, clock):
    def run(address, ends_at):
        rows = [(71, "shop", "orders", "idle in transaction", 9, address)]
        monkeypatch.setattr(Facts, "get_or_none", lambda *_: rows if clock.now < ends_at else [])
        await_no_long_transactions(looking(hosts(), context(), lambda _: {}), "db-1", PROXIES)
        return clock.now

    return run


@pytest.mark.parametrize(("address", "seconds"), [("192.0.2.11", 5), ("192.0.2.99", 0)])
def test_only_transactions_through_a_proxy_are_waited_for(wait, address, seconds):
    assert wait(address, ends_at=5) == seconds


def test_the_timeout_names_the_transaction(wait):
    with pytest.raises(NotConverged, match="waiting for transactions on db-1; nothing was changed") as raised:
        wait("192.0.2.11", ends_at=60)
    assert "shop on orders through px-1, idle in transaction" in raised.value.detail[0]
    assert "pg_terminate_backend(71)" in raised.value.hint
