"""One interface to the consensus store: Raft inside Patroni, etcd in a container next to it, or an external etcd.

The first two have one member on each db host. A store also has a section in `templates/patroni`, and ports in
`Inventory.consensus_ports`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.hosts.host import Reader, Writer
from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.secret import Secret
from kbpg.services import etcd, raft
from kbpg.services.external_etcd import ExternalEtcdFact, key_prefix
from kbpg.services.files import AnyEntryFact
from kbpg.services.layout import ETCD, OWNER, host_paths
from kbpg.services.quorum import Consensus, ConsensusMember, MemberFact

NEW_CLUSTER_FLAG = "new-cluster"
"""A file that lets a member without data start a new store, once."""


@dataclass(frozen=True)
class ConsensusStore(ABC):
    """The methods that contact a host raise `NotKnown` if its member does not respond."""

    context: Context

    title: ClassVar[str]
    embedded: ClassVar[bool]
    """Whether a member is part of Patroni's process: it stops with it, and reads the password only at startup."""
    external: ClassVar[bool] = False
    """Whether the db hosts are only its clients."""

    @property
    @abstractmethod
    def member_port(self) -> int:
        """The port on which the members talk to each other."""

    @property
    def partner_count(self) -> int:
        """The number of partners that each db host should report."""
        return 0 if self.external else len(self.context.inventory.db) - 1

    @abstractmethod
    def status_fact(self) -> MemberFact: ...

    @property
    def warnings(self) -> list[str]:
        """The risks of running the store as the inventory describes it."""
        return []

    @abstractmethod
    def data_fact(self) -> AnyEntryFact | None:
        """Return the query for whether a host has its member's data; None if the db hosts have no members."""

    @abstractmethod
    def reset_member(self, host: Writer, when: str) -> str:
        """Prepare the host for a new, empty store. Return where its member's data is kept, or "" without any.

        An `embedded` member must be stopped first.
        """

    @abstractmethod
    def request_removal(self, host: Writer, address: str) -> str:
        """Ask the host's member to remove the one at `address`, and return its response."""

    @abstractmethod
    def accepts_password(self, host: Reader, password: Secret) -> bool:
        """Return whether Patroni could use the host's member with this password."""

    @property
    def passwords(self) -> tuple[Secret, Secret | None]:
        """Patroni's password and, during an unfinished rotation, the previous one."""
        own = self.context.credentials.raft_password
        before = self.context.former.raft_password if self.context.former else own
        return own, before if before != own else None


class Raft(ConsensusStore):
    title, embedded = "Raft", True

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

    def data_fact(self) -> AnyEntryFact:
        return AnyEntryFact(host_paths(self.context).raft_dir, ("*.journal", NEW_CLUSTER_FLAG))

    def reset_member(self, host: Writer, when: str) -> str:
        directory, fact = host_paths(self.context).raft_dir, self.data_fact()
        has_data = fact.parse(host.read([fact])[fact.key])
        aside = raft.move_raft_directory_aside(host, directory, when) if has_data else ""
        host.write(f"{directory}/{NEW_CLUSTER_FLAG}", b"", owner=OWNER, mode=0o600)
        return aside

    def request_removal(self, host: Writer, address: str) -> str:
        password, former = self.passwords
        return str(
            raft.run_raft_command(host, self.member_port, password, ["remove", address], former=former)
        )

    def accepts_password(self, host: Reader, password: Secret) -> bool:
        try:
            raft.fetch_raft_status(host, self.member_port, password)
        except raft.RaftPasswordMismatch:
            return False
        return True


class Etcd(ConsensusStore):
    title, embedded = "etcd", False

    @property
    def member_port(self) -> int:
        return self.context.inventory.ports.etcd_peer

    def status_fact(self) -> MemberFact:
        inventory = self.context.inventory
        return etcd.EtcdFact(inventory.ports.etcd, self.passwords[0], key_prefix(inventory))

    def data_fact(self) -> AnyEntryFact:
        return AnyEntryFact(f"{host_paths(self.context).etcd_data_dir}/data/member", ("wal",))

    def reset_member(self, host: Writer, when: str) -> str:
        data = f"{host_paths(self.context).etcd_data_dir}/data"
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


class ExternalEtcd(ConsensusStore):
    title, embedded, external = "etcd", False, True

    @property
    def member_port(self) -> int:
        """Patroni's: a db host has no member."""
        return self.context.inventory.ports.patroni

    def status_fact(self) -> MemberFact:
        return ExternalEtcdFact.from_context(self.context)

    def data_fact(self) -> None:
        return None

    def reset_member(self, host: Writer, when: str) -> str:
        raise NotKnown("kbpg does not manage the members of an external etcd")

    def request_removal(self, host: Writer, address: str) -> str:
        raise NotKnown("kbpg does not manage the members of an external etcd")

    def accepts_password(self, host: Reader, password: Secret) -> bool:
        raise NotKnown("an external etcd does not use the cluster's password")


STORES: dict[str, type[ConsensusStore]] = {"raft": Raft, "etcd": Etcd, EXTERNAL_ETCD: ExternalEtcd}


def consensus_store(context: Context) -> ConsensusStore:
    return STORES[context.inventory.consensus](context)


def member_status_fact(context: Context) -> MemberFact:
    return consensus_store(context).status_fact()


def member_addresses(context: Context) -> dict[str, str]:
    """Return the "address:port" of the inventory's members by host name."""
    port = consensus_store(context).member_port
    return {host.name: f"{host.address}:{port}" for host in context.inventory.db}


def consensus_state(facts: Facts, context: Context) -> Consensus:
    """Return the views of all members, from facts that were already gathered."""
    store, fact = consensus_store(context), member_status_fact(context)
    seen: dict[str, ConsensusMember | str] = {}
    for name in context.db_names:
        try:
            seen[name] = facts.get(fact, name)
        except NotKnown as reason:
            seen[name] = reason.reason
    return Consensus(member_addresses(context), seen, store.title, store.external)
