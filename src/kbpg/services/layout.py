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
WAL_STREAM = "kbpg-wal-stream"
HOST_METRICS = "kbpg-host-metrics"
POSTGRESQL_METRICS = "kbpg-postgresql-metrics"
PGBOUNCER_METRICS = "kbpg-pgbouncer-metrics"

USER = 999
"""The uid and gid of the services in all containers: `postgres` in the official PostgreSQL image."""
OWNER = f"{USER}:{USER}"

PROMETHEUS, ALERTMANAGER = "kbpg-prometheus", "kbpg-alertmanager"
"""On the proxy that `monitoring.server` names."""

ENDS_CONTAINERS = "kbpg-containers.service"
"""The systemd unit that stops the containers when the host shuts down."""
PATRONI_STOP = 120
"""Seconds for a clean shutdown of PostgreSQL, its last checkpoint included, before Docker kills it."""

DATA_INSIDE = "/var/lib/postgresql/data"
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
    def own(self) -> str:
        """kbpg's own state on this host: records, state files and markers."""
        return f"{self.base}/kbpg"

    @property
    def postgres(self) -> str:
        """The parent of PostgreSQL's and Raft's data directories."""
        return f"{self.base}/postgres"

    @property
    def data(self) -> str:
        """The mount that holds the data directory. Patroni renames the data directory, so it is a subdirectory."""
        return f"{self.base}/postgres/data"

    @property
    def pgdata(self) -> str:
        """PostgreSQL's data directory."""
        return f"{self.data}/pgdata"

    @property
    def restored_copy(self) -> str:
        """The copy that a restore makes next to the data directory."""
        return f"{self.data}/copy-restored"

    @property
    def raft(self) -> str:
        """Raft's log and snapshots."""
        return f"{self.base}/postgres/raft"

    @property
    def patroni(self) -> str:
        """Patroni's configuration files."""
        return f"{self.base}/patroni"

    @property
    def haproxy(self) -> str:
        """HAProxy's configuration file."""
        return f"{self.base}/haproxy"

    @property
    def pgbouncer(self) -> str:
        """PgBouncer's configuration files."""
        return f"{self.base}/pgbouncer"

    @property
    def backup(self) -> str:
        """pgBackRest's configuration and, on the db hosts, the backup agent."""
        return f"{self.base}/backup"

    @property
    def wal_stream(self) -> str:
        """The WAL receiver on a proxy, and its certificate."""
        return f"{self.base}/wal-stream"

    @property
    def monitoring(self) -> str:
        """The monitoring files, in one directory per service."""
        return f"{self.base}/monitoring"

    def monitoring_of(self, container: str) -> str:
        """The directory of the monitoring service in `container`."""
        return f"{self.monitoring}/{container.removeprefix('kbpg-')}"

    @property
    def metrics(self) -> str:
        """Metrics files (*.prom) that the node exporter publishes."""
        return f"{self.monitoring}/metrics"

    @property
    def markers(self) -> str:
        """The directory of the markers, one for each container."""
        return f"{self.own}/loaded"

    def marker(self, container: str) -> str:
        """The marker file that records which configuration `container` has loaded."""
        return f"{self.markers}/{container}"

    @property
    def logs(self) -> str:
        """The saved logs of removed containers."""
        return f"{self.own}/logs"

    @property
    def end_containers(self) -> str:
        """The script that stops the containers when the host shuts down."""
        return f"{self.own}/end-containers.sh"

    @property
    def live_restore(self) -> str:
        """The state file that records Docker's daemon.json setting from before kbpg changed it."""
        return f"{self.own}/live-restore.json"


def layout(context: Context) -> Layout:
    """Return the paths for the inventory's base_dir."""
    return Layout(context.inventory.cluster.base_dir)
