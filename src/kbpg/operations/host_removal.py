"""Remove the hosts that the inventory no longer lists from a running cluster. Their data is kept.

A voter that becomes replica-only leaves in the same way, and step 02 starts it again in its new role.

This precedes the steps, which would lock those hosts out. It works on a context that has both the inventory's hosts
and the unlisted ones, and every part of it can be repeated. See docs/adr/0032-changing-the-layout.md.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from kbpg.cluster.consensus_members import read_consensus, request_member_removal
from kbpg.cluster.disruption import require_remaining_nodes_connect
from kbpg.cluster.patroni_change import patch_dynamic_config, wake_patroni
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.replicas import find_primary, list_switchover_candidates
from kbpg.cluster.single_copy import allow_single_copy
from kbpg.cluster.switchover import switchover
from kbpg.common.errors import KbpgError, NotConverged, Refused
from kbpg.engine.context import Context
from kbpg.engine.model import Impact, Interruption, Runtime
from kbpg.inventory.cdc import member_slot_name
from kbpg.inventory.hosts import DbHost, Host, ProxyHost
from kbpg.inventory.model import Inventory
from kbpg.operations import uninstall
from kbpg.operations.consensus import store_operations
from kbpg.services.checkpointer import stop_patroni_container
from kbpg.services.connectivity import is_listening
from kbpg.services.consensus import consensus_store
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import PATRONI, PGBACKREST, PGBACKREST_SERVER, host_paths
from kbpg.services.membership import UnlistedHost
from kbpg.services.patroni import ConfigFact, NodeFact, streaming_replicas
from kbpg.services.raft import move_raft_directory_aside
from kbpg.services.sql_facts import RowsFact
from kbpg.services.virtual_ip import AddressesFact
from kbpg.steps.consensus import member_directories
from kbpg.steps.resources.etcd import discard_member
from kbpg.steps.s04_pgbouncer import stop_after_transactions

SLOT_MARGIN = 40.0
"""Seconds, on top of `ttl`, for Patroni to drop a slot. That of a dead host stays active for wal_sender_timeout."""
_SLOTS = "select slot_name::text, active from pg_catalog.pg_replication_slots where slot_type = 'physical'"


@dataclass(frozen=True)
class HostToRemove:
    """An unlisted host, and the entry under which kbpg connects to that host."""

    entry: Host
    unlisted: UnlistedHost

    @property
    def name(self) -> str:
        return self.entry.name

    @property
    def was_db(self) -> bool:
        return "db" in self.unlisted.roles


def with_hosts_to_remove(inventory: Inventory, hosts: Sequence[HostToRemove]) -> Inventory:
    """Return the inventory with these hosts added in their former roles."""
    keys = {each.name: {key: getattr(each.entry, key) for key in Host.model_fields} for each in hosts}
    db = [DbHost(**keys[each.name]) for each in hosts if each.was_db]
    kept = [host for host in inventory.db if all(host.name != each.name for each in db)]
    proxies = [ProxyHost(**keys[each.name]) for each in hosts if "proxy" in each.unlisted.roles]
    return inventory.model_copy(update={"db": (*kept, *db), "proxies": (*inventory.proxies, *proxies)})


class Removal:
    """`runtime` has the unlisted hosts, and `target` is the context without them. Creating this changes nothing."""

    def __init__(self, runtime: Runtime, target: Context, hosts: Sequence[HostToRemove]) -> None:
        self._target = target
        self._footprints = uninstall.read_host_footprints(runtime)
        # Another machine may have such an address by now
        foreign = {
            line.partition(":")[0]
            for line in uninstall.find_ownership_problems(runtime.context, self._footprints)
        }
        ours = {
            name: host
            for name, host in runtime.hosts.items()
            if name in target.host_names or name not in foreign
        }
        self._runtime = replace(runtime, hosts=ours)
        self.hosts = [self._with_new_address(each) for each in hosts]
        self._consensus = read_consensus(self._runtime)
        self._member_hosts = consensus_store(runtime.context).member_hosts
        self._listening: dict[str, bool] = {}
        self.primary = ""
        with suppress(Refused):
            self.primary = find_primary(self._runtime)

    def _with_new_address(self, host: HostToRemove) -> HostToRemove:
        """Notice that the machine at an old address is one of the inventory's."""
        if host.name in self._target.host_names or host.name not in self._runtime.hosts:
            return host
        own = self._runtime.read(AddressesFact(), host.name) or {}
        moved = next((each.name for each in self._target.hosts if each.address in own), host.unlisted.moved)
        return replace(host, unlisted=replace(host.unlisted, moved=moved))

    def _member_address(self, host: HostToRemove) -> str:
        return self._consensus.members[host.name]

    def _has_member(self, host: HostToRemove) -> bool:
        """The inventory no longer tells whether the host was replica-only, but the store does."""
        seen = self._consensus
        listed = seen.hosts_listing(self._member_address(host)) or host.name in seen.responding_members
        return host.name in self._member_hosts and bool(listed or not seen.responding_members)

    def _is_connected_member(self, host: HostToRemove) -> bool:
        address = self._member_address(host)
        if not self._has_member(host):
            return self._is_patroni_listening(host.entry.address)
        if host.name == self.primary and host.unlisted.loses_vote:  # it may be the only member
            return True
        return any(status.partners.get(address) for status in self._consensus.responding_members.values())

    def _is_running(self, host: Host) -> bool:
        if host.name not in self._member_hosts:
            return self._is_patroni_listening(host.address)
        return host.name in self._consensus.responding_members

    def _is_patroni_listening(self, address: str) -> bool:
        """Ask from the primary or another db host, since kbpg may not be able to log in at `address`."""
        query_host = self.primary or next((n for n in self._target.db_names if n in self._runtime.hosts), "")
        if address not in self._listening:
            port = self._target.inventory.ports.patroni
            host = self._runtime.hosts.get(query_host)
            self._listening[address] = host is not None and is_listening(host, address, port)
        return self._listening[address]

    def _reachable_as(self, host: HostToRemove) -> str:
        """Return the name of the connection to that machine, or "" without one."""
        return next((name for name in (host.unlisted.moved, host.name) if name in self._runtime.hosts), "")

    # --- Planning ---

    @property
    def must_wait(self) -> bool:
        """Whether the steps have to start the cluster first, because not all of its nodes are running."""
        running = all(map(self._is_running, self._target.inventory.topology.voter_hosts))
        return (
            not running
            and not (self.primary and self._consensus.hosts_with_quorum_and_leader)
            and not self._alive
        )

    @property
    def _alive(self) -> list[HostToRemove]:
        return [each for each in self.hosts if each.was_db and self._is_connected_member(each)]

    def require_safe(self) -> None:
        """Raise `Refused` unless the inventory's hosts can take over."""
        names = ", ".join(each.name for each in self.hosts if each.was_db)
        if not names:
            return
        for host in (each for each in self._alive if not self._reachable_as(each)):
            raise Refused(
                f"cannot remove {host.name}: Patroni is running there, but kbpg cannot log in",
                hint="list it in the inventory again for one kbpg apply-all, or power it off",
            )
        if not self._consensus.hosts_with_quorum_and_leader:
            raise Refused(
                f"cannot remove {names}: {self._consensus.title} has no quorum",
                hint="bring the hosts back or, if they are lost and powered off, run kbpg consensus rebuild",
            )
        if not self.primary:
            raise Refused(f"cannot remove {names}: there is no primary", hint="kbpg diagnose")
        current = self._nodes_with_data()
        desired = self._target.topology.voters
        voting = [name for name in current if not self._runs_without_vote(name)]
        if self._alive and 2 * len(voting) <= len(desired) < 2 * len(current):
            raise Refused(
                f"cannot remove {names}: only {len(voting)} of the inventory's {len(desired)} voters have a vote yet",
                hint="change the role of fewer hosts at a time",
            )
        if self._alive and 2 * len(current) <= len(desired):
            raise Refused(
                f"cannot remove {names}: only {len(current)} of the {len(desired)} db hosts in the inventory are "
                "the primary or stream from it",
                hint="repair the others, or add the new hosts in one kbpg apply-all and remove these in the next",
            )

    def _runs_without_vote(self, name: str) -> bool:
        status = self._runtime.facts.get_or_none(NodeFact(self._target.inventory.ports.patroni), name)
        return bool(status and status.progress.replica_only)

    def _nodes_with_data(self) -> list[str]:
        node = NodeFact(self._target.inventory.ports.patroni)
        names = self._runtime.context.db_names
        streaming = streaming_replicas(self._runtime.facts, node, self.primary, names)
        return [name for name in self._target.topology.voters if name == self.primary or name in streaming]

    def impact(self, host: HostToRemove) -> Impact:
        if host.name == self.primary and host.was_db:
            return Impact.SWITCHOVER
        return Impact.RESTART if self._reachable_as(host) else Impact.NONE

    def describe(self, host: HostToRemove) -> list[str]:
        paths = host_paths(self._target)
        roles = host.unlisted.roles
        if host.unlisted.moved:
            return [f"{host.unlisted.moved} no longer has the address {host.entry.address}"]
        if host.unlisted.loses_vote:
            lines = [
                "it becomes replica-only: stop its Patroni, remove its vote, and start it again with its data"
            ]
            if self.impact(host) is Impact.SWITCHOVER:
                lines.append("it is the primary: switch over first")
            if "proxy" in roles:
                lines.append("it is no longer listed under proxies: remove those containers")
            return lines
        lines = [
            f"{host.entry.address} is no longer listed under {' or '.join(_LISTS[r] for r in sorted(roles))}"
        ]
        if self.impact(host) is Impact.SWITCHOVER:
            lines.append("it is the primary: switch over first")
        if host.was_db:
            member = f"its {self._consensus.title} member and " if self._has_member(host) else ""
            lines.append(f"remove {member}its replication slot; its data stays in {paths.data_mount}")
        if not self._reachable_as(host):
            return [
                *lines,
                "it is unreachable, and stays as it is; for its return, see docs/growing.md#remove-hosts",
            ]
        lines.append(
            "remove its containers and configuration; clients that are connected to it must reconnect"
        )
        server = PGBACKREST_SERVER if self._runtime.context.inventory.is_db(host.name) else PGBACKREST
        if "proxy" in roles and server in self._footprints[host.name].containers:
            lines.append("warning: its backups stay on its disk, but kbpg restore no longer finds them")
        return lines

    @property
    def interruption(self) -> Interruption:
        proxies = Interruption.of_proxies(each.name for each in self.hosts if self._stops_proxy(each))
        return replace(proxies, primary=any(self.impact(each) is Impact.SWITCHOVER for each in self.hosts))

    def _stops_proxy(self, host: HostToRemove) -> bool:
        return "proxy" in host.unlisted.roles and not host.unlisted.moved and host.name in self._runtime.hosts

    # --- Execution ---

    def run(self) -> None:
        """Remove the hosts; dead ones first, because they count towards the quorum. Raises `KbpgError`."""
        self.require_safe()
        nodes = [each for each in self.hosts if each.was_db]
        alive = self._alive
        for host in (each for each in nodes if each not in alive):
            self._remove_node(host)
        if any(each.name == self.primary for each in nodes):
            self._hand_over()
        for host in sorted(alive, key=lambda each: each.name in self._member_leaders(), reverse=True):
            self._remove_node(host)
        for host in self.hosts:
            if self._stops_proxy(host):
                stop_after_transactions(
                    self._runtime.for_place(host.name), Interruption.of_proxies([host.name])
                )
            self._uninstall(host)
        if nodes:
            self._drop_slots()

    def _hand_over(self) -> None:
        candidates = list_switchover_candidates(self._runtime, self.primary)
        best = next(each for each in candidates if each.name in self._target.topology.voters)
        require_remaining_nodes_connect(self._runtime, self.primary, self._target.topology.voters)
        self.primary = switchover(self._runtime, leaving=self.primary, to=best.name).leader
        if self.primary not in self._target.topology.voters:
            raise NotConverged(
                f"{self.primary} became the primary instead", hint="run the same command again"
            )

    def _member_leaders(self) -> list[str]:
        members = self._consensus.responding_members
        return [name for name, status in members.items() if status.state == "leader"]

    def _remove_node(self, host: HostToRemove) -> None:
        """Stop Patroni, and remove its member. The last but one member must leave while it can still vote."""
        runtime = self._runtime
        address = self._member_address(host)
        reachable = self._reachable_as(host)
        if find_primary(runtime) == host.name:
            raise NotConverged(f"{host.name} has become the primary", hint="run the same command again")
        runtime.report(
            f"{host.name}: removing {'its vote' if host.unlisted.loses_vote else 'it from the cluster'}"
        )
        status = read_consensus(runtime).responding_members.get(self.primary)
        needed = status and address in status.partners and not status.keeps_quorum_without(address)
        if reachable and needed:
            store_operations(runtime).keep_quorum_without(host.name, address)
        if reachable:
            with draining_replica(runtime, reachable):
                if not self._target.inventory.has_failover:
                    allow_single_copy(runtime, self.primary)
                stop_patroni_container(runtime, reachable, check=False)
            runtime.hosts[reachable].run(["docker", "rm", "--force", "--volumes", PATRONI])
            with suppress(KbpgError):  # commits may be waiting for that node
                wake_patroni(runtime.context, runtime.hosts[self.primary])
        request_member_removal(runtime, address)

    def _uninstall(self, host: HostToRemove) -> None:
        if host.unlisted.moved or host.name not in self._runtime.hosts:
            return
        runtime = self._runtime
        footprint = self._footprints[host.name]
        if not host.unlisted.loses_vote:
            runtime.report(f"{host.name}: removing its containers and configuration")
        if host.was_db:  # it would remember the former members if it were added again
            move_raft_directory_aside(
                runtime.hosts[host.name], host_paths(runtime.context).raft_dir, directory_timestamp()
            )
            discard_member(runtime.for_place(host.name))
        if host.unlisted.loses_vote:
            runtime.hosts[host.name].run(["rm", "-rf", *member_directories(runtime.context)])
            if "proxy" in host.unlisted.roles:
                uninstall.remove_roles(runtime, footprint, host.unlisted.roles - {"db"})
        elif host.name in self._target.host_names:
            uninstall.remove_roles(runtime, footprint, host.unlisted.roles)
        else:
            uninstall.remove_host(runtime, footprint)

    def _drop_slots(self) -> None:
        """Let Patroni drop the slots now. It would recreate them until `member_slots_ttl` has passed."""
        runtime = self._runtime
        timers = self._target.inventory.timers
        slots = RowsFact(runtime.context.superuser_login(), "physical slots", _SLOTS, live=True)
        config = ConfigFact(runtime.context.inventory.ports.patroni)
        facts = runtime.refresh_facts({self.primary: (slots, config)})
        settings = facts.get_or_none(config, self.primary) or {}
        found = dict(facts.get_or_none(slots, self.primary) or ())
        kept = {member_slot_name(name) for name in self._target.db_names}
        unused = {member_slot_name(each.name) for each in self.hosts if each.was_db} & found.keys() - kept
        if not unused or not settings.get("member_slots_ttl"):
            return
        if not all(active for name, active in found.items() if name in kept):
            runtime.report(
                f"keeping slot {', '.join(sorted(unused))} for now: a replica that is down would lose its own"
            )
            return
        patch_dynamic_config(runtime, self.primary, {"member_slots_ttl": 3 * timers.loop_wait})
        seconds = timers.ttl + 3 * timers.loop_wait + SLOT_MARGIN
        try:
            if runtime.wait_for(slots, self.primary, seconds, lambda rows: not unused & dict(rows).keys()):
                return
        finally:
            patch_dynamic_config(runtime, self.primary, {"member_slots_ttl": timers.member_slots_ttl})
        raise NotConverged(f"Patroni has not dropped slot {', '.join(sorted(unused))}", hint="kbpg diagnose")


_LISTS = {"db": "db", "proxy": "proxies"}
