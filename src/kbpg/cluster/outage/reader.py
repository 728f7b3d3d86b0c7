"""Build an `Outage` from the hosts' facts."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

from kbpg.cluster.outage.state import Data, Member, Node, Outage, Service, Store, SyncState, WalPosition
from kbpg.cluster.outage.verdict import decide
from kbpg.cluster.replicas import recovery_state_fact
from kbpg.common.local import format_kbpg_command
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactsByHost, merge_facts
from kbpg.engine.model import Runtime
from kbpg.engine.transport.trust import OLD_SUFFIX
from kbpg.services.consensus import consensus_state, consensus_store
from kbpg.services.data_directory import Ownership, cluster_record_fact, data_directory_fact
from kbpg.services.docker import DB_CONTAINERS, ContainersFact
from kbpg.services.etcd import NO_SPACE_ALARM
from kbpg.services.haproxy import HaproxyFact
from kbpg.services.layout import PATRONI
from kbpg.services.missing_data import find_missing_data, missing_data_facts
from kbpg.services.patroni import (
    ClusterFact,
    ConfigFact,
    NodeFact,
    NodeStatus,
    hosts_by_member,
    synchronous_node_count,
)
from kbpg.services.sql_facts import RowsFact
from kbpg.services.store_loss import StoreInspector

UNREACHABLE = "host is unreachable"
_SENDER = "select coalesce(sender_host, '') from pg_stat_wal_receiver where status = 'streaming'"
_STOPPED_STATES = ("exited", "created", "paused", "dead")

DiskPositions = Mapping[str, object]
"""By host: the `WalPosition` in its data directory, or why there is none."""


def outage_facts(context: Context) -> FactsByHost:
    """Return those for the state of the nodes and the store. A healthy cluster's `plan` reads them anyway."""
    node = NodeFact(context.inventory.ports.patroni)
    on_nodes = dict.fromkeys(context.db_names, (node, DB_CONTAINERS, _member_container_fact(context)))
    return merge_facts(on_nodes, missing_data_facts(context), StoreInspector(context).facts)


def replication_role_facts(context: Context) -> tuple[Fact[object], ...]:
    """Return those that reveal a primary whose Patroni does not respond."""
    return recovery_state_fact(context), _sender_fact(context)


def read_outage(
    runtime: Runtime, positions: DiskPositions | None = None, former_voters: Sequence[str] = ()
) -> Outage:
    """Query the hosts now. Without `positions`, only those of the running nodes are known. Changes nothing.

    `former_voters` are replica-only in the inventory, but still members of the store.
    """
    context = runtime.context
    roles = dict.fromkeys(context.db_names, replication_role_facts(context))
    routes = dict.fromkeys(context.proxy_names, (HaproxyFact(context.inventory.ports.stats),))
    facts = runtime.refresh_facts(merge_facts(outage_facts(context), roles, routes))
    return OutageReader(context, facts, unreachable_hosts(runtime), positions, former_voters).read()


def unreachable_hosts(runtime: Runtime) -> frozenset[str]:
    """They include those that the command has not connected to."""
    return frozenset(host.name for host in runtime.context.inventory.hosts if host.name not in runtime.hosts)


def describe_missing_primary(runtime: Runtime) -> list[str]:
    """Return the cause and the way out; nothing if there is a primary, or there has never been one."""
    outage = read_outage(runtime)
    if outage.primaries or not outage.is_installed:
        return []
    verdict = decide(outage)
    kbpg = format_kbpg_command(runtime.context.inventory.path)
    return [f"there is no primary: {verdict.cause}", f"hint: {verdict.advice(kbpg)}"]


def _member_container_fact(context: Context) -> ContainersFact:
    return ContainersFact((consensus_store(context).member_container,))


def _sender_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "WAL sender host", _SENDER, live=True)


class OutageReader:
    def __init__(
        self,
        context: Context,
        facts: Facts,
        unreachable: frozenset[str],
        positions: DiskPositions | None = None,
        former_voters: Sequence[str] = (),
    ) -> None:
        self._former_voters = former_voters
        self._context = context
        self._facts = facts
        self._unreachable = unreachable
        self._positions = positions or {}
        self._routes = self._on_hosts(HaproxyFact(context.inventory.ports.stats), context.proxy_names)
        self._store = consensus_store(context)
        self._node_fact = NodeFact(context.inventory.ports.patroni)
        self._statuses = self._on_nodes(self._node_fact)
        self._missing = find_missing_data(context, facts)
        self._loss = StoreInspector(context).find_loss(facts)

    def read(self) -> Outage:
        context = self._context
        store = self._read_store()
        configs = self._on_nodes(ConfigFact(context.inventory.ports.patroni)).values()
        other_voters = [name for name in context.inventory.topology.voters if name not in context.db_names]
        other_voters += self._former_voters
        return Outage(
            nodes=tuple(self._read_node(name) for name in context.db_names),
            store=store,
            store_title=self._store.title,
            manages_store=bool(self._store.member_hosts),
            has_store_in_patroni=self._store.member_container == PATRONI,
            has_read_disks=bool(self._positions),
            sync=self._read_sync() if store is Store.WORKING else None,
            expected_sync=self._read_expected_sync(),
            primaries=self._primaries,
            unseen_primary=self._find_unseen_primary(),
            answering_hosts=self._find_answering_hosts(),
            has_primary_out_of_reach=self._has_primary_out_of_reach(),
            followers=self._read_followers(),
            is_locked=any(status.sees_leader_lock for status in self._statuses.values()),
            is_paused=self._is_paused,
            is_standby_site=any("standby_cluster" in config for config in configs),
            chosen=(self._loss.chosen or None) if self._loss else None,
            lost_members=tuple(name for name in other_voters if name in self._unreachable),
            reaches_all_proxies=self._unreachable.isdisjoint(context.proxy_names),
            has_backups=context.inventory.backup is not None,
        )

    def _on_nodes[T](self, fact: Fact[T]) -> dict[str, T]:
        return self._on_hosts(fact, self._context.db_names)

    def _on_hosts[T](self, fact: Fact[T], hosts: Iterable[str]) -> dict[str, T]:
        """Not every caller queries every fact."""
        names = [name for name in hosts if self._facts.was_queried(fact, name)]
        found = {name: self._facts.get_or_none(fact, name) for name in names}
        return {name: value for name, value in found.items() if value is not None}

    @property
    def _is_paused(self) -> bool:
        return any(status.paused for status in self._statuses.values())

    # --- Nodes ---

    def _read_node(self, name: str) -> Node:
        votes = not self._context.inventory.topology.is_replica_only(name)
        if name in self._unreachable:
            return Node(name, Data.UNREACHABLE, votes=votes, problem=UNREACHABLE, is_out_of_reach=True)
        service, problem = self._read_service(name)
        status = self._statuses.get(name)
        node = Node(
            name,
            Data.READABLE,
            service,
            self._read_member(name),
            votes=votes,
            problem=problem,
            is_stalled=bool(status and status.progress.blocks_writes),
            is_out_of_reach=self._is_out_of_reach(name),
        )
        if missing := self._missing.get(name):
            data = Data.UNMOUNTED if missing.mount_command else Data.EMPTY
            return replace(node, data=data, problem=missing.reason, mount_command=missing.mount_command)
        directory = self._facts.get_or_none(data_directory_fact(self._context.inventory), name)
        if directory and not directory.present:
            return replace(node, data=Data.NOT_CREATED, problem="it has no data yet")
        on_disk = self._positions.get(name)
        if status and status.is_primary and not isinstance(on_disk, WalPosition):
            on_disk = None  # it may have recycled the WAL while that was being read
        position = self._find_damage(name) or on_disk or _reported_position(status)
        if position is None or isinstance(position, WalPosition):
            return replace(node, position=position)
        return replace(node, data=Data.UNREADABLE, problem=str(position))

    def _find_damage(self, name: str) -> str | None:
        inventory = self._context.inventory
        directory = self._facts.get_or_none(data_directory_fact(inventory), name)
        record = self._facts.get_or_none(cluster_record_fact(inventory), name)
        recorded = Ownership.from_record(record.text if record else None).system_identifier
        if directory and recorded and directory.system_identifier != recorded:
            return f"{directory.path}/global/pg_control is damaged or missing, or belongs to another cluster"
        return None

    def _read_service(self, name: str) -> tuple[Service, str | None]:
        """Return the state, and what is wrong with it."""
        if status := self._statuses.get(name):
            if status.is_running:
                return Service.RUNNING, status.progress.later_timeline
            return Service.NOT_READY, f"its PostgreSQL is `{status.state}`"
        containers = self._facts.get_or_none(DB_CONTAINERS, name)
        if containers is None:
            return Service.NOT_READY, "neither Patroni nor Docker is responding"
        if PATRONI not in containers:
            return Service.NO_CONTAINER, f"there is no container {PATRONI}"
        if containers[PATRONI]["State"]["Status"] in _STOPPED_STATES:
            return Service.STOPPED, f"the container {PATRONI} is stopped"
        return Service.NOT_READY, "Patroni is not responding"

    def _read_member(self, name: str) -> Member:
        if self._facts.get_or_none(self._store.status_fact(), name):
            return Member.RUNNING
        data = self._store.data_fact()
        containers = self._facts.get_or_none(_member_container_fact(self._context), name)
        if containers is None or not (data and self._facts.get_or_none(data, name)):
            return Member.UNAVAILABLE
        is_stopped = all(each["State"]["Status"] in _STOPPED_STATES for each in containers.values())
        return Member.STOPPED if is_stopped else Member.UNAVAILABLE

    # --- The store ---

    def _read_store(self) -> Store:
        members = consensus_state(self._facts, self._context)
        if self._loss:
            return Store.LOST if self._loss.lost else Store.NO_KEYS
        if not members.hosts_with_quorum_and_leader:
            return Store.NO_QUORUM
        if members.alarms:
            return Store.FULL if members.alarms == [NO_SPACE_ALARM] else Store.ALARM
        return Store.WORKING

    def _read_sync(self) -> SyncState | None:
        """Patroni ignores the case of member names."""
        reports = {status.sync for status in self._statuses.values() if status.sync}
        if len(reports) != 1:
            return None
        (report,) = reports
        by_member = hosts_by_member(self._facts, self._node_fact, self._context.db_names)
        hosts = {member.lower(): host for member, host in by_member.items()}
        members = frozenset(hosts.get(each.lower(), f"the former member {each}") for each in report.members)
        return SyncState(members, report.quorum)

    def _read_expected_sync(self) -> SyncState | None:
        """The members' roles do not show the key's quorum, and leave out a member whose own key has expired."""
        voters = {str(host.address): host.name for host in self._context.topology.voter_hosts}
        views = self._on_nodes(ClusterFact(self._context.inventory.ports.patroni)).values()
        roles = [{voters.get(each.host, each.name): each.role for each in view} for view in views if view]
        if not roles or not self._context.inventory.has_synchronous_standby:
            return None
        standbys = [{name for name, role in view.items() if role.endswith("_standby")} for view in roles]
        possible = set[str]().union(*standbys)
        if self._is_paused:  # the key may not have been kept up to date
            unlisted = set(voters.values()).difference(*roles)
            has_leader = any(each.holds_leader_lock for view in views for each in view)
            possible |= unlisted if has_leader or len(unlisted) > 1 else set()
        quorum = max(0, len(possible) - synchronous_node_count(len(voters)))
        return SyncState(frozenset(possible.intersection(*standbys)), quorum)

    # --- Primaries ---

    @cached_property
    def _primaries(self) -> tuple[str, ...]:
        """Those whose PostgreSQL accepts writes count too, whatever Patroni reports."""
        recovery = self._on_nodes(recovery_state_fact(self._context))
        writable = {name for name, rows in recovery.items() if rows and rows[0][0] is False}
        reported = {name for name, status in self._statuses.items() if status.is_primary}
        return tuple(name for name in self._context.db_names if name in writable | reported)

    def _find_unseen_primary(self) -> str | None:
        context = self._context
        out_of_reach = {host.name for host in context.inventory.db if self._is_out_of_reach(host.name)}
        out_of_reach -= set(context.inventory.topology.replica_only)
        if not out_of_reach:
            return None
        for proxy, servers in self._routes.items():
            servers_up = {each.name.removesuffix(OLD_SUFFIX) for each in servers if each.is_up}
            if up := out_of_reach & servers_up:
                return f"HAProxy on {proxy} reports {min(up)} as up, so it is running and may be the primary"
        addresses = {str(host.address) for host in context.inventory.db if host.name not in out_of_reach}
        if followers := [name for name, sender in self._read_senders().items() if sender not in addresses]:
            return f"{', '.join(followers)} is streaming from a primary that kbpg cannot reach"
        return None

    def _find_answering_hosts(self) -> tuple[str, ...]:
        servers = [each for found in self._routes.values() for each in found if each.has_responded]
        names = {each.name.removesuffix(OLD_SUFFIX) for each in servers}
        return tuple(
            name for name in self._context.topology.voters if name in names and self._is_out_of_reach(name)
        )

    def _has_primary_out_of_reach(self) -> bool:
        servers = [each for found in self._routes.values() for each in found if each.reports_primary_role]
        names = {each.name.removesuffix(OLD_SUFFIX) for each in servers}.intersection(self._context.db_names)
        return any(map(self._is_out_of_reach, names))

    def _is_out_of_reach(self, name: str) -> bool:
        """Without Docker, kbpg cannot stop anything on a host either."""
        is_unresponsive = (
            name not in self._statuses and self._facts.get_error(DB_CONTAINERS, name) is not None
        )
        return name in self._unreachable or (name in self._context.db_names and is_unresponsive)

    def _read_followers(self) -> tuple[str, ...]:
        """Replicas keep streaming from a primary that has been demoted."""
        context = self._context
        recovery = self._on_nodes(recovery_state_fact(context))
        replicas = {name for name, rows in recovery.items() if rows and rows[0][0] is True}
        replicas |= {name for name, status in self._statuses.items() if status.is_running}
        replicas -= set(self._primaries)
        harmless: set[str | None] = {str(host.address) for host in context.db_hosts if host.name in replicas}
        if replicas.issuperset(context.db_names):
            harmless.add(None)
        if peer := context.inventory.peer:
            harmless.update(str(host.address) for host in peer.db)
        return tuple(name for name, sender in self._read_senders().items() if sender not in harmless)

    def _read_senders(self) -> dict[str, str | None]:
        """Return the address that each replica streams from; None if only Patroni reports that it streams."""
        rows = self._on_nodes(_sender_fact(self._context))
        senders: dict[str, str | None] = {name: str(found[0][0]) for name, found in rows.items() if found}
        if self._primaries:  # a standby leader streams from the other site
            return {name: sender for name, sender in senders.items() if name not in self._primaries}
        reported = [name for name, status in self._statuses.items() if status.receiving and name not in rows]
        return senders | dict.fromkeys(reported)


def _reported_position(status: NodeStatus | None) -> WalPosition | None:
    if status is None or not status.is_running:
        return None
    return WalPosition(
        status.timeline, max(status.received_lsn, status.current_lsn), status.system_identifier
    )
