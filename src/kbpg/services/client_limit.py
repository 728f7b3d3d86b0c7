"""How many clients a proxy's PgBouncer accepts."""

from kbpg.engine.facts import Fact, Facts
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.proxy_limits import (
    BASE_MEMORY,
    PGBOUNCER_BYTES_PER_CONNECTION,
    pgbouncer_memory_limit,
    pgbouncer_server_connections,
)
from kbpg.inventory.services import MIN_COMPUTED_CLIENTS
from kbpg.services.machine import HardwareFact, SystemFact

SPARE_FILES = 200
"""For PgBouncer's listening sockets, peers and configuration files."""
MEMORY_PERCENT = 25
"""Of a proxy's memory, for PgBouncer."""
MEMORY_PERCENT_BESIDE_POSTGRESQL = 10
CLIENT_ROUNDING = 1000
"""So that a few megabytes more or less rarely change the configuration."""


def client_limit_facts(inventory: Inventory) -> tuple[Fact[object], ...]:
    return () if inventory.pgbouncer.max_client_connections else (HardwareFact(), SystemFact())


def client_limit(inventory: Inventory, proxy: str, facts: Facts) -> int:
    """Return the inventory's limit, or the clients that the proxy has memory and files for. Raises `NotKnown`."""
    if explicit := inventory.pgbouncer.max_client_connections:
        return explicit
    processes = inventory.pgbouncer.processes
    servers = pgbouncer_server_connections(inventory)
    memory = _memory_for_pgbouncer(inventory, proxy, facts) - processes * BASE_MEMORY
    by_memory = memory // PGBOUNCER_BYTES_PER_CONNECTION - servers
    if processes > 1:  # each accepts twice its share: see `clients_per_process`
        by_memory //= 2
    by_files = facts.get(SystemFact(), proxy).open_files - SPARE_FILES - servers
    clients = min(by_memory, by_files)
    return max(MIN_COMPUTED_CLIENTS, clients // CLIENT_ROUNDING * CLIENT_ROUNDING)


def _memory_for_pgbouncer(inventory: Inventory, proxy: str, facts: Facts) -> int:
    percent = MEMORY_PERCENT_BESIDE_POSTGRESQL if inventory.is_db(proxy) else MEMORY_PERCENT
    share = facts.get(HardwareFact(), proxy).memory * percent // 100
    return min(share, pgbouncer_memory_limit(inventory) or share)
