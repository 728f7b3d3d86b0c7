"""What kbpg reads from the running Patroni, and asks it to do. Nothing is cached or decided here."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import urllib3

from kbpg.on_host.node.adapter.settings import Settings, listed_hosts
from patroni import psycopg

if TYPE_CHECKING:
    from patroni.dcs import Cluster
    from patroni.ha import Ha

Document = dict[str, Any]
"""A JSON object."""
Rows = list[tuple[Any, ...]]
Name = TypeVar("Name", bound=str)

PRIMARY_ROLES = ("primary", "master")
"""Patroni 3 uses the second name."""
WRITABLE_ROLES = (*PRIMARY_ROLES, "promoted")
REPLICA = "replica"
STANDBY_LEADER = "standby_leader"
DEMOTED = "demoted"


def _like(current: Name, name: str) -> Name:
    """States and roles are strings before Patroni 4.1, and enums since."""
    return type(current)(name)


class Postgres:
    """The local PostgreSQL server."""

    def __init__(self, ha: Ha) -> None:
        self._ha = ha
        self._server = ha.state_handler

    @property
    def role(self) -> str:
        """What Patroni has last made it. `is_primary` queries the server instead."""
        return self._server.role

    @property
    def state(self) -> str:
        return self._server.state

    @property
    def is_running(self) -> bool:
        return self.state == "running"

    @property
    def is_starting(self) -> bool:
        return self._server.is_starting()

    @property
    def data_directory(self) -> Path:
        return Path(self._server.data_dir)

    @property
    def port(self) -> str:
        return str(self._server.connection_pool.conn_kwargs["port"])

    @property
    def system_identifier(self) -> str | None:
        return self._server.sysid

    @property
    def version(self) -> int:
        return self._server.server_version

    def is_primary(self) -> bool:
        return self._server.is_primary()

    def is_replay_paused(self) -> bool:
        return self._server.replay_paused()

    def replica_timeline(self) -> int | None:
        return self._server.get_replica_timeline()

    def control_data(self) -> Mapping[str, str]:
        return self._server.controldata()

    def query(self, text: str, *parameters: object) -> Rows:
        """Use the connection of the HA loop, which only that thread may do."""
        return self._server.query(text, *parameters)

    def query_from_thread(self, text: str, *parameters: object) -> Rows:
        """Use the connection of the REST API."""
        return self._ha.patroni.api.query(text, *parameters)

    def query_in_new_session(
        self, database: str, settings: Mapping[str, str], text: str, *parameters: object
    ) -> Rows:
        """Log in as the superuser. Patroni sets `search_path` to pg_catalog."""
        login = self._server.connection_pool.conn_kwargs | {
            "dbname": database,
            "options": " ".join(f"-c {name}={value}" for name, value in settings.items()),
            "fallback_application_name": None,  # it would override the one in `settings`
        }
        with closing(psycopg.connect(**login)) as connection, connection.cursor() as cursor:
            cursor.execute(text.encode(), parameters or None)
            return cursor.fetchall() if cursor.description else []

    def set_synchronous_standby_names(self, names: str) -> None:
        """A running server is reloaded if that is a change."""
        self._server.config.set_synchronous_standby_names(names)

    def shut_down(self) -> None:
        self._server.stop("fast", checkpoint=False)

    def abort_shutdown(self, timeout: int) -> None:
        """Request an immediate shutdown, and kill the server if that takes more than `timeout` seconds."""
        if postmaster := self._server.is_running():
            self._server.terminate_postmaster(postmaster, "fast", timeout)

    def check_for_divergence(self) -> None:
        """Make the next cycle decide whether the server needs pg_rewind."""
        self._ha._rewind.trigger_check_diverged_lsn()

    def record_killed(self) -> None:
        """Tell Patroni that the server is down, and that this node no longer leads."""
        server = self._server
        server.set_state(_like(server.state, "stopped"))
        server.set_role(_like(server.role, DEMOTED))
        self._ha.set_is_leader(False)
        self._ha.watchdog.disable()

    def start_as_standby_leader(self) -> bool | None:
        server = self._server
        server.set_role(_like(server.role, DEMOTED))
        self.check_for_divergence()
        return server.follow(self._ha.get_remote_member(), _like(server.role, STANDBY_LEADER))


@dataclass(frozen=True)
class StoredConfig:
    data: Document
    version: int | str


def _has_config(cluster: Cluster) -> bool:
    """The first node that holds the leader lock writes the configuration key."""
    return bool(cluster.config and cluster.config.data)


class Store:
    """The consensus store, as the HA loop has last read it. While it is unreachable, that view remains."""

    def __init__(self, ha: Ha) -> None:
        self._ha = ha

    def reload(self) -> None:
        self._ha.load_cluster_from_dcs()

    @property
    def ttl(self) -> int:
        return self._ha.dcs.ttl

    @property
    def loop_wait(self) -> int:
        return self._ha.dcs.loop_wait

    @property
    def key_prefix(self) -> str:
        return self._ha.dcs.client_path("")

    @property
    def system_identifier(self) -> str | None:
        return self._ha.cluster.initialize

    @property
    def is_empty(self) -> bool:
        return not _has_config(self._ha.cluster)

    @property
    def is_reachable_with_keys(self) -> bool:
        cluster = self._ha.dcs.cluster
        return _has_config(cluster) if cluster else False

    # --- The leader ---

    @property
    def has_leader_key(self) -> bool:
        """Unlike `has_leader`, this is also true of a key that names no node."""
        return bool(self._ha.cluster.leader)

    @property
    def has_leader(self) -> bool:
        return not self._ha.cluster.is_unlocked()

    @property
    def leader_lsn(self) -> int | None:
        """None without a leader."""
        cluster = self._ha.cluster
        return None if cluster.is_unlocked() else cluster.status.last_lsn

    @property
    def leader_timeline(self) -> int | None:
        leader = self._ha.cluster.leader
        return leader.timeline if leader else None

    @property
    def published_lsn(self) -> int | None:
        """The last position of any leader; None while the store is unreachable."""
        cluster = self._ha.dcs.cluster
        return cluster.status.last_lsn if cluster else None

    @property
    def failover_candidate(self) -> str | None:
        failover = self._ha.cluster.failover
        return failover.candidate if failover else None

    @property
    def is_switchover_requested(self) -> bool:
        failover = self._ha.cluster.failover
        return bool(failover and failover.leader)

    @property
    def is_failover_due(self) -> bool:
        """Whether a switchover or failover is requested for now, and not scheduled with patronictl."""
        failover = self._ha.cluster.failover
        return bool(failover and not failover.scheduled_at)

    def delete_failover_request(self) -> None:
        """This has no effect if the request has been replaced since it was read."""
        if failover := self._ha.cluster.failover:
            self._ha.dcs.set_failover_value("{}", failover.version)

    # --- The members ---

    def has_member(self, name: str) -> bool:
        return self._ha.cluster.has_member(name)

    def host_lists(self) -> list[list[str] | None]:
        """Return the db hosts according to the leader or, without one, to each member."""
        cluster = self._ha.cluster
        members = [cluster.leader.member] if cluster.leader else cluster.members
        return [listed_hosts(each.tags) for each in members]

    def failover_candidates(self) -> list[str]:
        return [each.name for each in self._ha.get_failover_candidates(False)]

    def synchronous_candidates(self) -> set[str]:
        return {each.name for each in self._ha.cluster.members if not (each.nosync or each.nofailover)}

    @property
    def has_sync_state(self) -> bool:
        return not self._ha.cluster.sync.is_empty

    @property
    def lists_own_standby(self) -> bool:
        """Whether the /sync key names this node as the primary, and a standby of it."""
        sync = self._ha.cluster.sync
        return sync.leader_matches(self._ha.state_handler.name) and bool(sync.sync_standby)

    @property
    def final_sync_state(self) -> Document | None:
        """The /sync key, once no holder of the leader lock can change it. None while the store is unreachable."""
        cluster = self._ha.dcs.cluster
        if not cluster or not cluster.is_unlocked() or cluster.sync.is_empty:
            return None
        # Patroni 3 has no quorum: each of its synchronous standbys has every commit
        return {"members": cluster.sync.members, "quorum": getattr(cluster.sync, "quorum", 0)}

    def write_sync_state(self, leader: str, standbys: list[str], quorum: int) -> None:
        """This needs Patroni 4."""
        self._ha.dcs.write_sync_state(leader, standbys, quorum, version=self._ha.cluster.sync.version)

    def delete_sync_state(self) -> None:
        self._ha.dcs.delete_sync_state(version=self._ha.cluster.sync.version)

    # --- The dynamic configuration ---

    @property
    def config(self) -> StoredConfig | None:
        stored = self._ha.cluster.config
        return StoredConfig(stored.data, stored.version) if stored else None

    def write_config(self, data: Document, replacing: StoredConfig) -> None:
        """The write has no effect if the configuration has changed since it was read."""
        self._ha.dcs.set_config_value(json.dumps(data), replacing.version)


class Actions:
    """Patroni runs one long action at a time, such as a restart. Its HA loop starts no other meanwhile."""

    def __init__(self, ha: Ha) -> None:
        self._ha = ha

    @property
    def is_busy(self) -> bool:
        return self._ha._async_executor.busy

    @property
    def current(self) -> str | None:
        return self._ha._async_executor.scheduled_action

    def begin(self, name: str) -> bool:
        """Return false if another action is in progress."""
        return not isinstance(self._ha._async_executor.schedule(name), str)

    def finish(self) -> None:
        self._ha._async_executor.reset_scheduled_action()

    def kill_subprocess(self) -> None:
        self._ha.state_handler.cancellable.cancel(True)

    def clone_other_site(self) -> str | None:
        """Return why the clone has not started, if so."""
        arguments = (self._ha.get_remote_member(), "from the other site")
        return self._ha._async_executor.try_run_async("bootstrap", self._ha.clone, arguments)


class Node:
    """This member of the cluster."""

    def __init__(self, ha: Ha) -> None:
        self._ha = ha
        self.postgres = Postgres(ha)
        self.store = Store(ha)
        self.actions = Actions(ha)

    @property
    def name(self) -> str:
        return self._ha.state_handler.name

    @property
    def cluster_name(self) -> str:
        return self._ha.state_handler.scope

    @property
    def settings(self) -> Settings:
        return Settings(self._ha.patroni.config)

    @property
    def dynamic_config(self) -> Document:
        """That of the store, or else the copy in the data directory."""
        stored = self.store.config
        if stored and stored.data:
            return stored.data
        return self._ha.patroni.config.dynamic_configuration or {}

    @property
    def is_leader(self) -> bool:
        """Whether it has renewed the leader lock within `ttl`."""
        return self._ha.is_leader()

    @property
    def has_lock(self) -> bool:
        """Whether the leader key named this node when it was last read."""
        return self._ha.has_lock(False)

    @property
    def is_paused(self) -> bool:
        return self._ha.is_paused()

    @property
    def in_failsafe_mode(self) -> bool:
        return self._ha.failsafe_is_active()

    @property
    def in_synchronous_mode(self) -> bool:
        return self._ha.is_synchronous_mode()

    @property
    def in_standby_cluster(self) -> bool:
        return self._ha.is_standby_cluster()

    @property
    def is_exiting(self) -> bool:
        return self._ha.patroni.received_sigterm

    @property
    def serves_reads(self) -> bool:
        return not self._ha.patroni.noloadbalance

    def wake_ha_loop(self) -> None:
        self._ha.wakeup()

    def release_lock(self) -> None:
        self._ha.release_leader_key_voluntarily()

    def publish_status(self) -> None:
        self._ha.touch_member()

    def save_dynamic_config(self) -> None:
        """Make Patroni write its copy in the data directory after this cycle."""
        self._ha.patroni.config._cache_needs_saving = True

    # --- Requests to the other nodes ---

    def is_any_member_primary(self) -> bool:
        statuses = self._ha.fetch_nodes_statuses(self._ha.cluster.members)
        return any(each.in_recovery is False for each in statuses)

    def is_failover_possible(self) -> bool:
        return self._ha.is_failover_possible()

    def wins_wal_comparison(self) -> bool:
        """Apply the rule of an ordinary election: no replica is ahead, and enough members of /sync have responded."""
        cluster = self._ha.cluster
        if self._ha.sync_mode_is_active() and not cluster.sync.matches(self.name, True):
            return False
        return self._ha._is_healthiest_node(cluster.members, check_replication_lag=False)

    def fetch_monitor_reports(self) -> dict[str, Document]:
        """Return them by member. A report is empty if its node has not responded."""
        others = [each for each in self._ha.cluster.members if each.name != self.name]
        return {
            each.member.name: each.data.get("kbpg") or {} for each in self._ha.fetch_nodes_statuses(others)
        }

    def fetch(self, host: str, path: str, *, connect_timeout: float, read_timeout: float) -> Document:
        url = self.settings.rest_url(host, path)
        timeout = urllib3.Timeout(connect=connect_timeout, read=read_timeout)
        response = self._ha.patroni.request.request("GET", url, timeout=timeout, retries=False)
        return dict(json.loads(response.data))
