"""One interface to the consensus store: Raft inside Patroni, etcd in a container next to it, or an external etcd.

The first two have one member on each voter. Higher layers add their part of the interface in `steps/consensus.py`
and `operations/consensus.py`. No other module may ask which store is in use.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar

from kbpg.common.secret import Secret
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.transport.host import Reader, Writer
from kbpg.engine.transport.trust import CERTIFICATE, KEY, TLS_DIRECTORY
from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.services import etcd, external_etcd, raft
from kbpg.services.external_etcd import NOT_MANAGED, ExternalConsensus, ExternalEtcdFact, key_prefix
from kbpg.services.files import AnyEntryFact
from kbpg.services.layout import ETCD, OWNER, PATRONI, host_paths
from kbpg.services.machine import Disk, DiskFact
from kbpg.services.quorum import Consensus, ConsensusMember, ConsensusSummary, MemberFact

NEW_CLUSTER_FLAG = "new-cluster"
"""A file that lets a member without data start a new store, once."""
MIN_FREE_BYTES = 1 << 20
"""With less, a member runs on the space that it has allocated ahead, and fails at its next snapshot."""


@dataclass(frozen=True)
class ConsensusStore(ABC):
    """The methods that contact a host raise `NotKnown` if its member does not respond."""

    context: Context

    views: ClassVar[type[Consensus]] = Consensus
    member_container: ClassVar[str] = PATRONI
    """The container that listens on `Inventory.consensus_ports`."""
    own_containers: ClassVar[tuple[str, ...]] = ()
    """What runs on each db host only for this store."""
    diagnosis_facts: ClassVar[tuple[Fact[object], ...]] = ()
    """What the store's health checks need from each db host, besides `status_fact`."""
    healthy_phrase: ClassVar[str] = "members are connected to all others"

    @property
    def title(self) -> str:
        return self.context.inventory.store_profile.title

    @property
    def member_hosts(self) -> list[str]:
        """The nodes that have a member on their host."""
        return self.context.topology.voters

    @property
    def nodes_to_stop_for_reset(self) -> list[str]:
        """The hosts whose Patroni must not be running during `reset_member`."""
        return []

    @property
    def startup_settings(self) -> list[object]:
        """The settings, besides the ports, that Patroni reads only when it starts."""
        return []

    @property
    @abstractmethod
    def member_port(self) -> int:
        """The port on which the members talk to each other."""

    @property
    def partner_count(self) -> int:
        """The number of partners that each db host should report."""
        return len(self.context.inventory.topology.voters) - 1

    @abstractmethod
    def status_fact(self) -> MemberFact: ...

    @property
    def warnings(self) -> list[str]:
        """The risks of running the store as the inventory describes it."""
        return []

    @property
    @abstractmethod
    def data_directory(self) -> str | None:
        """Where a member keeps its log; None if the db hosts have no members."""

    def disk_fact(self) -> DiskFact | None:
        return DiskFact(self.data_directory) if self.data_directory else None

    def status_and_disk_facts(self) -> tuple[Fact[object], ...]:
        """Return the queries that tell whether a member counts toward the quorum."""
        return tuple(fact for fact in (self.status_fact(), self.disk_fact()) if fact)

    def find_disk_fault(self, facts: Facts, host: str) -> str | None:
        """Return None also if `disk_fact` is unknown."""
        fact = self.disk_fact()
        disk = facts.get_or_none(fact, host) if fact else None
        return _describe_disk_fault(disk) if disk else None

    def read_member(self, fact: MemberFact, facts: Facts, host: str) -> ConsensusMember | str:
        """Return the status of the host's member or why it is unknown, with a fault of its disk as the cause."""
        fault = self.find_disk_fault(facts, host)
        try:
            status = facts.get(fact, host)
        except NotKnown as error:
            return f"{error.reason}; {fault}" if fault else error.reason
        return replace(status, log_failure=fault) if fault else status

    @abstractmethod
    def data_fact(self) -> AnyEntryFact | None:
        """Return the query for whether a host has its member's data; None if the db hosts have no members."""

    @abstractmethod
    def reset_member(self, host: Writer, when: str) -> str:
        """Prepare the host for a new, empty store. Return where its member's data is kept, or "" without any."""

    @abstractmethod
    def request_removal(self, host: Writer, address: str) -> str:
        """Ask the host's member to remove the one at `address`, and return its response."""

    @abstractmethod
    def accepts_password(self, host: Reader, password: Secret) -> bool:
        """Return whether Patroni could use the host's member with this password."""

    @abstractmethod
    def bridge_settings(self, host: str) -> dict[str, object]:
        """Return how the migration's bridge on this host connects to the store."""

    @property
    def bridge_mounts(self) -> list[str]:
        """What the bridge needs for that, besides the host's certificate."""
        return []

    def combine(self, seen: Mapping[str, ConsensusMember | str]) -> Consensus:
        """`seen` has the result of `status_fact` on each host, or why it is unknown."""
        return self.views(member_addresses(self.context), seen, self.context.inventory.consensus)

    def summarize(self, statuses: Mapping[str, ConsensusMember]) -> ConsensusSummary | None:
        """Return None if no member has responded, and that only means that the nodes are down."""
        return self.combine(statuses).summarize() if statuses else None

    @property
    def passwords(self) -> tuple[Secret, Secret | None]:
        """Patroni's password and, during an unfinished rotation, the previous one."""
        own = self.context.credentials.raft_password
        before = self.context.credentials.previous.raft_password if self.context.credentials.previous else own
        return own, before if before != own else None


def _describe_disk_fault(disk: Disk) -> str | None:
    if disk.broken:
        return f"{disk.broken} is not a directory"
    if disk.read_only:
        return f"the file system of {disk.at} is read-only"
    if disk.free < MIN_FREE_BYTES:
        return f"the file system of {disk.at} is full"
    if disk.inodes == 0:
        return f"the file system of {disk.at} has no free inodes"
    return None


class Raft(ConsensusStore):
    diagnosis_facts = (raft.RaftPatchFact(),)

    @property
    def nodes_to_stop_for_reset(self) -> list[str]:
        """A replica-only node has the log in memory. If it is left out, it restarts by itself."""
        return [h.name for h in self.context.inventory.db if h.is_voter or h.name in self.context.scope]

    @property
    def member_port(self) -> int:
        return self.context.inventory.ports.raft

    def status_fact(self) -> MemberFact:
        return raft.RaftFact(self.member_port, *self.passwords)

    @property
    def warnings(self) -> list[str]:
        inventory = self.context.inventory
        if inventory.build.patch_patroni or not inventory.has_failover:
            return []
        return [f"Raft is unsafe with build.patch_patroni: false: {raft.UNPATCHED_RISK}; set consensus: etcd"]

    @property
    def data_directory(self) -> str:
        return host_paths(self.context).raft_dir

    def data_fact(self) -> AnyEntryFact:
        return AnyEntryFact(self.data_directory, ("*.journal", NEW_CLUSTER_FLAG))

    def reset_member(self, host: Writer, when: str) -> str:
        fact = self.data_fact()
        has_data = fact.parse(host.read([fact])[fact.key])
        aside = raft.move_raft_directory_aside(host, self.data_directory, when) if has_data else ""
        host.write(f"{self.data_directory}/{NEW_CLUSTER_FLAG}", b"", owner=OWNER, mode=0o600)
        return aside

    def request_removal(self, host: Writer, address: str) -> str:
        return self.run_command(host, "remove", address)

    def run_command(self, host: Writer, *words: str) -> str:
        password, former = self.passwords
        return str(raft.run_raft_command(host, self.member_port, password, [*words], former=former))

    def accepts_password(self, host: Reader, password: Secret) -> bool:
        try:
            raft.fetch_raft_status(host, self.member_port, password)
        except raft.RaftPasswordMismatch:
            return False
        return True

    def bridge_settings(self, host: str) -> dict[str, object]:
        members = member_addresses(self.context)
        password = self.passwords[0].reveal()
        own = members.pop(host)
        return {
            "self_addr": own,
            "bind_addr": own,
            "partner_addrs": [*members.values()],
            "password": password,
        }


class Etcd(ConsensusStore):
    member_container = ETCD
    own_containers = (ETCD,)

    @property
    def member_port(self) -> int:
        return self.context.inventory.ports.etcd_peer

    def status_fact(self) -> MemberFact:
        inventory = self.context.inventory
        return etcd.EtcdFact(inventory.ports.etcd, self.passwords[0], key_prefix(inventory))

    @property
    def data_directory(self) -> str:
        return host_paths(self.context).etcd_data_dir

    def data_fact(self) -> AnyEntryFact:
        return AnyEntryFact(f"{self.data_directory}/data/member", ("wal",))

    def reset_member(self, host: Writer, when: str) -> str:
        data = f"{self.data_directory}/data"
        host.run(["docker", "rm", "--force", "--volumes", ETCD], check=False)
        if not host.run(["test", "-e", data], check=False).ok:
            return ""
        host.run(["mv", "-T", data, f"{data}.before-{when}"])
        return f"{data}.before-{when}"

    def request_removal(self, host: Writer, address: str) -> str:
        with etcd.connect_as_root(self.context, host) as client:
            for member in (each for each in client.members() if each.address == address):
                client.change("cluster/member/remove", {"ID": member.id})
        return "removed"

    def accepts_password(self, host: Reader, password: Secret) -> bool:
        return etcd.PatroniLoginFact(self.context.inventory.ports.etcd, password).fetch(host)

    def bridge_settings(self, host: str) -> dict[str, object]:
        inventory = self.context.inventory
        password = self.passwords[0]
        nearest_first = sorted(inventory.topology.voter_hosts, key=lambda each: each.name != host)
        files = {"ca_certs": CA_FILE, "cert_file": CERTIFICATE, "key_file": KEY}
        return {
            "urls": [f"https://{each.address}:{inventory.ports.etcd}" for each in nearest_first],
            "username": etcd.patroni_user(password),
            "password": password.reveal(),
            "tls": {option: f"/etc/patroni/{TLS_DIRECTORY}/{name}" for option, name in files.items()},
        }

    def summarize(self, statuses: Mapping[str, ConsensusMember]) -> ConsensusSummary:
        names = tuple(self.member_hosts)
        all_down = ConsensusSummary(None, False, 0, len(names), 0, names, store="etcd")
        return super().summarize(statuses) or all_down


class ExternalEtcd(ConsensusStore):
    views = ExternalConsensus
    healthy_phrase = "db hosts can use all etcd endpoints"

    @property
    def member_hosts(self) -> list[str]:
        return []

    @property
    def partner_count(self) -> int:
        return 0

    @property
    def startup_settings(self) -> list[object]:
        """Patroni learns of new members from etcd, but all those that it knows may have been replaced."""
        settings = self.status_fact().settings
        return [settings.members, bool(settings.certificate)]

    @property
    def member_port(self) -> int:
        """Patroni's: a db host has no member."""
        return self.context.inventory.ports.patroni

    def status_fact(self) -> ExternalEtcdFact:
        return ExternalEtcdFact.from_context(self.context)

    @property
    def data_directory(self) -> None:
        return None

    def data_fact(self) -> None:
        return None

    def reset_member(self, host: Writer, when: str) -> str:
        raise NotKnown(NOT_MANAGED)

    def request_removal(self, host: Writer, address: str) -> str:
        raise NotKnown(NOT_MANAGED)

    def accepts_password(self, host: Reader, password: Secret) -> bool:
        raise NotKnown("an external etcd does not use the cluster's password")

    def bridge_settings(self, host: str) -> dict[str, object]:
        fact = self.status_fact()
        files = {"ca_certs": CA_FILE} if fact.settings.ca else {}
        files |= {"cert_file": external_etcd.CLIENT_FILE} if fact.settings.certificate else {}
        return {
            "urls": [f"{each.scheme}://{each.address}" for each in fact.settings.members],
            "username": fact.settings.user or "",
            "password": fact.password.reveal(),
            "tls": {option: f"/etc/patroni/etcd/{name}" for option, name in files.items()},
        }

    @property
    def bridge_mounts(self) -> list[str]:
        return [f"{host_paths(self.context).etcd_client_dir}:/etc/patroni/etcd:ro"]


STORES: dict[str, type[ConsensusStore]] = {"raft": Raft, "etcd": Etcd, EXTERNAL_ETCD: ExternalEtcd}


def consensus_store(context: Context) -> ConsensusStore:
    return STORES[context.inventory.consensus](context)


def member_status_fact(context: Context) -> MemberFact:
    return consensus_store(context).status_fact()


def member_addresses(context: Context) -> dict[str, str]:
    """Return the "address:port" of the inventory's members by host name."""
    port = consensus_store(context).member_port
    return {host.name: f"{host.address}:{port}" for host in context.inventory.topology.voter_hosts}


def consensus_state(facts: Facts, context: Context) -> Consensus:
    """Return the views of all members, from facts that were already gathered."""
    store = consensus_store(context)
    fact = member_status_fact(context)
    return store.combine({name: store.read_member(fact, facts, name) for name in context.topology.voters})
