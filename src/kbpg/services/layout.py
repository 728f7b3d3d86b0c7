"""Paths on the hosts, and the names that several steps share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kbpg.engine.context import Context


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
WAL_STREAM = "kbpg-wal-stream"
HOST_METRICS = "kbpg-host-metrics"
POSTGRESQL_METRICS = "kbpg-postgresql-metrics"
PGBOUNCER_METRICS = "kbpg-pgbouncer-metrics"

CONTAINER_UID = 999
"""The uid and gid of the services in all containers: `postgres` in the official PostgreSQL image."""
OWNER = f"{CONTAINER_UID}:{CONTAINER_UID}"

PROMETHEUS, ALERTMANAGER = "kbpg-prometheus", "kbpg-alertmanager"
"""On the proxy that `monitoring.server` names."""

SHUTDOWN_UNIT = "kbpg-containers.service"
"""The systemd unit that stops the containers when the host shuts down."""
PATRONI_STOP_TIMEOUT = 120
"""Seconds for a clean shutdown of PostgreSQL, its last checkpoint included, before Docker kills it."""

CONTAINER_DATA_PATH = "/var/lib/postgresql/data"
"""Where `Layout.data_mount` is mounted in Patroni's container."""

REPLICATION_USER = "replicator"
REWIND_USER = "rewind_user"
POOLER_USER = "pgbouncer_auth"
USERLIST = "userlist.txt"
"""PgBouncer's auth file, in `Layout.pgbouncer_dir`."""


@dataclass(frozen=True)
class Layout:
    """Paths below the inventory's base_dir."""

    base: str

    @property
    def state_dir(self) -> str:
        """kbpg's own state on this host: records, state files and markers."""
        return f"{self.base}/kbpg"

    @property
    def postgres_dir(self) -> str:
        """The parent of the data directories of PostgreSQL and the consensus store."""
        return f"{self.base}/postgres"

    @property
    def data_mount(self) -> str:
        """The mount that holds the data directory. Patroni renames the data directory, so it is a subdirectory."""
        return f"{self.base}/postgres/data"

    @property
    def pgdata(self) -> str:
        """PostgreSQL's data directory."""
        return f"{self.data_mount}/pgdata"

    @property
    def restored_copy_dir(self) -> str:
        """The copy that a restore makes next to the data directory."""
        return f"{self.data_mount}/copy-restored"

    @property
    def raft_dir(self) -> str:
        """Raft's log and snapshots."""
        return f"{self.base}/postgres/raft"

    @property
    def first_primary_file(self) -> str:
        """Lets this node take the leader lock in an empty consensus store (templates/patroni/guard.py)."""
        return f"{self.raft_dir}/first-primary"

    @property
    def etcd_data_dir(self) -> str:
        """etcd's data, and its root password."""
        return f"{self.base}/postgres/etcd"

    @property
    def etcd_client_dir(self) -> str:
        """Patroni's certificates for an external etcd."""
        return f"{self.patroni_dir}/etcd"

    @property
    def etcd_dir(self) -> str:
        """etcd's certificates and scripts."""
        return f"{self.base}/etcd"

    @property
    def bridge_dir(self) -> str:
        """The script and the settings of `BRIDGE` and `RAFT_VOTER`."""
        return f"{self.base}/consensus-bridge"

    @property
    def patroni_dir(self) -> str:
        """Patroni's configuration files."""
        return f"{self.base}/patroni"

    @property
    def haproxy_dir(self) -> str:
        """HAProxy's configuration file."""
        return f"{self.base}/haproxy"

    @property
    def pgbouncer_dir(self) -> str:
        """PgBouncer's configuration files."""
        return f"{self.base}/pgbouncer"

    @property
    def backup_config_dir(self) -> str:
        """pgBackRest's configuration and, on the db hosts, the backup agent."""
        return f"{self.base}/backup"

    @property
    def backup_server_dir(self) -> str:
        """The configuration of `PGBACKREST_SERVER`."""
        return f"{self.base}/backup-server"

    @property
    def keepalived_dir(self) -> str:
        """keepalived's configuration and health check."""
        return f"{self.base}/keepalived"

    @property
    def wal_receiver_dir(self) -> str:
        """The WAL receiver on a proxy, and its certificate."""
        return f"{self.base}/wal-stream"

    @property
    def monitoring_dir(self) -> str:
        """The monitoring files, in one directory per service."""
        return f"{self.base}/monitoring"

    def monitoring_service_dir(self, container: str) -> str:
        """The directory of the monitoring service in `container`."""
        return f"{self.monitoring_dir}/{container.removeprefix('kbpg-')}"

    @property
    def textfile_metrics_dir(self) -> str:
        """Metrics files (*.prom) that the node exporter publishes."""
        return f"{self.monitoring_dir}/metrics"

    @property
    def markers_dir(self) -> str:
        """The directory of the markers, one for each container."""
        return f"{self.state_dir}/loaded"

    def loaded_config_marker(self, container: str) -> str:
        """The marker file that records which configuration `container` has loaded."""
        return f"{self.markers_dir}/{container}"

    @property
    def saved_logs_dir(self) -> str:
        """The saved logs of removed containers."""
        return f"{self.state_dir}/logs"

    @property
    def shutdown_script(self) -> str:
        """The script that stops the containers when the host shuts down."""
        return f"{self.state_dir}/end-containers.sh"

    @property
    def live_restore_state_file(self) -> str:
        """The state file that records Docker's daemon.json setting from before kbpg changed it."""
        return f"{self.state_dir}/live-restore.json"


def host_paths(context: Context) -> Layout:
    """Return the paths for the inventory's base_dir."""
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
