"""What is known about a cluster that may have no primary."""

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import Enum, auto

from kbpg.common.wal import History, format_lsn


@dataclass(frozen=True, order=True)
class WalPosition:
    """A WAL position, ordered by timeline and then by LSN. `lsn` is in bytes. Only a disk shows the `history`."""

    timeline: int
    lsn: int
    identifier: str = ""
    was_primary: bool = field(default=False, compare=False)
    history: History | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return f"timeline {self.timeline}, {format_lsn(self.lsn)}"

    def is_ahead_of(self, other: WalPosition) -> bool:
        return (self.timeline, self.lsn) > (other.timeline, other.lsn)

    def contains(self, other: WalPosition) -> bool:
        """Return whether all WAL up to `other` is known to be part of this node's."""
        if other.is_ahead_of(self):
            return False
        if other.timeline < self.timeline:
            return self.history is not None and self.history.contains(other.timeline, other.lsn)
        # Two promotions that know nothing of each other choose the same number
        return not (self.history and other.history) or self.history.forks == other.history.forks


class Data(Enum):
    READABLE = auto()
    NOT_CREATED = auto()
    """The cluster is still being installed, so this node has never had a commit."""
    EMPTY = auto()
    UNMOUNTED = auto()
    UNREADABLE = auto()
    UNREACHABLE = auto()


class Service(Enum):
    """The state of Patroni and PostgreSQL on a node."""

    RUNNING = auto()
    NOT_READY = auto()
    """Patroni's container runs, or may run, but PostgreSQL does not respond."""
    STOPPED = auto()
    NO_CONTAINER = auto()


class Member(Enum):
    """The state of the consensus store's member on a node's host."""

    RUNNING = auto()
    STOPPED = auto()
    """It has its data, and only needs to be started."""
    UNAVAILABLE = auto()


class Store(Enum):
    """The value completes a sentence about the store."""

    WORKING = "has a quorum"
    NO_QUORUM = "has no quorum"
    LOST = "has lost its data on half or more of the db hosts"
    NO_KEYS = "does not have the cluster's keys"
    FULL = "is full, and rejects writes"
    ALARM = "has raised an alarm, and rejects writes"


@dataclass(frozen=True)
class Node:
    """`problem` is why it cannot be promoted now. A stopped node has a `position` only if its disk was read."""

    name: str
    data: Data
    service: Service = Service.NOT_READY
    member: Member = Member.UNAVAILABLE
    position: WalPosition | None = None
    votes: bool = True
    problem: str | None = None
    mount_command: str | None = None
    is_stalled: bool = False
    is_out_of_reach: bool = False
    """kbpg can neither see nor stop what runs on its host."""

    @property
    def is_readable(self) -> bool:
        return self.data is Data.READABLE

    @property
    def may_hide_commits(self) -> bool:
        """An empty directory may be the mount point of a volume that returns."""
        return self.votes and self.data not in (Data.READABLE, Data.NOT_CREATED)

    @property
    def is_candidate(self) -> bool:
        return self.votes and self.is_readable and self.service is Service.RUNNING and bool(self.position)

    @property
    def has_stopped_container(self) -> bool:
        return self.service in (Service.STOPPED, Service.NO_CONTAINER)

    @property
    def can_be_started(self) -> bool:
        is_stopped = self.has_stopped_container or self.member is Member.STOPPED
        return self.votes and self.is_readable and is_stopped

    def has_all_wal_of(self, other: Node) -> bool:
        return bool(self.position and other.position and self.position.contains(other.position))

    def __str__(self) -> str:
        return f"{self.name}: {'; '.join(str(each) for each in (self.position, self.problem) if each)}"


@dataclass(frozen=True)
class SyncState:
    """Patroni's /sync key: any `quorum` + 1 of the `members` together have every acknowledged commit.

    The former primary is a member like any other, because a replica that is promoted rewrites the key only later.
    """

    members: frozenset[str]
    quorum: int

    def is_covered_by(self, names: Collection[str]) -> bool:
        return len(self.members.intersection(names)) > self.quorum


@dataclass(frozen=True)
class Outage:
    nodes: tuple[Node, ...]
    store: Store
    store_title: str = "etcd"
    manages_store: bool = True
    has_store_in_patroni: bool = False
    """Its members can only be replaced by stopping the nodes."""
    has_read_disks: bool = False
    sync: SyncState | None = None
    """None unless a node has read it from a working store after the leader lock had expired."""
    expected_sync: SyncState | None = None
    """What the members' roles suggest that key will be. None unless they were queried."""
    primaries: tuple[str, ...] = ()
    unseen_primary: str | None = None
    """The evidence that a primary may be running where kbpg cannot reach it."""
    answering_hosts: tuple[str, ...] = ()
    """Voters out of reach whose Patroni answers a proxy. A paused primary may run although it is marked down."""
    has_primary_out_of_reach: bool = False
    """A proxy has seen that such a host is no mere replica."""
    followers: tuple[str, ...] = ()
    """The nodes that are streaming, unless that is known to be from a replica."""
    is_locked: bool = False
    is_paused: bool = False
    is_standby_site: bool = False
    chosen: str | None = None
    """The node that kbpg has allowed to take the lock in an empty store."""
    lost_members: tuple[str, ...] = ()
    """Unreachable hosts that vote in the store, but are not among the voters of `nodes`, as during an upgrade."""
    reaches_all_proxies: bool = True
    has_backups: bool = False

    @property
    def store_problem(self) -> str:
        return f"{self.store_title} {self.store.value}"

    @property
    def voters(self) -> list[Node]:
        return [node for node in self.nodes if node.votes]

    @property
    def is_installed(self) -> bool:
        return bool(self.voters_with_data)

    @property
    def needs_start_for_quorum(self) -> bool:
        """Whether the store has no quorum, but would have one with the members that are only stopped."""
        stopped = [node for node in self.voters if node.can_be_started and node.member is Member.STOPPED]
        running = [node for node in self.voters if node.member is Member.RUNNING]
        is_majority = 2 * (len(stopped) + len(running)) > len(self.voters)
        return self.store is Store.NO_QUORUM and bool(stopped) and is_majority

    @property
    def can_resume(self) -> bool:
        """False if the store must be started or rebuilt before it can record the end of a pause."""
        return not (self.store in (Store.LOST, Store.NO_KEYS) or self.needs_start_for_quorum)

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    @property
    def managed_primary(self) -> Node | None:
        """The only primary, if its Patroni responds."""
        nodes = [self.node(name) for name in self.primaries]
        return nodes[0] if len(nodes) == 1 and nodes[0].service is Service.RUNNING else None

    @property
    def possible_paused_primaries(self) -> list[Node]:
        """A paused Patroni does not demote a primary that is cut off, and such a host looks like one that is off."""
        return [node for node in self.voters if self.is_paused and node.is_out_of_reach]

    @property
    def best_candidate(self) -> Node | None:
        """The most advanced node that can be promoted now."""
        return most_advanced([node for node in self.nodes if node.is_candidate])

    @property
    def most_advanced_voter(self) -> Node | None:
        return most_advanced(self.voters)

    @property
    def has_several_clusters(self) -> bool:
        return len({node.position.identifier for node in self.nodes if node.position}) > 1

    def nodes_ahead_of(self, candidate: Node) -> list[Node]:
        own = candidate.position
        return [node for node in self.nodes if own and node.position and node.position.is_ahead_of(own)]

    @property
    def voters_with_data(self) -> list[Node]:
        """They include those that may have had some."""
        return [node for node in self.voters if node.data is not Data.NOT_CREATED]

    @property
    def unread_voters(self) -> list[Node]:
        return [node for node in self.voters_with_data if node.position is None]


def most_advanced(nodes: Collection[Node]) -> Node | None:
    """A former primary wins a tie."""
    ranks = {node: (at.timeline, at.lsn, at.was_primary) for node in nodes if (at := node.position)}
    return max(ranks, key=lambda node: ranks[node], default=None)
