"""`backup.from_replica`: pgBackRest's backup from a standby.

The primary still starts and ends each backup. It connects to pgBackRest's server on a replica, which reads, verifies,
compresses and encrypts the tables and indexes.
"""

from __future__ import annotations

import subprocess
from contextlib import suppress

from kbpg.on_host.backup import cluster, host
from kbpg.on_host.backup.host import ReplicaBackups
from kbpg.on_host.backup.repository import Repo, run_pgbackrest
from kbpg.on_host.protocol import AgentError

MAX_REPLAY_LAG = 300
"""Seconds. No file is copied until the replica has replayed the start of the backup."""
PING_TIMEOUT = 15.0
_TLS_FILES = {"ca": "ca.crt", "cert": "server.crt", "key": "server.key"}
_CURRENT_REPLICAS = """
select application_name from pg_stat_replication
 where state = 'streaming' and coalesce(extract(epoch from replay_lag), 0) <= %s
 order by sync_state = 'async' desc, application_name desc
"""
"""Best first. Commits never wait for an asynchronous replica, and restore tests run on the first by name."""


def _tls_options(prefix: str) -> list[str]:
    return [f"--{prefix}-{kind}-file={host.PATRONI}/tls/{name}" for kind, name in _TLS_FILES.items()]


# --- On the primary ---


def current_replicas() -> list[str]:
    with cluster.connect() as connection:
        return [name for (name,) in connection.execute(_CURRENT_REPLICAS, (MAX_REPLAY_LAG,))]


def choose_replica(repo: Repo, servers: ReplicaBackups) -> str | None:
    if repo.number not in servers.repositories:
        return None
    for name in current_replicas():
        if name in servers.addresses and _responds(servers.addresses[name], servers.port):
            return name
    host.log("no replica is current and reachable: the backup reads from the primary")
    return None


def _responds(address: str, port: int) -> bool:
    argv = ["pgbackrest", "server-ping", "--io-timeout=5", f"--tls-server-port={port}", address]
    with suppress(AgentError):
        run_pgbackrest(argv, PING_TIMEOUT)
        return True
    return False


def backup_options(replica: str, servers: ReplicaBackups) -> list[str]:
    settings = host.settings()
    return [
        "--backup-standby=y",
        f"--pg2-path={host.DATA}",
        f"--pg2-port={settings.port}",
        f"--pg2-user={settings.superuser}",
        f"--pg2-host={servers.addresses[replica]}",
        f"--pg2-host-port={servers.port}",
        "--pg2-host-type=tls",
        *_tls_options("pg2-host"),
    ]


# --- On every node, because any may become a replica ---


class FileServer:
    """Keeps pgBackRest's server running with the current settings, certificate and password."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._started_with: object = None

    def tick(self, status: cluster.LocalStatus | None) -> None:
        servers = host.settings().replica_backups
        if servers is None:
            self._stop()
            return
        files = ["secrets.yml", *(f"tls/{name}" for name in _TLS_FILES.values())]
        inputs = [servers, *((host.PATRONI / name).read_bytes() for name in files)]
        is_running = self._process is not None and self._process.poll() is None
        if is_running and inputs == self._started_with:
            return
        self._stop()
        self._process = subprocess.Popen(_server_command(servers), env=cluster.libpq_environment())
        self._started_with = inputs

    def _stop(self) -> None:
        if self._process:
            self._process.kill()  # each connection has a process of its own, so a running backup continues
            self._process.wait()
            self._process = None


def _server_command(servers: ReplicaBackups) -> list[str]:
    return [
        "pgbackrest",
        "server",
        f"--tls-server-address={servers.own_address}",
        f"--tls-server-port={servers.port}",
        *_tls_options("tls-server"),
        *(f"--tls-server-auth={name}=*" for name in servers.clients),
        # A primary that loses power holds the backup lock here until its connection fails
        "--tcp-keep-alive-idle=30",
        "--tcp-keep-alive-interval=10",
        "--tcp-keep-alive-count=6",
    ]
