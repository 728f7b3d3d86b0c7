"""Paths on the hosts, and the names that several steps share."""

from kbpg.inventory.pooler_processes import (
    MAX_PGBOUNCER_PROCESSES,
)
lazy from kbpg.engine.context import Context

PATRONI = "patroni"
HAPROXY = "haproxy"
PGBOUNCER = "pgbouncer"
PGBACKREST = "pgbackrest"
PGBACKREST_BACKUP = "pgbackrest-backup"
"""A second backup container on the db hosts, only with `postgresql.mounts`."""
PGBACKREST_SERVER = "pgbackrest-server"
"""The repository server on a combined host, where `PGBACKREST` is the backup agent."""
KEEPALIVED = "keepalived"
ETCD = "etcd"
BRIDGE, RAFT_VOTER = "kbpg-consensus-bridge", "kbpg-raft-voter"
"""On the db hosts, only during a migration of the consensus store."""
DATA_COPIER = "kbpg-move-data"
"""On a db host, only while its data moves to another volume."""
WAL_STREAM = "kbpg-wal-stream"
QUERY_HISTORY = "kbpg-query-history"
LOG_SHIPPER = "kbpg-log-shipper"
HOST_METRICS = "kbpg-host-metrics"
POSTGRESQL_METRICS = "kbpg-postgresql-metrics"
PGBOUNCER_METRICS = "kbpg-pgbouncer-metrics"
PGBOUNCER_EXPORTERS = (
    PGBOUNCER_METRICS,
    *(f"{PGBOUNCER_METRICS}-{number}" for number in range(2, MAX_PGBOUNCER_PROCESSES + 1)),
)
"""One for each process that PgBouncer may have."""

CONTAINER_UID = 999
"""The uid and gid of the services in all containers: `postgres` in the official PostgreSQL image."""
OWNER = f"{CONTAINER_UID}:{CONTAINER_UID}"

PROMETHEUS, ALERTMANAGER = "kbpg-prometheus", "kbpg-alertmanager"
"""On the proxy that `monitoring.server` names."""

SHUTDOWN_UNIT = "kbpg-containers.service"
"""The systemd unit that stops the containers when the host shuts down."""
SHUTDOWN_UNIT_DROP_INS = f"/etc/systemd/system/{SHUTDOWN_UNIT}.d"
"""Has a file for each volume that the data was moved to."""
PATRONI_STOP_TIMEOUT = 120
"""Seconds for a clean shutdown of PostgreSQL; `stop_patroni_container` counts them from its last progress.
This is also an option of the container, so a change would replace it."""

CONTAINER_DATA_PATH = "/var/lib/postgresql/data"
"""Where `Layout.data_mount` is mounted in Patroni's container."""

REPLICATION_USER = "replicator"
REWIND_USER = "rewind_user"
USERLIST = "userlist.txt"
"""PgBouncer's auth file, in `Layout.pgbouncer_dir`."""

# After a power loss postmaster.pid is stale, and its pid may now belong to a Patroni thread
POSTGRES_RUNNING_TEST = (
    'exec 2>/dev/null; [ "$(cat "/proc/$(head -n 1 "$PGDATA/postmaster.pid")/comm")" = postgres ]'
)


class Layout:
    """Paths below the inventory's base_dir."""

    def __init__(self, base: str) -> None:
        self.base = base
        self.state_dir = f"{base}/kbpg"
        """kbpg's own state on this host: records, state files and markers."""
        self.postgres_dir = f"{base}/postgres"
        """The parent of the data directories of PostgreSQL and the consensus store."""
        self.data_mount = f"{base}/postgres/data"
        """The mount that holds the data directory. Patroni renames the data directory, so it is a subdirectory."""
        self.pgdata = f"{self.data_mount}/pgdata"
        self.restored_copy_dir = f"{self.data_mount}/copy-restored"
        """The copy that a restore makes next to the data directory."""
        self.raft_dir = f"{base}/postgres/raft"
        """Raft's log and snapshots."""
        self.first_primary_file = f"{self.raft_dir}/first-primary"
        """Lets this node take the leader lock in an empty consensus store (on_host/node/first_primary.py)."""
        self.etcd_data_dir = f"{base}/postgres/etcd"
        """etcd's data, and its root password."""
        self.etcd_dir = f"{base}/etcd"
        """etcd's certificates and scripts."""
        self.bridge_dir = f"{base}/consensus-bridge"
        """The script and the settings of `BRIDGE` and `RAFT_VOTER`."""
        self.patroni_dir = f"{base}/patroni"
        self.etcd_client_dir = f"{self.patroni_dir}/etcd"
        """Patroni's certificates for an external etcd."""
        self.haproxy_dir = f"{base}/haproxy"
        self.pgbouncer_dir = f"{base}/pgbouncer"
        self.backup_config_dir = f"{base}/backup"
        """pgBackRest's configuration and, on the db hosts, the backup agent."""
        self.backup_server_dir = f"{base}/backup-server"
        """The configuration of `PGBACKREST_SERVER`."""
        self.keepalived_dir = f"{base}/keepalived"
        """keepalived's configuration and health check."""
        self.wal_receiver_dir = f"{base}/wal-stream"
        """The WAL receiver on a proxy, and its certificate."""
        self.monitoring_dir = f"{base}/monitoring"
        """The monitoring files, in one directory per service."""
        self.textfile_metrics_dir = f"{self.monitoring_dir}/metrics"
        """Metrics files (*.prom) that the node exporter publishes."""
        self.watch_metrics_file = f"{self.textfile_metrics_dir}/kbpg.prom"
        """On each proxy, the results of `kbpg monitoring watch`."""
        self.history_dir = f"{base}/query-history"
        self.history_config_dir = f"{self.history_dir}/etc"
        """The collector of the query history, and its settings."""
        self.history_data_dir = f"{self.history_dir}/data"
        self.log_shipper_dir = f"{base}/log-shipper"
        """The log shipper, its certificates and its progress."""
        self.markers_dir = f"{self.state_dir}/loaded"
        self.saved_logs_dir = f"{self.state_dir}/logs"
        """The saved logs of removed containers."""
        self.shutdown_script = f"{self.state_dir}/end-containers.sh"
        """The script that stops the containers when the host shuts down."""
        self.live_restore_state_file = f"{self.state_dir}/live-restore.json"
        """The state file that records Docker's daemon.json setting from before kbpg changed it."""

    def monitoring_service_dir(self, container: str) -> str:
        return f"{self.monitoring_dir}/{container.removeprefix('kbpg-')}"

    def loaded_config_marker(self, container: str) -> str:
        return f"{self.markers_dir}/{container}"


def host_paths(context: Context) -> Layout:
    return Layout(context.inventory.cluster.base_dir)


def patroni_image_name(major: int) -> str:
    return f"patroni-pg{major}-raft:latest"


def repository_server_name(context: Context) -> str:
    """Return the container that serves the repository of type host."""
    host = context.inventory.repository_host
    return PGBACKREST_SERVER if host and context.inventory.is_db(host.name) else PGBACKREST


def repository_path(context: Context) -> str:
    """Return the directory of the repository on a proxy's disk."""
    backup = context.inventory.backup
    found = [each.path for each in backup.repositories if each.type == "host"] if backup else []
    return (found[0] if found else None) or f"{host_paths(context).backup_config_dir}/repository"
