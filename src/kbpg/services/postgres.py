"""Compute PostgreSQL's parameters from a db host's memory and cores, and from the inventory.

Sources: the chapter "Resource Consumption" of PostgreSQL's documentation (shared_buffers 25 % of memory), the
formulas of PgTune (https://github.com/le0pard/pgtune, web application on SSDs), and Patroni's CMDLINE_OPTIONS
(patroni/postgresql/config.py) for lower bounds.
"""

import math
import re
from collections.abc import Collection, Mapping

from kbpg.common.units import GB, KB, MB
from kbpg.inventory.document import version_tuple
from kbpg.inventory.extensions import extension_libraries, extension_settings
from kbpg.inventory.model import Inventory
from kbpg.inventory.pools import pooled_connections
from kbpg.inventory.rules.versions import FIXED_HNSW
from kbpg.inventory.services import Parameter, parse_memory_setting
from kbpg.on_host.log_parsing.formats import LOG_LINE_PREFIX

BLOCK_SIZE = 8 * KB
"""Bytes of one of PostgreSQL's buffers, the unit of `shared_buffers`."""

AUTH_CONNECTIONS = 5
"""The most server connections that one PgBouncer keeps for its auth query; pgbouncer.ini.j2 sets the same limit."""
CHANGED_PATH_ERROR = "search_path changed"
"""In the error with which PgBouncer's session reset closes a server connection (session_reset.j2)."""
SUPERUSER_CONNECTIONS = 10
"""The same for the cluster's superuser, in each database."""
OTHER_CONNECTIONS = 5
"""The same for any other role in `postgres`, which is used only briefly and for password lookups."""
UNLISTED_CONNECTIONS = 12
"""The same for all roles together in a database that is not in the inventory. A drill uses such a database, and needs
one connection per client even while a single proxy serves them all."""
DIRECT_CONNECTIONS = 40
"""Allowance for connections that bypass the pools: through HAProxy, Patroni, kbpg, backups, monitoring. It also
covers any second database that is not in the inventory: see `connections_needed`."""
INTERNAL_CONNECTIONS = 30
"""Kept from direct clients for Patroni, pg_rewind, kbpg, backups and monitoring."""
SPARE_CONNECTIONS = 120
"""Allowance per PgBouncer for future databases: three with write and read pools of the default size. Changing
`max_connections` requires a restart."""
RESERVED_CONNECTIONS = 5
"""superuser_reserved_connections, so that Patroni and an administrator can always connect."""
MEMORY_ROUNDING = 256 * MB
"""Memory is rounded down to this, so that a kernel that reserves 3 MB more does not cause a PostgreSQL restart."""
WAL_DISK_PERCENT = {"max_wal_size": 10, "wal_keep_size": 15, "max_slot_wal_keep_size": 25}
"""The maximum of each limit in percent of the data file system. The last two retain the same files."""
MIN_WAL_LIMIT = 256 * MB
"""The minimum of these limits in bytes, however small the disk: 16 segments."""

MIN_WAL_KEEP_SIZE = 16 * MB
"""Bytes. Patroni replaces a smaller `wal_keep_size` with 128 MB (CMDLINE_OPTIONS)."""
MAX_MAINTENANCE_WORK_MEM, MAX_WORK_MEM, MAX_WORKERS_PER_GATHER = 2 * GB, 256 * MB, 4
"""The largest `maintenance_work_mem`, `work_mem` and `max_parallel_workers_per_gather` that kbpg computes."""
DEFAULT_SHARED_MEMORY = 8 * GB
"""Bytes of /dev/shm in PostgreSQL's container: enough for any computed settings. A limit, not a reservation."""

PRELOAD_SETTING = "shared_preload_libraries"

HARDWARE_PARAMETERS = frozenset(
    {
        *("shared_buffers", "effective_cache_size", "work_mem", "maintenance_work_mem"),
        *("max_wal_size", "min_wal_size", "wal_keep_size", "max_slot_wal_keep_size"),
        *("max_worker_processes", "max_parallel_workers", "max_parallel_workers_per_gather"),
        "max_parallel_maintenance_workers",
    }
)
"""Parameters that are derived from the smallest db host's memory, cores or disk."""

FIXED_PARAMETERS: dict[str, Parameter] = {
    # Required for durable commits, pg_rewind and SCRAM.
    "synchronous_commit": "on",
    "password_encryption": "scram-sha-256",
    "wal_log_hints": "on",
    # A client or a host that vanished is noticed within about a minute; units are seconds.
    "tcp_keepalives_idle": 30,
    "tcp_keepalives_interval": 10,
    "tcp_keepalives_count": 3,
    "client_connection_check_interval": "10s",
    # A primary that is cut off can shut down and rejoin only after its replication connections have timed out (a fast
    # shutdown waits for them), by default after 60 s. The cost: a replica whose disk stalls for longer than this has
    # to reconnect.
    "wal_sender_timeout": "20s",
    # A replica that lost its primary sleeps this long between attempts, by default 5 s. A promotion requested during
    # the sleep is delayed until the next attempt (measured: 2 s after `pg_ctl promote`).
    "wal_retrieve_retry_interval": "500ms",
    # For SSDs (PgTune). JIT costs more than it saves on the short queries that are typical of a transaction pool.
    "random_page_cost": "1.1",
    "effective_io_concurrency": 200,
    "jit": "off",
    # Fewer full-page images between checkpoints, and smaller ones.
    "checkpoint_timeout": "15min",
    "checkpoint_completion_target": "0.9",
    "wal_compression": "pglz",
    "superuser_reserved_connections": RESERVED_CONNECTIONS,
    # Log to stderr, which is the container's log: connections, and changes to roles, privileges and tables. Passwords
    # are masked on the way (on_host/node/log_relay.py). Slow statements are not logged,
    # because they may contain data; pg_stat_statements shows them without their values.
    PRELOAD_SETTING: "pg_stat_statements",
    "pg_stat_statements.track_utility": "off",  # their text keeps its literals, such as a role's password
    "logging_collector": "off",
    "log_line_prefix": LOG_LINE_PREFIX,
    "log_connections": "on",
    "log_disconnections": "on",
    "log_statement": "ddl",
    "log_checkpoints": "on",
    "log_lock_waits": "on",
    "log_temp_files": "64MB",
    "log_autovacuum_min_duration": "10s",
}
"""Parameters that are the same in every cluster."""


def compute_parameters(
    memory: int,
    cores: int,
    inventory: Inventory,
    disk: int | None = None,
    connections: int | None = None,
    slots: Collection[str] = (),
    senders: int | None = None,
) -> dict[str, Parameter]:
    """Return PostgreSQL's parameters for hosts of `memory` bytes and `cores` cores, sorted by name.

    `disk` is the size in bytes of the smallest data file system; None if unknown. `connections` is the cluster's
    current `max_connections`; None if there is no cluster yet. `slots` are the logical slots that kbpg has created:
    PostgreSQL does not start without the settings for them, even once they are no longer in the inventory.
    `senders` is the current `max_wal_senders`, which is kept when db hosts are removed.

    The parameters are the same on all nodes (a replica with a smaller max_connections than its primary does not
    start), so pass the values of the smallest host. Values are formatted as SHOW prints them: `1GB`, not `1024MB`;
    `on`, not true. `inventory.postgresql.parameters` override the computed ones.
    """
    memory = max(memory // MEMORY_ROUNDING, 1) * MEMORY_ROUNDING
    own = {name: _bool_to_on_off(value) for name, value in inventory.postgresql.parameters.items()}
    computed = {
        **FIXED_PARAMETERS,
        **inventory.versions.major.parameters,
        **_archiving_parameters(inventory),
        **extension_settings(inventory),
        "max_connections": max_connections(inventory, connections),
        **_memory_parameters(memory, _connections_sharing_memory(inventory, connections)),
        **_wal_parameters(memory, disk, own),
        **_replication_parameters(inventory, {*inventory.slot_names, *slots}, senders),
    }
    possible = {name: value for name, (value, _) in adjusted_parameters(memory, inventory).items()}
    merged = {**computed, **_worker_parameters(cores, inventory), **own, **possible}
    return dict(sorted({**merged, PRELOAD_SETTING: preload_setting(inventory)}.items()))


def preload_setting(inventory: Inventory) -> Parameter:
    """Return shared_preload_libraries: the inventory's value or the default, plus what the extensions need."""
    given = _bool_to_on_off(
        inventory.postgresql.parameters.get(PRELOAD_SETTING, FIXED_PARAMETERS[PRELOAD_SETTING])
    )
    listed = split_libraries(given)
    more = [name for name in extension_libraries(inventory) if name not in listed]
    return ",".join([*listed.values(), *more]) if more else given


def split_libraries(setting: object) -> dict[str, str]:
    """Return the entries of shared_preload_libraries as written, by their name without `$libdir/` and `.so`."""
    entries = (each.strip() for each in str(setting).split(","))
    return {re.sub(r"^[\"']*(\$libdir/)?|(\.so)?[\"']*$", "", each): each for each in entries if each}


def _archiving_parameters(inventory: Inventory) -> dict[str, Parameter]:
    """Return the WAL archiving parameters; none without backups."""
    if inventory.backup is None:
        return {}
    # Until step 07 has run, the command fails and WAL waits. A script without archive.env is an older version's,
    # which must not run on a replica
    script = "/etc/pgbackrest/archive.sh"
    installed = f"test -e /etc/pgbackrest/archive.env -o -e {script} -a ! -e standby.signal"
    return {
        "archive_mode": "always",
        "archive_command": f"{installed} && sh {script} %p {inventory.cluster.name}",
        "archive_timeout": _format_duration(inventory.backup.archive_timeout),
    }


def _format_duration(seconds: int) -> str:
    """Return seconds as PostgreSQL prints them: in the largest unit that divides them."""
    unit, name = next(
        (unit, name) for unit, name in ((3600, "h"), (60, "min"), (1, "s")) if seconds % unit == 0
    )
    return f"{seconds // unit}{name}"


def adjusted_parameters(memory: int, inventory: Inventory) -> dict[str, tuple[Parameter, str]]:
    """Return the inventory's parameters that cannot be used as given, each with its adjusted value and the reason."""
    own = inventory.postgresql.parameters
    found = dict[str, tuple[Parameter, str]]()
    kept = parse_memory_setting(own.get("wal_keep_size", ""), MB)
    if kept is not None and kept < MIN_WAL_KEEP_SIZE:
        found["wal_keep_size"] = (
            format_memory_setting(MIN_WAL_KEEP_SIZE),
            "Patroni would replace a smaller value with 128MB",
        )
    memory = max(memory // MEMORY_ROUNDING, 1) * MEMORY_ROUNDING
    buffers = parse_memory_setting(own.get("shared_buffers", ""), BLOCK_SIZE) or _shared_buffers(memory)
    most = max(memory - buffers, 64 * MB)
    if (parse_memory_setting(own.get("maintenance_work_mem", ""), KB) or 0) > most:
        why = (
            f"the smallest db host has {format_memory_setting(memory)} of memory, shared_buffers uses "
            f"{format_memory_setting(buffers)}, and a parallel "
            "index build allocates all of maintenance_work_mem at once"
        )
        found["maintenance_work_mem"] = format_memory_setting(most), why
    return found


def container_shm_size(inventory: Inventory) -> int:
    """Return the bytes of /dev/shm that PostgreSQL's container may use.

    A parallel HNSW build allocates all of `maintenance_work_mem` there at once, and a parallel hash join `work_mem`
    times `hash_mem_multiplier` per process; the result allows for one of each. It is a power of two and at least
    `DEFAULT_SHARED_MEMORY`, because changing it replaces the container.
    """
    own = inventory.postgresql.parameters
    build = parse_memory_setting(own.get("maintenance_work_mem", ""), KB) or MAX_MAINTENANCE_WORK_MEM
    hashed = (parse_memory_setting(own.get("work_mem", ""), KB) or MAX_WORK_MEM) * _numeric_parameter(
        own, "hash_mem_multiplier", 2
    )
    processes = 1 + _numeric_parameter(own, "max_parallel_workers_per_gather", MAX_WORKERS_PER_GATHER)
    needed = math.ceil(build + hashed * processes)
    return max(DEFAULT_SHARED_MEMORY, 1 << (needed - 1).bit_length())


def _numeric_parameter(own: Mapping[str, Parameter], name: str, usual: float) -> float:
    """Return an inventory parameter as a number; `usual` if it is missing or not numeric."""
    try:
        return float(own[name])
    except KeyError, ValueError:
        return usual


def max_connections(inventory: Inventory, present: int | None = None) -> int:
    """Return max_connections: the inventory's, or enough for all pools of all PgBouncers to be full at once.

    A connection that PostgreSQL refuses is an error for the application, whereas a full pool is only a short wait.
    A change restarts PostgreSQL, so the `present` value is kept while it suffices, and a new value allows for more
    databases.
    """
    if inventory.postgresql.max_connections is not None:
        return inventory.postgresql.max_connections
    needed = connections_needed(inventory)
    spare = _spare_connections(inventory)
    # Tolerate twice the allowance, so that dropping a database does not restart PostgreSQL
    if present is not None and needed <= present <= _round_up_connections(needed + 2 * spare):
        return present
    return _round_up_connections(needed + spare)


def _proxy_count(inventory: Inventory) -> int:
    """Those of a standby site forward their clients to the same primary."""
    return sum(len(site.proxies) for site in inventory.sites)


def _spare_connections(inventory: Inventory) -> int:
    return _proxy_count(inventory) * SPARE_CONNECTIONS


def _round_up_connections(connections: int) -> int:
    return max(100, math.ceil(connections / 10) * 10)


def _connections_sharing_memory(inventory: Inventory, present: int | None) -> int:
    """Return how many connections share the memory, excluding the allowance for future databases.

    It changes only with `max_connections`, so a new database changes no setting while it fits in the allowance.
    """
    connections = max_connections(inventory, present)
    if inventory.postgresql.max_connections is not None:
        return connections
    alone = inventory.model_copy(update={"databases": ()})
    return max(connections - _spare_connections(inventory), _round_up_connections(connections_needed(alone)))


def connections_needed(inventory: Inventory) -> int:
    """Return the connections of all pools when full, plus those that bypass the pools.

    Every database in pgbouncer.ini has a `max_db_connections`; this is their sum over all PgBouncers. Databases that
    are not in the inventory have one too, but PgBouncer cannot limit how many of them it serves (its
    `max_user_connections` is per user, and the number of users is unlimited too), so one such database is counted.
    """
    # Reads count too: the primary serves them when no replica can
    own = database_connections(inventory) + inventory.pgbouncer.read_pool_size
    named = pooled_connections(inventory)
    one = own + named + 2 * maintenance_connections(inventory) + UNLISTED_CONNECTIONS
    return _proxy_count(inventory) * one + DIRECT_CONNECTIONS + RESERVED_CONNECTIONS


def direct_connections(inventory: Inventory, present: int | None = None) -> int:
    """Return each proxy's share of the connections that full pools and `INTERNAL_CONNECTIONS` leave free.

    Where the pools could take nearly all, direct clients still get a fifth. With a virtual IP address, one proxy has
    all clients.
    """
    total = max_connections(inventory, present)
    free = total - (connections_needed(inventory) - DIRECT_CONNECTIONS) - INTERNAL_CONNECTIONS
    entries = sum(1 if site.cluster.virtual_ip else len(site.proxies) for site in inventory.sites)
    return max(1, max(free, total // 5) // entries)


def database_connections(inventory: Inventory) -> int:
    """Return the most server connections that one PgBouncer opens to the application's database.

    That is the sum of the application's and the superuser's pools; other roles share the limit with them.
    """
    pool = inventory.pgbouncer
    return pool.pool_size + pool.reserve_pool_size + _superuser_connections(inventory)


def maintenance_connections(inventory: Inventory) -> int:
    """Return the most server connections that one PgBouncer opens to `postgres`; its read pool gets as many.

    Even with full pools of the superuser and one other role, some remain for the auth query, which every login needs.
    """
    return AUTH_CONNECTIONS + _superuser_connections(inventory) + OTHER_CONNECTIONS


def _superuser_connections(inventory: Inventory) -> int:
    return SUPERUSER_CONNECTIONS if inventory.pgbouncer.superuser_access else 0


def _shared_buffers(memory: int) -> int:
    return _clamp(memory // 4, 128 * MB, 32 * GB)


def _memory_parameters(memory: int, connections: int) -> dict[str, Parameter]:
    buffers = _shared_buffers(memory)
    return {
        "shared_buffers": format_memory_setting(buffers),
        "effective_cache_size": format_memory_setting(max(memory * 3 // 4, 256 * MB)),
        # A query may use work_mem several times and a hash twice as much, hence a third of an even share.
        "work_mem": format_memory_setting(
            _clamp((memory - buffers) // (connections * 3), 4 * MB, MAX_WORK_MEM)
        ),
        # Three autovacuum workers and one index build at a time stay within a quarter of the memory.
        "maintenance_work_mem": format_memory_setting(
            _clamp(memory // 16, 64 * MB, MAX_MAINTENANCE_WORK_MEM)
        ),
    }


def _wal_parameters(memory: int, disk: int | None, own: Mapping[str, Parameter]) -> dict[str, Parameter]:
    memory_allows = _clamp(memory // 2, GB, 8 * GB)
    max_wal_size = _limit_to_disk_size("max_wal_size", memory_allows, disk)
    # pg_rewind reads back to the last common checkpoint. That is up to max_wal_size ago, which is a soft limit.
    for_rewind = (parse_memory_setting(own.get("max_wal_size", ""), MB) or max_wal_size) * 5 // 4
    # A replica that falls further behind is cloned again; without a limit its slot would fill the primary's disk.
    for_slots = disk or memory_allows * 4
    return {
        "max_wal_size": format_memory_setting(max_wal_size),
        "min_wal_size": format_memory_setting(max_wal_size // 4),
        "wal_keep_size": format_memory_setting(_limit_to_disk_size("wal_keep_size", for_rewind, disk)),
        "max_slot_wal_keep_size": format_memory_setting(
            _limit_to_disk_size("max_slot_wal_keep_size", for_slots, disk)
        ),
    }


def _replication_parameters(
    inventory: Inventory, slots: Collection[str], present: int | None
) -> dict[str, Parameter]:
    # Per replica one stream and one more for pg_basebackup, plus four spare. Logical slots are counted in tens,
    # because a change needs a restart.
    replicas = max(len(site.db) for site in inventory.sites) - 1 + bool(inventory.site)
    senders = max(10, 2 * replicas + 4) + math.ceil(len(slots) / 10) * 10
    if present is not None and senders < present < senders + 10:  # lowering it would restart the primary
        senders = present
    logical = slots or any(each.publications for each in inventory.databases)
    return {
        "wal_level": "logical" if logical else "replica",
        "max_wal_senders": senders,
        "max_replication_slots": senders,
        # Patroni turns it on for logical slots, but not on a new replica whose first start overlaps an HA cycle
        # (`set_enforce_hot_standby_feedback`, patroni/postgresql/__init__.py)
        **({"hot_standby_feedback": "on"} if slots else {}),
    }


def _limit_to_disk_size(name: str, desired: int, disk: int | None) -> int:
    """Return `desired` bytes, or less if the disk is too small for that.

    The disk size is rounded down to an eighth of the power of two below it, so that losing a few blocks to file
    system metadata changes no setting.
    """
    if disk is None:
        return desired
    step = 1 << max(disk.bit_length() - 4, 0)
    limit = disk // step * step * WAL_DISK_PERCENT[name] // 100
    return max(min(desired, limit) // (64 * MB) * (64 * MB), MIN_WAL_LIMIT)


def _worker_parameters(cores: int, inventory: Inventory) -> dict[str, Parameter]:
    several = _clamp(cores // 2, 1, MAX_WORKERS_PER_GATHER)
    safe = version_tuple(inventory.versions.pgvector) >= FIXED_HNSW
    return {
        "max_worker_processes": max(8, cores),
        "max_parallel_workers": max(2, cores),
        "max_parallel_workers_per_gather": several,
        "max_parallel_maintenance_workers": several if safe else 0,
    }


def format_memory_setting(amount: int) -> str:
    """Format `amount` bytes as PostgreSQL prints it: rounded down to MB, or in GB if that divides evenly."""
    megabytes = amount // MB
    return f"{megabytes // 1024}GB" if megabytes % 1024 == 0 else f"{megabytes}MB"


def _clamp(value: int, least: int, most: int) -> int:
    return max(least, min(value, most))


def _bool_to_on_off(value: Parameter) -> Parameter:
    return ("on" if value else "off") if isinstance(value, bool) else value
