"""The roles of nodes and sites: who votes, can be promoted, has current data, or is a standby.

Code asks for the property that it depends on, and does not derive it from a host's inventory keys.

| db host        | votes | can be promoted | is current | serves clients        |
|----------------|-------|-----------------|------------|-----------------------|
| by default     | yes   | yes             | yes        | yes                   |
| `replica_only` | no    | no              | yes        | unless `reads: false` |
| `delay`        | no    | no              | no         | no                    |
"""

from dataclasses import dataclass
from enum import StrEnum

from kbpg.common.errors import Refused
from kbpg.inventory.hosts import DbHost


class SiteRole(StrEnum):
    """The role of one of two sites. Its nodes report it, because it changes without an edit of the inventory."""

    SOURCE = "source"
    STANDBY = "standby"
    FENCED = "fenced"


@dataclass(frozen=True)
class Topology:
    """The roles of some db hosts. Lists are in inventory order, and hold names unless they end in `_hosts`."""

    nodes: tuple[DbHost, ...]

    @property
    def voter_hosts(self) -> list[DbHost]:
        return [node for node in self.nodes if node.is_voter]

    @property
    def replica_only_hosts(self) -> list[DbHost]:
        return [node for node in self.nodes if not node.is_voter]

    @property
    def voters(self) -> list[str]:
        """The members of the consensus store, which count towards its quorum."""
        return [node.name for node in self.voter_hosts]

    @property
    def promotable(self) -> list[str]:
        """The nodes that can become the primary or a synchronous standby."""
        return self.voters

    @property
    def replica_only(self) -> list[str]:
        """The nodes that neither vote nor can be promoted, including the delayed ones."""
        return [node.name for node in self.replica_only_hosts]

    @property
    def current(self) -> list[str]:
        """The nodes with current catalogs. A delayed replica may lack a database, a role or kbpg's password."""
        return [node.name for node in self.nodes if not node.delay]

    @property
    def delayed(self) -> list[str]:
        return [node.name for node in self.nodes if node.delay]

    @property
    def serving_clients(self) -> list[str]:
        """The nodes to which a proxy may route writes or reads."""
        return [node.name for node in self.nodes if node.is_voter or node.serves_reads]

    @property
    def with_shared_sizing(self) -> list[str]:
        """The nodes whose memory and cores limit the cluster's settings."""
        return [node.name for node in self.nodes if not node.memory]

    @property
    def has_read_replica(self) -> bool:
        """Whether a replica serves reads, whichever node is the primary."""
        readers = [node for node in self.nodes if node.serves_reads]
        return len(readers) > 1 or any(not node.is_voter for node in readers)

    def is_replica_only(self, name: str) -> bool:
        return name in self.replica_only

    def delay_of(self, name: str) -> int:
        """Return the seconds by which a delayed replica stays behind; 0 for any other host."""
        return next((node.delay or 0 for node in self.nodes if node.name == name), 0)

    def require_promotable(self, name: str) -> None:
        """Raise `Refused` if this node must not be promoted."""
        if self.is_replica_only(name):
            raise Refused(
                f"{name} is replica-only, and never becomes the primary",
                hint="see docs/replicas.md#change-a-hosts-role",
            )

    def require_only_voters(self, action: str) -> None:
        """Raise `Refused` for an operation that cannot handle replica-only hosts."""
        if self.replica_only:
            raise Refused(
                f"cannot {action} with replica-only hosts: {', '.join(self.replica_only)}",
                hint="remove them from db: in the inventory, run kbpg apply-all, and add them again afterwards "
                "(docs/replicas.md#other-operations)",
            )
