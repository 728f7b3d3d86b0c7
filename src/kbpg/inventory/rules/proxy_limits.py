"""The connection and memory limits of HAProxy and PgBouncer.

The kernel kills a process that reaches its memory limit, which drops all its connections, so the limit must cover as
many connections as the process accepts. Kernel socket buffers count towards the limit.
"""

from collections.abc import Iterator

from kbpg.common.units import MB
from kbpg.inventory.document import Loc, format_exact_size
from kbpg.inventory.model import Inventory
from kbpg.inventory.pooler_processes import clients_per_process
from kbpg.inventory.pools import MIN_READ_POOL_SIZE, MIN_WRITE_POOL_SIZE, pooled_connections
from kbpg.inventory.rules.registry import Violation, rule


@rule("pgbouncer", "databases", "roles", "cluster.database")
def check_pools_suffice_for_processes(inventory: Inventory) -> Iterator[Violation]:
    """Each process needs its share of every pool, and together they must not exceed it."""
    own = inventory.pgbouncer
    if own.processes == 1:
        return

    def check(place: Loc, size: int | None, per_process: int) -> Iterator[Violation]:
        least = per_process * own.processes
        if size is not None and size < least:
            yield (
                place,
                f"expected {least} or more, because pgbouncer.processes is {own.processes}, got {size}",
            )

    yield from check(("pgbouncer", "pool_size"), own.pool_size, MIN_WRITE_POOL_SIZE)
    yield from check(("pgbouncer", "read_pool_size"), own.read_pool_size, MIN_READ_POOL_SIZE)
    sharing = sum(database.pool_size is None for database in inventory.other_databases)
    shared = sharing * (MIN_WRITE_POOL_SIZE + MIN_READ_POOL_SIZE)
    yield from check(("pgbouncer", "shared_connections"), own.shared_connections, shared)
    for index, database in enumerate(inventory.databases):
        yield from check(("databases", index, "pool_size"), database.pool_size, MIN_WRITE_POOL_SIZE)
    for index, role in enumerate(inventory.roles):
        yield from check(("roles", index, "connection_limit"), role.connection_limit, len(inventory.proxies))


@rule("pgbouncer.transaction_wait", "pgbouncer.query_wait_timeout")
def check_transaction_wait(inventory: Inventory) -> Iterator[Violation]:
    own = inventory.pgbouncer
    if own.transaction_wait_seconds > own.max_transaction_wait:
        yield (
            ("pgbouncer", "transaction_wait"),
            f"paused clients could time out: expected at most {own.max_transaction_wait}, "
            f"or set pgbouncer.query_wait_timeout to {4 * own.transaction_wait_seconds}",
        )


DEFAULT_MEMORY_LIMIT = 1024 * MB
"""The memory limit of each service if the inventory sets none and its connections need no more."""
BASE_MEMORY = 64 * MB
"""Bytes that a service needs without connections. Measured: HAProxy 3.0.11 uses 6 MB with 2 threads and 24 MB with
64, its default maximum; PgBouncer 1.24.1 uses 3 MB; executable and libraries add 20 MB to each. The rest is for
health checks, tmpfs (at most 4 MB) and prepared statements."""
HAPROXY_BYTES_PER_CONNECTION = (1 << 30) // 20_000
"""Bytes per HAProxy connection with full buffers, including the kernel's: 20,000 per GB (HAProxy's starter guide,
3.6 Sizing). HAProxy's own share is two buffers of `tune.bufsize`, 16 kB each. Measured when idle: 3.4 kB."""
PGBOUNCER_BYTES_PER_CONNECTION = 64 * 1024
"""Bytes per PgBouncer connection. Measured idle with TLS: 23 kB for a client connection (1.2 kB without TLS), 56 kB
for a server connection (PgBouncer 1.24.1, OpenSSL 3.5.9). Traffic adds `pkt_buf` (4 kB) and two TLS records (17 kB
each), but never on all connections at once: they are freed again (SSL_MODE_RELEASE_BUFFERS in libusual's tls.c)."""


@rule("haproxy.max_connections", "haproxy.memory_limit")
def check_haproxy_memory_limit(inventory: Inventory) -> Iterator[Violation]:
    own = inventory.haproxy
    of = f"max_connections ({own.max_connections})"
    yield from _check_memory_limit("haproxy", own.memory_limit, _haproxy_required_memory(inventory), of)


@rule(
    "pgbouncer.memory_limit",
    "pgbouncer.processes",
    "pgbouncer.max_client_connections",
    "pgbouncer.pool_size",
    "pgbouncer.reserve_pool_size",
    "pgbouncer.read_pool_size",
    "pgbouncer.shared_connections",
    "databases",
)
def check_pgbouncer_memory_limit(inventory: Inventory) -> Iterator[Violation]:
    own = inventory.pgbouncer
    of = f"max_client_connections ({own.required_clients}) and pools"
    yield from _check_memory_limit("pgbouncer", own.memory_limit, _pgbouncer_required_memory(inventory), of)


def haproxy_memory_limit(inventory: Inventory) -> int:
    """Return each HAProxy's memory limit in bytes; 0 means no limit."""
    return _effective_memory_limit(inventory.haproxy.memory_limit, _haproxy_required_memory(inventory))


def pgbouncer_memory_limit(inventory: Inventory) -> int:
    """Return each PgBouncer's memory limit in bytes; 0 means no limit."""
    own = inventory.pgbouncer
    computed = max(own.processes * DEFAULT_MEMORY_LIMIT, _pgbouncer_required_memory(inventory))
    return _effective_memory_limit(own.memory_limit, computed)


def _effective_memory_limit(given: int | None, needed: int) -> int:
    return max(DEFAULT_MEMORY_LIMIT, needed) if given is None else given


def _haproxy_required_memory(inventory: Inventory) -> int:
    """Return enough for two workers: after a reload, the old one keeps its connections until `drain_timeout`."""
    return _round_up_to_mb(
        2 * (BASE_MEMORY + inventory.haproxy.max_connections * HAPROXY_BYTES_PER_CONNECTION)
    )


def _pgbouncer_required_memory(inventory: Inventory) -> int:
    """Return enough for the clients and pools; a reload does not start a second process."""
    own = inventory.pgbouncer
    clients = own.processes * clients_per_process(own.required_clients, own.processes)
    servers = pgbouncer_server_connections(inventory)
    return _round_up_to_mb(own.processes * BASE_MEMORY + (clients + servers) * PGBOUNCER_BYTES_PER_CONNECTION)


def _round_up_to_mb(size: int) -> int:
    return -(-size // MB) * MB


def _check_memory_limit(section: str, limit: int | None, needed: int, of: str) -> Iterator[Violation]:
    if limit is not None and 0 < limit < needed:
        yield (
            (section, "memory_limit"),
            f"expected {format_exact_size(needed)} or more for {of}, got {format_exact_size(limit)}: raise "
            "the limit, allow fewer "
            "connections, or omit the key to have it computed; 0 means no limit",
        )


def max_pgbouncer_connections(inventory: Inventory) -> int:
    """Return the client and server connections that one PgBouncer must be able to hold."""
    return inventory.pgbouncer.required_clients + pgbouncer_server_connections(inventory)


def pgbouncer_server_connections(inventory: Inventory) -> int:
    """Return the maximum number of server connections of one PgBouncer.

    Includes an allowance for the pools of a few databases that are not in the inventory.
    """
    own = inventory.pgbouncer
    listed = own.read_pool_size + pooled_connections(inventory)
    return 10 * (own.pool_size + own.reserve_pool_size) + listed
