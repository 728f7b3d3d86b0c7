"""The inventory's `site` section: this cluster and a second one are a source and its standby (docs/sites.md)."""

from pydantic import Field

from kbpg.inventory.document import Loc
from kbpg.inventory.types import Duration, HostName, LocalPath, Section

SITE_SLOT = "kbpg_site"
"""The physical slot on the source through which the standby streams."""
SITE_KEY = "kbpg_site"
"""The key of Patroni's dynamic configuration that on_host/node/site.py describes."""

SHARED_KEYS = (
    *("cluster.name", "cluster.database", "cluster.superuser", "cluster.app_user", "cluster.base_dir"),
    *("versions.postgresql", "postgresql.mounts", "postgresql.locale", "ports.primary", "ports.pgbouncer"),
    *("pgbouncer.pool_size", "pgbouncer.reserve_pool_size", "pgbouncer.read_pool_size"),
    *("pgbouncer.shared_connections", "databases", "access.pg_hba"),
)
"""They must have the same value at both sites, as must `roles` and `backup`."""
BEHAVIOR_KEYS = (
    *(
        "cluster.synchronous",
        "versions.pgvector",
        "postgresql.max_connections",
        "postgresql.extension_packages",
    ),
    *("postgresql.app_idle_in_transaction_timeout", "postgresql.app_statement_timeout"),
    *("pgbouncer.max_prepared_statements", "pgbouncer.isolation", "pgbouncer.ignored_parameters"),
    "pgbouncer.superuser_access",
)
"""They may differ, as may `postgresql.parameters`, but applications notice that after a site switchover."""
SIZING_PARAMETERS = frozenset(
    {
        *(
            "shared_buffers",
            "effective_cache_size",
            "work_mem",
            "maintenance_work_mem",
            "autovacuum_work_mem",
        ),
        *("wal_buffers", "temp_buffers", "logical_decoding_work_mem", "huge_pages", "huge_page_size"),
        *("min_wal_size", "max_wal_size", "wal_keep_size", "max_slot_wal_keep_size"),
        *("effective_io_concurrency", "maintenance_io_concurrency", "io_method", "io_workers"),
        *("random_page_cost", "seq_page_cost", "autovacuum_max_workers", "max_parallel_workers"),
        *("max_parallel_workers_per_gather", "max_parallel_maintenance_workers"),
    }
)
"""The parameters that follow a site's memory, CPUs and disks, and so may differ without a warning."""


def is_common_key(loc: Loc) -> bool:
    """Return whether both sites should have the same value for this key."""
    if loc[:2] == ("postgresql", "parameters"):
        return str(loc[-1]).lower() not in SIZING_PARAMETERS
    keys = (tuple(key.split(".")) for key in (*SHARED_KEYS, *BEHAVIOR_KEYS, "roles", "backup"))
    return any(loc[: len(key)] == key for key in keys)


class SiteSettings(Section):
    """One of two sites. The hosts record which is the source; empty hosts become the standby."""

    name: HostName = Field(description="name of this site")
    peer: LocalPath = Field(
        description="the other site's inventory, in another directory; its site.peer must name this file"
    )
    shared: LocalPath | None = Field(
        None,
        description="file with the settings that both sites have in common; relative paths in it start from its "
        "own directory (null: this file has all settings)",
    )
    max_lag: Duration = Field(
        60, ge=10, le=86400, description="seconds by which the standby may lag before that is reported"
    )
