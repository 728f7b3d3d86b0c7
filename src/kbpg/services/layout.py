"""Where things are on a host, and the names that several steps share."""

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
"""Who runs the programs in all containers, and the user's group; the official PostgreSQL image's `postgres`."""
OWNER = f"{USER}:{USER}"

PROMETHEUS, ALERTMANAGER = "kbpg-prometheus", "kbpg-alertmanager"
"""On the proxy that `monitoring.server` names."""

ENDS_CONTAINERS = "kbpg-containers.service"
"""The unit that ends the containers when the host shuts down."""
PATRONI_STOP = 120
"""Seconds for a clean shutdown of PostgreSQL, its last checkpoint included, before Docker kills it."""

DATA_INSIDE = "/var/lib/postgresql/data"
"""Where Patroni's container has the directory `Layout.data`."""

REPLICATION_USER = "replicator"
REWIND_USER = "rewind_user"
POOLER_USER = "pgbouncer_auth"
USERLIST = "userlist.txt"
"""PgBouncer's file of users, in `Layout.pgbouncer`."""


@dataclass(frozen=True)
class Layout:
    """Paths below the inventory's base_dir."""

    base: str

    @property
    def own(self) -> str:
        """What kbpg itself has to remember of this host: records, notes, markers."""
        return f"{self.base}/kbpg"

    @property
    def postgres(self) -> str:
        """The directories of PostgreSQL's data and of Raft."""
        return f"{self.base}/postgres"

    @property
    def data(self) -> str:
        """The mount that holds the data directory. Patroni renames that, so it is a directory inside."""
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
        """pgBackRest's configuration, and on the db hosts kbpg's program that runs it."""
        return f"{self.base}/backup"

    @property
    def wal_stream(self) -> str:
        """The program that receives WAL on a proxy, and its certificate."""
        return f"{self.base}/wal-stream"

    @property
    def monitoring(self) -> str:
        """What monitoring needs, a directory for each of its programs."""
        return f"{self.base}/monitoring"

    def monitoring_of(self, container: str) -> str:
        """The directory of one of these programs, by its container."""
        return f"{self.monitoring}/{container.removeprefix('kbpg-')}"

    @property
    def metrics(self) -> str:
        """Files of metrics (*.prom) that the exporter of host metrics passes on."""
        return f"{self.monitoring}/metrics"

    @property
    def markers(self) -> str:
        """The directory of the markers, one for each container."""
        return f"{self.own}/loaded"

    def marker(self, container: str) -> str:
        """The marker of what `container` has loaded."""
        return f"{self.markers}/{container}"

    @property
    def logs(self) -> str:
        """The logs of former containers."""
        return f"{self.own}/logs"

    @property
    def end_containers(self) -> str:
        """The script that ends the containers when the host shuts down."""
        return f"{self.own}/end-containers.sh"

    @property
    def live_restore(self) -> str:
        """The note of what Docker's daemon.json had before kbpg changed it."""
        return f"{self.own}/live-restore.json"


def layout(context: Context) -> Layout:
    """Return the paths for the inventory's base_dir."""
    return Layout(context.inventory.cluster.base_dir)
