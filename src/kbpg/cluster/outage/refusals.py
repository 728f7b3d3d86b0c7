"""When a recovery command is refused. Each refusal has the verdict's advice as its hint. These functions are pure."""

from collections.abc import Collection
from dataclasses import replace

from kbpg.cluster.outage.state import Data, Outage, Store
from kbpg.cluster.outage.verdict import (
    Command,
    Remedy,
    Verdict,
    decide,
    describe_nodes,
    with_failover,
    with_rebuild,
)
from kbpg.common.errors import Refused


def refusal(outage: Outage, message: str, verdict: Verdict | None = None) -> Refused:
    hint = (verdict or decide(outage)).advice("kbpg", with_last_resort=True)
    return Refused(message, detail=describe_nodes(outage), hint=hint)


def why_not_fail_over(outage: Outage, host: str, *, accept_loss: bool) -> Refused | None:
    """The caller has ruled out a running primary."""
    candidate = outage.node(host)
    if outage.unseen_primary or outage.followers or outage.has_several_clusters:
        return refusal(outage, f"cannot fail over: {decide(outage).cause}")
    if outage.store not in (Store.WORKING, Store.NO_KEYS):
        return refusal(
            outage, f"cannot fail over: {outage.store_problem}, so no node can take the leader lock"
        )
    if not candidate.is_candidate:
        return refusal(outage, f"cannot fail over to {host}: {candidate.problem}")
    at_risk = outage.at_risk_if_promoted(candidate)
    if accept_loss or not at_risk:
        return None
    verdict = with_failover(outage, decide(outage), candidate)
    if not outage.nodes_ahead_of(candidate):
        names = ", ".join(verdict.at_risk)
        return refusal(outage, f"cannot fail over: {names} may have commits that {host} lacks", verdict)
    best = outage.best_candidate
    if best and best in at_risk and not outage.at_risk_if_promoted(best):
        verdict = replace(verdict, command=Command(Remedy.FAIL_OVER, (best.name,)))
    return refusal(outage, f"cannot fail over: {host} is not the most advanced node", verdict)


def why_store_needs_no_rebuild(outage: Outage) -> Refused | None:
    """An alarm leaves a running primary its lock, so it is no reason to rebuild while there is one."""
    has_alarm = outage.store in (Store.FULL, Store.ALARM)
    if outage.store is Store.WORKING or (has_alarm and outage.primaries):
        return refusal(outage, f"cannot rebuild {outage.store_title}: it has a quorum")
    return None


def why_not_rebuild(outage: Outage, without: Collection[str]) -> Refused | None:
    """Return why no node may become the primary of an empty store. `without` are those that the user gives up."""
    if outage.unseen_primary:
        return refusal(outage, f"cannot rebuild {outage.store_title}: {outage.unseen_primary}")
    if outage.only_node_with_data(without):
        return None
    if not outage.primaries and not any(node.is_readable for node in outage.voters):
        return refusal(outage, "cannot choose the primary: no node has readable data")
    if remaining := [name for name in outage.at_risk_if_rebuilt if name not in without]:
        message = (
            f"cannot choose the primary: {', '.join(remaining)} may have commits that the other nodes lack"
        )
        return refusal(outage, message, with_rebuild(outage, decide(outage), without))
    return None


def why_not_restore(outage: Outage) -> Refused | None:
    """The cutover needs the store, so this saves the hours that a copy may take."""
    if outage.store is Store.WORKING:
        return None
    return refusal(outage, f"cannot restore: there is no primary, and {outage.store_problem}")


def why_not_start(outage: Outage, host: str) -> Refused | None:
    """A majority of empty hosts would form a quorum without those that have the data.

    With a primary, they only clone it.
    """
    empty = [
        node.name for node in outage.voters if node.may_hide_commits and node.data is not Data.UNREACHABLE
    ]
    if outage.primaries or host not in empty or 2 * len(empty) < len(outage.voters):
        return None
    verb = "has" if len(empty) == 1 else "have"
    return refusal(
        outage, f"there is no primary, and {', '.join(empty)} {verb} no usable data of the recorded cluster"
    )
