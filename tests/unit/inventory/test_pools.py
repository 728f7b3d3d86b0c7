"""Many databases divide a fixed number of server connections."""

import pytest
from tests.unit.inventory.test_tuning import changed, promised, with_databases

from kbpg.inventory.model import OwnDatabase
from kbpg.inventory.pools import PoolSizes, pool_sizes
from kbpg.services import postgres


@pytest.mark.parametrize(
    ("count", "write", "read"),
    [(1, 20, 20), (15, 20, 20), (20, 20, 10), (50, 8, 4), (200, 2, 1), (700, 2, 1)],
)
def test_every_database_has_its_share_and_all_fit_into_max_connections(count, write, read):
    inventory = with_databases(count)
    proxies = promised(inventory)
    assert int(proxies[0]["shop0"]["max_db_connections"]) == write
    assert int(proxies[0]["shop0_ro"]["max_db_connections"]) == read
    opened = sum(int(each["max_db_connections"]) for proxy in proxies for each in proxy.values())
    assert opened < postgres.connections_needed(inventory)


def test_adding_databases_changes_max_connections_no_further():
    assert {postgres.max_connections(with_databases(count)) for count in range(15, 201)} == {1770}


def test_a_value_for_full_pools_of_200_databases_is_lowered():
    assert postgres.max_connections(with_databases(200), 16570) == 1770


def test_an_explicit_pool_size_comes_on_top():
    shared = with_databases(200)
    busy = OwnDatabase(name="busy", pool_size=20)
    inventory = shared.model_copy(update={"databases": (*shared.databases, busy)})
    assert pool_sizes(inventory) == pool_sizes(shared) | {"busy": PoolSizes(20, 20)}
    assert postgres.connections_needed(inventory) == postgres.connections_needed(shared) + 2 * 40


def test_40_shared_connections_for_each_database_give_full_pools():
    roomy = changed(pgbouncer={"shared_connections": 8000})
    inventory = roomy.model_copy(update={"databases": with_databases(200).databases})
    assert set(pool_sizes(inventory).values()) == {PoolSizes(20, 20)}
    assert postgres.max_connections(inventory) == 16570
