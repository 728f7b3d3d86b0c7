"""The cause of an outage, what is at risk, the safe next command and the last resort.

These functions are pure, and advise only what `authorize` permits.
"No primary" in docs/emergencies.md follows the order of `decide`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from kbpg.cluster.outage.permit import (
    ChooseFirstPrimary,
    Denial,
    Permit,
    Promote,
    Reason,
    Resume,
    authorize,
    find_hidden_primary,
)
from kbpg.cluster.outage.state import Data, Node, Outage, Service, Store


class Remedy(Enum):
    """The value is the command's words."""

    START = "apply-all"
    RESUME = "resume"
    RECLAIM_SPACE = "diagnose repair"
    FAIL_OVER = "failover"
    REBUILD = "consensus rebuild"
    RESTORE = "restore --to latest"
    RESTORE_ONTO_EMPTY_HOSTS = "restore --from-nothing"


@dataclass(frozen=True)
class Command:
    """`hosts` are those to start (none for all), the one to promote, or those to give up."""

    action: Remedy
    hosts: tuple[str, ...] = ()
    accepts_loss: bool = False

    def __str__(self) -> str:
        words = [self.action.value]
        if self.action is Remedy.FAIL_OVER:
            words += ["--to", *self.hosts, "--accept-loss" if self.accepts_loss else "--yes"]
        elif self.action is Remedy.REBUILD:
            words += [f"--without {name}" for name in self.hosts]
        elif self.action is Remedy.RESUME and self.accepts_loss:
            words.append("--accept-loss")
        elif self.hosts:
            words += ["--host", ",".join(self.hosts)]
        return " ".join(words)


@dataclass(frozen=True)
class LastResort:
    command: Command
    cost: str


@dataclass(frozen=True)
class Verdict:
    """Neither `command` nor `by_hand` loses a commit. The nodes `at_risk` may have commits that no other one has."""

    cause: str
    command: Command | None = None
    by_hand: Sequence[str] = ()
    at_risk: Sequence[str] = ()
    last_resort: LastResort | None = None

    def advice(self, kbpg: str, *, with_last_resort: bool = False) -> str:
        """`kbpg` is the command with its inventory option. A safe command is returned alone, ready to be pasted."""
        steps = [f"{kbpg} {self.command}"] if self.command else [*self.by_hand]
        if self.last_resort and (with_last_resort or not self.command):
            steps.append(f"as a last resort, {self.last_resort.cost}: {kbpg} {self.last_resort.command}")
        return "; ".join(steps)


def decide(outage: Outage) -> Verdict:
    """The first rule that applies wins: each command needs what the earlier rules have ruled out."""
    return (
        _unseen_primary(outage)
        or _several_clusters(outage)
        or _no_usable_data(outage)
        or _empty_store(outage)
        or _no_quorum(outage)
        or _store_alarm(outage)
        or _running_primary(outage)
        or _unresponsive_primary(outage)
        or _paused(outage)
        or _stopped_nodes(outage)
        or _held_lock(outage)
        or _no_election(outage)
    )


# --- The rules ---


def _unseen_primary(outage: Outage) -> Verdict | None:
    denial = find_hidden_primary(outage)
    return by_hand_after(outage, denial) if denial and denial.reason is Reason.UNSEEN_PRIMARY else None


def _several_clusters(outage: Outage) -> Verdict | None:
    if not outage.has_several_clusters:
        return None
    return Verdict("the nodes have the data of different clusters", by_hand=[_SEPARATE_CLUSTERS])


def _no_usable_data(outage: Outage) -> Verdict | None:
    if outage.primaries or any(node.is_readable for node in outage.voters):
        return None
    if not outage.is_installed:
        return Verdict("the cluster has not been installed", Command(Remedy.START))
    return _with_restore(outage, "no node has readable data")


def _empty_store(outage: Outage) -> Verdict | None:
    if outage.store not in (Store.LOST, Store.NO_KEYS):
        return None
    if outage.store is Store.NO_KEYS and outage.chosen and outage.node(outage.chosen).is_readable:
        return None  # it has been rebuilt, and waits for that node
    cause = outage.store_problem
    has_all_data = not (outage.lost_members or any(node.may_hide_commits for node in outage.nodes))
    if has_all_data and is_advisable(authorize(outage, ChooseFirstPrimary())):
        return Verdict(cause, _start(outage, outage.voters))
    return with_rebuild(outage, Verdict(cause))


def _no_quorum(outage: Outage) -> Verdict | None:
    if outage.store is not Store.NO_QUORUM:
        return None
    cause = outage.store_problem
    if not outage.manages_store:
        step = "repair the external etcd or the connection to it; a primary is then elected"
        return Verdict("no db host can use the external etcd", by_hand=[step])
    if outage.needs_start_for_quorum:
        stopped = [node for node in outage.nodes if node.can_be_started]
        return Verdict(f"{cause}, and {_are(stopped)} stopped", _start(outage, stopped))
    return with_rebuild(outage, Verdict(cause))


def _store_alarm(outage: Outage) -> Verdict | None:
    if outage.primaries or outage.store not in (Store.FULL, Store.ALARM):
        return None
    cause = f"{outage.store_problem}, so no node can take the leader lock"
    if not outage.manages_store:
        return Verdict(cause, by_hand=["clear the alarm with etcd's own tools; a primary is then elected"])
    if outage.store is Store.FULL:
        return Verdict(cause, Command(Remedy.RECLAIM_SPACE))
    return with_rebuild(outage, Verdict(cause))


def _running_primary(outage: Outage) -> Verdict | None:
    if not outage.primaries:
        return None
    return Verdict(
        f"{outage.primaries[0]} is the primary", by_hand=["kbpg diagnose shows what else is wrong"]
    )


def _unresponsive_primary(outage: Outage) -> Verdict | None:
    denial = find_hidden_primary(outage)
    return by_hand_after(outage, denial) if denial else None


def _paused(outage: Outage) -> Verdict | None:
    if not (outage.is_paused and outage.can_resume):
        return None
    cause = "Patroni is in maintenance mode, so there is no automatic failover"
    decision = authorize(outage, Resume())
    if isinstance(decision, Permit):
        return Verdict(cause, Command(Remedy.RESUME))
    verdict = Verdict(f"{cause}; {decision.cause}", at_risk=decision.at_risk)
    if candidate := outage.best_candidate:
        return with_failover(outage, verdict, candidate)
    return with_resume(outage, verdict)


def _stopped_nodes(outage: Outage) -> Verdict | None:
    stopped = [node for node in outage.nodes if node.can_be_started and node.service is not Service.RUNNING]
    return Verdict(f"{_are(stopped)} stopped", _start(outage, stopped)) if stopped else None


def _held_lock(outage: Outage) -> Verdict | None:
    """A node whose PostgreSQL does not finish its start may keep the lock without end."""
    is_starting = any(node.is_readable and node.service is Service.NOT_READY for node in outage.voters)
    if not outage.is_locked or is_starting:
        return None
    step = "wait for its promotion or, if it is down, for the lock to expire (ttl); then run kbpg again"
    return Verdict("a node still holds the leader lock", by_hand=[step])


def _no_election(outage: Outage) -> Verdict:
    candidate = outage.best_candidate
    if candidate is None:
        return _with_restore(outage, "PostgreSQL is not running on any node")
    if outage.is_standby_site:
        replace_site = "or remove the standby site and add it again (docs/sites.md)"
        steps = [*_recovery_steps(outage, outage.unread_voters), replace_site]
        return Verdict("Patroni has elected no standby leader", by_hand=steps)
    decision = authorize(outage, Promote(candidate.name))
    if isinstance(decision, Permit):
        cause = f"Patroni has promoted no node, but {candidate.name} has every acknowledged commit"
        return Verdict(cause, Command(Remedy.FAIL_OVER, (candidate.name,)))
    cause = decision.cause
    if outage.sync and outage.sync.members <= set(decision.at_risk):
        cause = f"only {', '.join(sorted(outage.sync.members))} had to confirm the newest commits; {cause}"
    return with_failover(outage, Verdict(cause), candidate)


# --- Ways out that may lose commits ---


def with_failover(outage: Outage, verdict: Verdict, candidate: Node) -> Verdict:
    """Add the last resort of promoting `candidate`."""
    command = Command(Remedy.FAIL_OVER, (candidate.name,), accepts_loss=True)
    return _with_accepted_loss(
        outage, verdict, authorize(outage, Promote(candidate.name)), command, candidate
    )


def with_resume(outage: Outage, verdict: Verdict) -> Verdict:
    """Add the last resort of leaving it to Patroni."""
    command = Command(Remedy.RESUME, accepts_loss=True)
    return _with_accepted_loss(outage, verdict, authorize(outage, Resume()), command, outage.managed_primary)


def _with_accepted_loss(
    outage: Outage, verdict: Verdict, decision: Permit | Denial, command: Command, chosen: Node | None
) -> Verdict:
    """The verdict is unchanged unless consent is all that the command needs."""
    if isinstance(decision, Permit) or decision.reason is not Reason.NEEDS_CONSENT:
        return verdict
    nodes = [outage.node(name) for name in decision.at_risk]
    cost = f"give up the commits that only {_names(nodes)} may have"
    if rivals := outage.possible_paused_primaries:
        cost = f"power {_names(rivals)} off, and {cost}"
    return replace(
        verdict,
        by_hand=verdict.by_hand or _recovery_steps(outage, nodes, chosen),
        at_risk=decision.at_risk,
        last_resort=LastResort(command, cost),
    )


def rebuild_action(outage: Outage) -> ChooseFirstPrimary:
    """Return what `consensus rebuild` would do. A store that lacks only its keys keeps its members."""
    return ChooseFirstPrimary(stops_nodes=outage.has_store_in_patroni and outage.store is not Store.NO_KEYS)


def with_rebuild(
    outage: Outage, verdict: Verdict, given_up: Iterable[str] = (), action: ChooseFirstPrimary | None = None
) -> Verdict:
    """Add a rebuild of the store: as the safe command if it loses nothing, and otherwise as the last resort."""
    action = action or rebuild_action(outage)
    decision = authorize(outage, action)
    if isinstance(decision, Permit) or is_advisable(decision):
        return replace(verdict, command=Command(Remedy.REBUILD))
    if decision.reason is not Reason.NEEDS_CONSENT:
        return replace(by_hand_after(outage, decision), cause=f"{verdict.cause}; {decision.cause}")
    known = {node.name: node for node in outage.nodes}
    nodes = [known.get(name) or Node(name, Data.UNREACHABLE) for name in decision.at_risk]
    cost = f"give up the commits that only {_names(nodes)} may have"
    if down := [node for node in nodes if node.data is Data.UNREACHABLE]:
        cost = f"power {_names(down)} off for good, and {cost}"
    without = tuple(dict.fromkeys((*given_up, *decision.at_risk)))
    chosen = (None if action.stops_nodes else outage.managed_primary) or outage.most_advanced_voter
    return replace(
        verdict,
        command=None,
        by_hand=_recovery_steps(outage, nodes, chosen),
        at_risk=decision.at_risk,
        last_resort=LastResort(Command(Remedy.REBUILD, without, accepts_loss=True), cost),
    )


def _with_restore(outage: Outage, cause: str) -> Verdict:
    voters = outage.voters
    verdict = Verdict(cause, by_hand=_recovery_steps(outage, voters), at_risk=[node.name for node in voters])
    if not outage.has_backups:
        return replace(verdict, by_hand=[*verdict.by_hand, "the inventory has no backups to restore"])
    cost = "give up the commits that were not archived"
    are_nodes_installed = all(
        node.data not in (Data.UNREACHABLE, Data.UNMOUNTED) and node.service is not Service.NO_CONTAINER
        for node in voters
    )
    if outage.store is Store.WORKING and are_nodes_installed:
        return replace(verdict, last_resort=LastResort(Command(Remedy.RESTORE, accepts_loss=True), cost))
    cost = f"copy any pgdata elsewhere, reinstall the db hosts, and {cost}"
    command = Command(Remedy.RESTORE_ONTO_EMPTY_HOSTS, accepts_loss=True)
    return replace(verdict, last_resort=LastResort(command, cost))


# --- Parts of the advice ---

_SEPARATE_CLUSTERS = "move the other cluster's data away; kbpg diagnose shows the system identifiers"
_RECOVERY_STEPS = {
    Data.UNREACHABLE: "bring {} back",
    Data.UNMOUNTED: "mount the volume on {}",
    Data.EMPTY: "if the data of {} can be recovered, put it back",
    Data.READABLE: "let PostgreSQL start on {}, or fix what kbpg diagnose reports there",
}
"""kbpg knows no safe repair of unreadable data."""


def is_advisable(decision: Permit | Denial) -> bool:
    return isinstance(decision, Permit) or decision.reason is Reason.DISKS_NOT_READ


def by_hand_after(outage: Outage, denial: Denial) -> Verdict:
    """Return what a person can do about a denial that neither a command nor consent lifts."""
    match denial.reason:
        case Reason.UNSEEN_PRIMARY:
            step = (
                "restore the connection to that host, or power it off and run kbpg again after a minute "
                "(wal_receiver_timeout)"
            )
        case Reason.UNRESPONSIVE_PRIMARY:
            remedy = (
                "use kbpg failover fence" if outage.store is Store.WORKING else "kill its patroni container"
            )
            step = f"if that primary hangs, {remedy}; if it is gone, run kbpg again after a minute"
        case Reason.SEVERAL_PRIMARIES:
            step = "kbpg diagnose compares them, and shows how to keep the data of both"
        case _:
            step = "kbpg diagnose"
    return Verdict(denial.cause, by_hand=[step])


def _recovery_steps(outage: Outage, nodes: Sequence[Node], chosen: Node | None = None) -> list[str]:
    """Return how to save the commits of `nodes`, which `chosen` may lack."""
    by_step: dict[str, list[Node]] = {}
    for data in _RECOVERY_STEPS:
        for node in (each for each in nodes if each.data is data):
            by_step.setdefault(_recovery_step(outage, node, chosen), []).append(node)
    return [step.format(_names(each)) for step, each in by_step.items()]


def _recovery_step(outage: Outage, node: Node, chosen: Node | None) -> str:
    if chosen and chosen.position and node.position:
        if chosen.name in outage.primaries and node.position.timeline > chosen.position.timeline:
            return f"stop the patroni container on {chosen.name}, whose timeline is older than that of {{}}"
        if not node.position.is_ahead_of(chosen.position):
            return "copy the data directory of {}, whose WAL may have diverged"
    if node.is_readable and outage.is_paused:
        return "start PostgreSQL on {} by hand, because Patroni is paused"
    return _RECOVERY_STEPS[node.data]


def _start(outage: Outage, nodes: Sequence[Node]) -> Command:
    """Other db hosts are left out, because they would fail the preflight or wait for a primary."""
    is_unlimited = outage.reaches_all_proxies and len(nodes) == len(outage.nodes)
    return Command(Remedy.START, () if is_unlimited else tuple(node.name for node in nodes))


def _names(nodes: Iterable[Node]) -> str:
    return ", ".join(node.name for node in nodes)


def _are(nodes: Sequence[Node]) -> str:
    return f"{_names(nodes)} {'is' if len(nodes) == 1 else 'are'}"


def describe_nodes(outage: Outage) -> list[str]:
    """Return the evidence for a verdict, with the commands that mount missing volumes."""
    lines = [str(node) for node in outage.nodes]
    if rivals := outage.possible_paused_primaries:
        lines.append(f"{_names(rivals)} may be running as a primary, which a paused Patroni does not demote")
    for node in outage.nodes:
        if node.mount_command:
            lines.append(f"{node.name}: unlock the volume if it is encrypted, and mount it:")
            lines.append(f"  {node.mount_command}")
    return lines
