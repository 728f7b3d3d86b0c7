"""The facts of a cluster without a primary, and the faults that change them."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context, looking

from kbpg.cluster.outage.reader import UNREACHABLE, _sender_fact, read_outage
from kbpg.cluster.outage.state import Outage, WalPosition
from kbpg.cluster.replicas import recovery_state_fact
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, NotKnown
from kbpg.engine.model import Runtime
from kbpg.services.consensus import consensus_store
from kbpg.services.data_directory import DataState, cluster_record_fact, data_directory_fact
from kbpg.services.docker import DB_CONTAINERS, ContainersFact
from kbpg.services.files import FileState
from kbpg.services.haproxy import HaproxyFact, Server
from kbpg.services.layout import PATRONI, host_paths
from kbpg.services.missing_data import MissingData, data_volumes_fact
from kbpg.services.patroni import NodeFact, NodeStatus, SyncKey
from kbpg.services.quorum import ConsensusMember
from kbpg.steps.resources.wal_position import NO_DATA, NodePosition

REPLICA = NodeStatus("running", "replica", 4, "4.1.5", "7", False, False, False, ())
MEMBER = ConsensusMember("192.0.2.2:7000", True, 1, 9, 9, {}, has_keys=True)
NO_RESPONSE = NotKnown("connection refused")
EMPTY = MissingData("/data is missing or empty")
UNMOUNTED = MissingData("/data is in /etc/fstab but not mounted", "mount /data")


class OutageHosts:
    """At first, all nodes are replicas at the same position, no node has the lock, and the store works."""

    def __init__(self, given: Context | None = None) -> None:
        self.context = given or context()
        inventory = self.context.inventory
        self.store = consensus_store(self.context)
        self.answers: dict[str, dict[str, Any]] = {host.name: {} for host in inventory.hosts}
        self.positions: dict[str, NodePosition] = {}
        self._node = NodeFact(inventory.ports.patroni)
        self._data = data_directory_fact(inventory)
        self._pgdata = host_paths(self.context).pgdata
        for host in inventory.db:
            self.positions[host.name] = WalPosition(4, 500, "7")
            self.put(host.name, self._node, REPLICA)
            self.put(host.name, self._data, DataState(self._pgdata, True, "16", "7"))
            self.put(host.name, self.store.status_fact(), MEMBER)
            self.set_member_data(host.name, exists=True)
            self.set_container(host.name, PATRONI, "running")
            self.set_container(host.name, self.store.member_container, "running")
        self.record_identifier("7")
        for proxy in self.context.proxy_names:
            self.report_up(proxy)

    def runtime(self, hosts: Mapping[str, FakeHost] | None = None) -> Runtime:
        connected = {name: (hosts or {}).get(name) or FakeHost(name) for name in self.answers}
        return looking(connected, self.context, lambda name: self.answers.get(name, {}))

    def read(self) -> Outage:
        """Return what a command sees that reads the WAL positions on disk."""
        return read_outage(self.runtime(), self.positions)

    def put(self, host: str, fact: Fact[Any], value: object) -> None:
        self.answers[host][fact.key] = value

    # --- Hosts and data ---

    def disconnect(self, *hosts: str) -> None:
        for host in hosts:
            del self.answers[host]
            self.positions[host] = UNREACHABLE

    def record_identifier(self, identifier: str, *hosts: str) -> None:
        text = f'{{"cluster": "kb", "system_identifier": "{identifier}"}}'
        for host in hosts or self.answers:
            self.put(host, cluster_record_fact(self.context.inventory), FileState("0:0", 0o600, "", text))

    def set_identifier(self, host: str, identifier: str) -> None:
        self.put(host, self._data, DataState(self._pgdata, True, "16", identifier))

    def set_positions(self, positions: Mapping[str, NodePosition]) -> None:
        """Set what is read from the disks, and the other facts that go with it."""
        for host, position in positions.items():
            self.positions[host] = position
            if position == UNREACHABLE:
                self.disconnect(host)
            elif position == UNMOUNTED:
                self.put(host, data_volumes_fact(self.context), {"pg_wal": "/data"})
            elif position in (EMPTY, NO_DATA):
                self.put(host, self._data, DataState("/data", present=False))
        if NO_DATA in positions.values():
            self.record_identifier("")

    # --- Services ---

    def set_container(self, host: str, name: str, status: str | None) -> None:
        containers = {name: {"State": {"Status": status}}} if status else {}
        self.put(host, ContainersFact((name,)), containers)

    def set_status(self, host: str, **changes: Any) -> None:
        self.put(host, self._node, replace(self.answers[host][self._node.key], **changes))

    def hang_patroni(self, host: str) -> None:
        self.put(host, self._node, NO_RESPONSE)

    def stop_patroni(self, host: str, status: str | None = "exited") -> None:
        """Without a `status`, the container is removed."""
        self.hang_patroni(host)
        self.set_container(host, PATRONI, status)
        if self.store.member_container == PATRONI:
            self.put(host, self.store.status_fact(), NO_RESPONSE)

    def hang_docker(self, host: str) -> None:
        """The services in its containers do not respond either."""
        member_container = ContainersFact((self.store.member_container,))
        for fact in (DB_CONTAINERS, member_container, self._node, self.store.status_fact()):
            self.put(host, fact, NO_RESPONSE)

    def accept_writes(self, host: str) -> None:
        self.put(host, recovery_state_fact(self.context), ((False, "7"),))

    def stream(self, host: str, address: str | None) -> None:
        """Without an `address`, only Patroni reports it."""
        self.set_status(host, receiving=True)
        self.put(host, _sender_fact(self.context), NO_RESPONSE if address is None else ((address,),))

    def report_up(self, proxy: str, *names: str, backend: str = "replicas") -> None:
        """HAProxy has these servers up, and the other db hosts down."""
        statuses = {host.name: "DOWN" for host in self.context.inventory.db} | dict.fromkeys(names, "UP")
        servers = tuple(
            Server(backend, name, status, "L7OK" if status == "UP" else "L4CON")
            for name, status in statuses.items()
        )
        self.put(proxy, HaproxyFact(self.context.inventory.ports.stats), servers)

    def report_down(self, proxy: str, name: str, check: str) -> None:
        """HAProxy has this result for the server, and sends it no writes."""
        servers = (Server("primary", name, "DOWN", check),)
        self.put(proxy, HaproxyFact(self.context.inventory.ports.stats), servers)

    # --- The store ---

    def report_sync(self, members: str, quorum: int, *hosts: str) -> None:
        for host in hosts:
            self.set_status(host, sync=SyncKey(frozenset(members.split()), quorum))

    def set_members(self, **changes: Any) -> None:
        """Change the status of every member that responds."""
        key = self.store.status_fact().key
        for answers in self.answers.values():
            if isinstance(answers.get(key), ConsensusMember):
                answers[key] = replace(answers[key], **changes)

    def lose_quorum(self) -> None:
        self.set_members(has_quorum=False, leader=None)

    def stop_member(self, host: str, status: str | None = "exited") -> None:
        self.put(host, self.store.status_fact(), NO_RESPONSE)
        self.set_container(host, self.store.member_container, status)

    def set_member_data(self, host: str, *, exists: bool) -> None:
        if fact := self.store.data_fact():
            self.put(host, fact, exists)
