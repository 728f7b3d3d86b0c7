"""The pool sizes of the databases other than the application's (docs/adr/0014-databases-and-roles.md)."""

from dataclasses import dataclass

from kbpg.inventory.model import Inventory

DEFAULT_POOL_SIZE = 20
"""Of a database without a `pool_size`, while `pgbouncer.shared_connections` has that many for each."""
MIN_WRITE_POOL_SIZE = 2
"""With one connection, a migration tool that holds a lock in a second transaction would wait for itself."""
MIN_READ_POOL_SIZE = 1


@dataclass(frozen=True)
class PoolSizes:
    """The most server connections from one proxy to NAME and to NAME_ro, for all roles together."""

    write: int
    read: int


def pool_sizes(inventory: Inventory) -> dict[str, PoolSizes]:
    share = _equal_share(inventory)
    return {
        database.name: PoolSizes(database.pool_size, database.pool_size) if database.pool_size else share
        for database in inventory.other_databases
    }


def pooled_connections(inventory: Inventory) -> int:
    """Return the server connections to set aside for these pools on one proxy.

    What rounding leaves of `shared_connections` counts too. Otherwise adding a database could lower the result, and
    with it `max_connections`, which needs a restart.
    """
    explicit = sum(2 * database.pool_size for database in inventory.other_databases if database.pool_size)
    count = _count_sharing_databases(inventory)
    least = count * (MIN_WRITE_POOL_SIZE + MIN_READ_POOL_SIZE)
    most = count * 2 * DEFAULT_POOL_SIZE
    return explicit + max(least, min(inventory.pgbouncer.shared_connections, most))


def _equal_share(inventory: Inventory) -> PoolSizes:
    """Writes get two thirds of a database's share, because many applications never use NAME_ro."""
    share = inventory.pgbouncer.shared_connections // max(1, _count_sharing_databases(inventory))
    write = max(MIN_WRITE_POOL_SIZE, min(share * 2 // 3, DEFAULT_POOL_SIZE))
    read = max(MIN_READ_POOL_SIZE, min(share - write, DEFAULT_POOL_SIZE))
    return PoolSizes(write, read)


def _count_sharing_databases(inventory: Inventory) -> int:
    return sum(database.pool_size is None for database in inventory.other_databases)
