"""Word the refusals of the recovery commands, with the verdict's advice as the hint. These functions are pure."""

from collections.abc import Collection
from dataclasses import replace

from kbpg.cluster.outage.permit import (
    Action,
    ChooseFirstPrimary,
    Denial,
    Fence,
    KeepPrimary,
    Permit,
    Promote,
    Reason,
    Resume,
    authorize,
)
from kbpg.cluster.outage.state import Data, Outage, Service, Store
from kbpg.cluster.outage.verdict import (
    Command,
    Remedy,
    Verdict,
    by_hand_after,
    decide,
    describe_nodes,
    with_failover,
    with_rebuild,
    with_resume,
)
from kbpg.common.errors import Refused


def require_permit(outage: Outage, action: Action, given_up: Collection[str] = ()) -> Permit:
    """Raises `Refused`."""
    decision = authorize(outage, action, given_up)
    if isinstance(decision, Permit):
        return decision
    match action:
        case Promote():
            raise _failover_refusal(outage, action.node, decision)
        case Fence():
            hint = "proceed with --accept-loss" if decision.at_risk else "kbpg diagnose"
            raise Refused(f"cannot fence {action.primary}: {decision.cause}", hint=hint)
        case Resume():
            raise refusal(outage, f"cannot resume: {decision.cause}", instead_of_resume(outage, decision))
        case ChooseFirstPrimary():
            verdict = _instead_of_choice(outage, action, decision, given_up)
            raise refusal(outage, f"cannot choose the primary: {decision.cause}", verdict)
        case KeepPrimary():
            verdict = by_hand_after(outage, decision)
            raise refusal(outage, f"cannot demote the others: {decision.cause}", verdict)


def refusal(outage: Outage, message: str, verdict: Verdict | None = None) -> Refused:
    hint = (verdict or decide(outage)).advice("kbpg", with_last_resort=True)
    return Refused(message, detail=describe_nodes(outage), hint=hint)


def _failover_refusal(outage: Outage, host: str, denial: Denial) -> Refused:
    message = f"cannot fail over: {denial.cause}"
    if outage.primaries:
        return Refused(message, hint=_hint_for_running_primary(outage, host))
    if denial.reason is Reason.NO_CANDIDATE:
        return refusal(outage, f"cannot fail over to {host}: {denial.cause}")
    verdict = with_failover(outage, decide(outage), outage.node(host))
    if not (denial.at_risk and outage.nodes_ahead_of(outage.node(host))):
        return refusal(outage, message, verdict)
    best = outage.best_candidate
    if best and isinstance(authorize(outage, Promote(best.name)), Permit):
        verdict = replace(verdict, command=Command(Remedy.FAIL_OVER, (best.name,)))
    return refusal(outage, f"cannot fail over: {host} is not the most advanced node", verdict)


def _hint_for_running_primary(outage: Outage, host: str) -> str:
    primaries = [outage.node(name) for name in outage.primaries]
    if any(node.service is not Service.RUNNING for node in primaries):
        return "if it must not be the primary, stop its patroni container first"
    if any(node.is_stalled for node in primaries):
        return "it is stalled: use kbpg failover fence"
    return "kbpg status" if host in outage.primaries else f"kbpg switchover --to {host}"


def instead_of_resume(outage: Outage, denial: Denial) -> Verdict:
    if denial.reason is not Reason.NEEDS_CONSENT:
        return by_hand_after(outage, denial)
    return with_resume(outage, Verdict(denial.cause)) if outage.primaries else decide(outage)


def _instead_of_choice(
    outage: Outage, action: ChooseFirstPrimary, denial: Denial, given_up: Collection[str]
) -> Verdict:
    if denial.reason is Reason.NEEDS_CONSENT:
        verdict = decide(outage)
        with_consent = with_rebuild(outage, verdict, given_up, action)
        return (
            replace(with_consent, command=verdict.command) if outage.needs_start_for_quorum else with_consent
        )
    if denial.reason in (Reason.NO_CANDIDATE, Reason.SEVERAL_CLUSTERS):
        return decide(outage)
    return by_hand_after(outage, denial)


# --- Commands that promote no node ---


def why_store_needs_no_rebuild(outage: Outage) -> Refused | None:
    """An alarm leaves a running primary its lock, so it is no reason to rebuild while there is one."""
    has_alarm = outage.store in (Store.FULL, Store.ALARM)
    if outage.store is Store.WORKING or (has_alarm and outage.primaries):
        return refusal(outage, f"cannot rebuild {outage.store_title}: it has a quorum")
    return None


def why_not_restore(outage: Outage) -> Refused | None:
    """The cutover needs the store, so this saves the hours that a copy may take."""
    if outage.store is Store.WORKING:
        return None
    return refusal(outage, f"cannot restore: there is no primary, and {outage.store_problem}")


def why_not_start(outage: Outage, host: str) -> Refused | None:
    """A majority of empty hosts would form a quorum without those that have the data.

    The caller has ruled out a primary of the recorded cluster, which they would only clone.
    """
    empty = [
        node.name for node in outage.voters if node.may_hide_commits and node.data is not Data.UNREACHABLE
    ]
    if host not in empty or 2 * len(empty) < len(outage.voters):
        return None
    verb = "has" if len(empty) == 1 else "have"
    return refusal(
        outage, f"there is no primary, and {', '.join(empty)} {verb} no usable data of the recorded cluster"
    )
