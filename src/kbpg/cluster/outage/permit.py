"""The only rule for whether a node may become the primary. These functions are pure.

Whatever promotes a node, or chooses the first primary of a store, takes a `Permit`.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import Enum, auto

from kbpg.cluster.outage.state import Data, Node, Outage, Service, Store, most_advanced


@dataclass(frozen=True)
class Promote:
    """`fenced` is the former primary, if kbpg has just killed it."""

    node: str
    fenced: str | None = None


@dataclass(frozen=True)
class Fence:
    """Kill the primary. If Patroni then elects no replica, promoting one takes another permit."""

    primary: str


@dataclass(frozen=True)
class Resume:
    """End a pause, after which Patroni elects, demotes and rewinds by itself."""


@dataclass(frozen=True)
class ChooseFirstPrimary:
    """Start with an empty store. With `stops_nodes`, all nodes are stopped first, and the choice is made again."""

    stops_nodes: bool = False


@dataclass(frozen=True)
class KeepPrimary:
    """Keep one of several primaries."""

    node: str


type Action = Promote | Fence | Resume | ChooseFirstPrimary | KeepPrimary


@dataclass(frozen=True)
class Permit:
    """One of the `candidates` may become the primary. The user has given up what only the nodes `at_risk` have."""

    candidates: tuple[str, ...]
    at_risk: tuple[str, ...] = ()

    @property
    def node(self) -> str:
        """The only candidate."""
        (name,) = self.candidates
        return name


class Reason(Enum):
    UNSEEN_PRIMARY = auto()
    UNRESPONSIVE_PRIMARY = auto()
    RUNNING_PRIMARY = auto()
    SEVERAL_PRIMARIES = auto()
    SEVERAL_CLUSTERS = auto()
    UNUSABLE_STORE = auto()
    NO_CANDIDATE = auto()
    NEEDS_CONSENT = auto()
    DISKS_NOT_READ = auto()
    """Nothing else forbids the action. The command reads them, and decides then."""


@dataclass(frozen=True)
class Denial:
    """Only `NEEDS_CONSENT` has nodes `at_risk`. Giving up all of them lifts it."""

    reason: Reason
    cause: str
    at_risk: tuple[str, ...] = ()


_DISKS_NOT_READ = Denial(Reason.DISKS_NOT_READ, "the WAL on the nodes' disks has not been compared")


def authorize(outage: Outage, action: Action, given_up: Collection[str] = ()) -> Permit | Denial:
    """`given_up` is the user's consent: the nodes whose commits may be lost. Those out of reach must be off."""
    match action:
        case Promote():
            return _promote(outage, action, given_up)
        case Fence():
            return _fence(outage, action, given_up)
        case Resume():
            return _resume(outage, given_up)
        case ChooseFirstPrimary():
            return _choose_first_primary(outage, action, given_up)
        case KeepPrimary():
            return _keep_primary(outage, action, given_up)


def permit_for_new_cluster(node: str) -> Permit:
    """A cluster that kbpg is creating on one node has no other copy, and no evidence to weigh."""
    return Permit((node,))


# --- The actions ---


def _promote(outage: Outage, action: Promote, given_up: Collection[str]) -> Permit | Denial:
    rival = (
        _running_primary(outage) or _unseen_primary(outage, action.fenced) or _unresponsive_primary(outage)
    )
    if denial := rival or _several_clusters(outage):
        return denial
    if outage.store not in (Store.WORKING, Store.NO_KEYS):
        return Denial(Reason.UNUSABLE_STORE, f"{outage.store_problem}, so no node can take the leader lock")
    candidate = outage.node(action.node)
    if not candidate.is_candidate:
        return Denial(Reason.NO_CANDIDATE, candidate.problem or "it cannot become the primary")
    rivals = [node for node in outage.possible_paused_primaries if node.name != action.fenced]
    at_risk = _names([*_at_risk_if_promoted(outage, candidate), *rivals])
    return _with_consent(Permit((candidate.name,), at_risk), given_up, f"{candidate.name} lacks")


def _fence(outage: Outage, action: Fence, given_up: Collection[str]) -> Permit | Denial:
    if len({action.primary, *outage.primaries}) > 1:
        return Denial(Reason.SEVERAL_PRIMARIES, "the nodes do not report one primary")
    others = [node for node in outage.voters if node.name != action.primary]
    running = [node for node in others if node.service is Service.RUNNING]
    replicas = [node for node in running if not node.is_stalled]
    if not replicas:
        return Denial(Reason.NO_CANDIDATE, "no replica can take over")
    if outage.expected_sync and outage.expected_sync.is_covered_by(_names(running)):
        return Permit(_names(replicas))
    best = most_advanced(replicas) or replicas[0]
    at_risk = (action.primary, *_names(node for node in others if not best.has_all_wal_of(node)))
    return _with_consent(Permit(_names(replicas), at_risk), given_up, "the other nodes lack")


def _resume(outage: Outage, given_up: Collection[str]) -> Permit | Denial:
    if denial := _several_primaries(outage):
        return denial
    voters = _names(outage.voters)
    if not outage.is_paused or outage.is_standby_site:
        return Permit(voters)
    primary = outage.managed_primary
    if primary and not (outage.has_primary_out_of_reach or _unresponsive_primary(outage)):
        return _resume_with_primary(outage, primary, given_up)
    if denial := find_hidden_primary(outage) or _several_clusters(outage):
        return denial
    at_risk = _names([*_at_risk_in_election(outage), *outage.possible_paused_primaries])
    return _with_consent(Permit(voters, at_risk), given_up, "the other nodes lack")


def _resume_with_primary(outage: Outage, primary: Node, given_up: Collection[str]) -> Permit | Denial:
    """Patroni then rewinds every node that has diverged from it."""
    if _is_followed_by_majority(outage, primary):
        return Permit((primary.name,))
    at_risk = _names(_at_risk_if_kept(outage, primary))
    if denial := _missing_consent(at_risk, given_up, f"{primary.name} lacks"):
        return denial
    return Permit((primary.name,), at_risk) if outage.has_read_disks else _DISKS_NOT_READ


def _choose_first_primary(
    outage: Outage, action: ChooseFirstPrimary, given_up: Collection[str]
) -> Permit | Denial:
    """A new store has no /sync key, so every voter's data counts."""
    if action.stops_nodes:
        denial = _unseen_primary(outage)
    else:
        denial = _several_primaries(outage) or find_hidden_primary(outage)
    if denial := denial or _several_clusters(outage):
        return denial
    primary = None if action.stops_nodes else outage.managed_primary
    chosen = primary or outage.most_advanced_voter or _only_node_with_data(outage)
    if not (chosen or any(node.is_readable for node in outage.voters)):
        return Denial(Reason.NO_CANDIDATE, "no node has readable data")
    at_risk = _names(_at_risk_if_kept(outage, primary) if primary else _at_risk_if_first(outage, chosen))
    if action.stops_nodes or outage.store not in (Store.WORKING, Store.NO_KEYS):
        at_risk += outage.lost_members
    if denial := _missing_consent(at_risk, given_up, "the other nodes lack"):
        return denial
    if chosen is None or not outage.has_read_disks:
        return _DISKS_NOT_READ
    return Permit((chosen.name,), at_risk)


def _keep_primary(outage: Outage, action: KeepPrimary, given_up: Collection[str]) -> Permit | Denial:
    if action.node not in outage.primaries or len(outage.primaries) < 2:
        return Denial(Reason.NO_CANDIDATE, f"{action.node} is not one of several primaries")
    if outage.node(action.node).service is not Service.RUNNING:
        return Denial(Reason.NO_CANDIDATE, f"Patroni on {action.node} is not responding")
    if denial := _unseen_primary(outage):
        return denial
    kept = outage.node(action.node)
    others = [node for node in outage.nodes if node is not kept and node.name in outage.primaries]
    at_risk = _names([*others, *outage.unread_voters, *_on_later_timeline(outage, kept)])
    return _with_consent(Permit((kept.name,), at_risk), given_up, f"{kept.name} lacks")


# --- What no consent overrides ---


def find_hidden_primary(outage: Outage) -> Denial | None:
    """Return the evidence of a primary that no Patroni within reach reports, and so none would demote."""
    return _unseen_primary(outage) or _unresponsive_primary(outage)


def _unresponsive_primary(outage: Outage) -> Denial | None:
    followers = outage.followers
    if primary := outage.managed_primary:
        followers = _names(node for node in _on_later_timeline(outage, primary) if node.name in followers)
    elif outage.primaries:
        cause = f"{outage.primaries[0]} accepts writes, but its Patroni is not responding"
        return Denial(Reason.UNRESPONSIVE_PRIMARY, cause)
    if not followers:
        return None
    cause = f"{', '.join(followers)} is streaming from a primary that is not responding"
    return Denial(Reason.UNRESPONSIVE_PRIMARY, cause)


def _unseen_primary(outage: Outage, fenced: str | None = None) -> Denial | None:
    if outage.unseen_primary:
        return Denial(Reason.UNSEEN_PRIMARY, outage.unseen_primary)
    if names := [name for name in outage.answering_hosts if name != fenced]:
        cause = f"{names[0]} answers HAProxy's health checks, so it is running and may be the primary"
        return Denial(Reason.UNSEEN_PRIMARY, cause)
    return None


def _running_primary(outage: Outage) -> Denial | None:
    if len(outage.primaries) == 1:
        return Denial(Reason.RUNNING_PRIMARY, f"{outage.primaries[0]} is the primary")
    return _several_primaries(outage)


def _several_primaries(outage: Outage) -> Denial | None:
    if len(outage.primaries) < 2:
        return None
    return Denial(Reason.SEVERAL_PRIMARIES, f"{' and '.join(outage.primaries)} are primaries")


def _several_clusters(outage: Outage) -> Denial | None:
    if not outage.has_several_clusters:
        return None
    return Denial(Reason.SEVERAL_CLUSTERS, "the nodes have the data of different clusters")


# --- What is at risk ---


def _at_risk_if_promoted(outage: Outage, candidate: Node) -> list[Node]:
    ahead = outage.nodes_ahead_of(candidate)
    contained = _names(node for node in outage.voters if candidate.has_all_wal_of(node))
    if outage.sync and outage.sync.is_covered_by(contained):
        return ahead
    return [*ahead, *_diverged_from(outage, candidate), *outage.unread_voters]


def _at_risk_in_election(outage: Outage) -> list[Node]:
    """A paused Patroni starts no PostgreSQL, so resuming may be the only way to get a node's commits back."""
    readable = [node for node in outage.voters if node.is_readable]
    # Patroni's election waits for the nodes that /sync needs
    is_guarded = outage.sync is not None and outage.sync.is_covered_by(_names(readable))
    if candidate := outage.best_candidate:
        at_risk = _at_risk_if_promoted(outage, candidate)
        must_be_started = any(node in readable and not node.is_candidate for node in at_risk)
        return [] if is_guarded and must_be_started else at_risk
    if is_guarded or not readable:
        return []
    return [node for node in outage.voters if node.may_hide_commits or node.has_stopped_container]


def _at_risk_if_first(outage: Outage, chosen: Node | None) -> list[Node]:
    unknown = [node for node in outage.voters if node.may_hide_commits and node is not chosen]
    diverged = _diverged_from(outage, chosen) if chosen and outage.has_read_disks else []
    return [*unknown, *diverged]


def _at_risk_if_kept(outage: Outage, primary: Node) -> list[Node]:
    unknown = [node for node in outage.voters if node.may_hide_commits and node is not primary]
    if _is_followed_by_majority(outage, primary):
        unknown = [node for node in unknown if node.is_out_of_reach]
    if not outage.has_read_disks:
        return [*unknown, *_on_later_timeline(outage, primary)]
    return [*unknown, *_on_other_timeline(_diverged_from(outage, primary), primary)]


def _is_followed_by_majority(outage: Outage, primary: Node) -> bool:
    """Then it has not been replaced. What only older timelines have was given up when it was promoted."""
    following = [node for node in outage.voters if node is primary or node.name in outage.followers]
    return 2 * len(following) > len(outage.voters) and not _on_later_timeline(outage, primary)


def _diverged_from(outage: Outage, own: Node) -> list[Node]:
    """Return the voters with WAL that `own` may lack, such as that of an older timeline after the fork."""
    return [node for node in outage.voters if node.position and not own.has_all_wal_of(node)]


def _on_later_timeline(outage: Outage, primary: Node) -> list[Node]:
    """LSNs mean nothing here: a running primary's is outdated as soon as it has been read."""
    own = primary.position
    return [node for node in outage.voters if own and node.position and node.position.timeline > own.timeline]


def _on_other_timeline(nodes: Iterable[Node], primary: Node) -> list[Node]:
    own = primary.position
    return [node for node in nodes if own and node.position and node.position.timeline != own.timeline]


def _only_node_with_data(outage: Outage) -> Node | None:
    """It needs no comparison, so its position may be unreadable."""
    nodes = [node for node in outage.voters if node.data in (Data.READABLE, Data.UNREADABLE)]
    return nodes[0] if len(nodes) == 1 else None


# --- Consent ---


def _with_consent(permit: Permit, given_up: Collection[str], who_lacks: str) -> Permit | Denial:
    return _missing_consent(permit.at_risk, given_up, who_lacks) or permit


def _missing_consent(at_risk: tuple[str, ...], given_up: Collection[str], who_lacks: str) -> Denial | None:
    remaining = [name for name in at_risk if name not in given_up]
    if not remaining:
        return None
    return Denial(Reason.NEEDS_CONSENT, f"{', '.join(remaining)} may have commits that {who_lacks}", at_risk)


def _names(nodes: Iterable[Node]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(node.name for node in nodes))
