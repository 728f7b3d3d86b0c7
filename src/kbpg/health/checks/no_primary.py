"""The finding that there is no primary, with the verdict of `cluster/outage`."""

from collections.abc import Iterable

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.cluster.outage.state import Data, Store
from kbpg.cluster.outage.verdict import Command, Remedy, decide, describe_nodes
from kbpg.engine.model import CLUSTER
from kbpg.health.check import NO_PRIMARY_REMEDY, Check, Observation, observe_problems
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot

REPAIRABLE_NODE_FAULT = (
    "host-unreachable",
    "ssh-refused",
    "docker-down",
    "port-taken",
    "nofile-low",
    "address-missing",
    "certificate-expires",
    "data-permissions",
    "data-shared",
    "raft-password",
    "postgres-down",
    "node-stalled",
)
"""If every db host has one of these findings, their own remedies come first."""


def check_no_primary(snapshot: Snapshot) -> Iterable[Observation]:
    health = snapshot.health
    yield from observe_problems(rules.PRIMARY_READ_ONLY)(snapshot)
    if not health.of_kind(rules.NO_PRIMARY):
        return
    if health.verdict is ClusterVerdict.UNKNOWN and any(m.state == "streaming" for m in health.state.members):
        return  # there is one, but kbpg cannot reach it
    verdict = decide(snapshot.outage)
    # No finding about a service explains this if a node's data is the problem
    has_lost_data = any(node.data in (Data.EMPTY, Data.UNREADABLE) for node in snapshot.outage.voters)
    yield Observation(
        CLUSTER,
        verdict.cause,
        tuple(describe_nodes(snapshot.outage)),
        verdict.advice("{kbpg}"),
        repair=_start_repair(snapshot, verdict.command),
        about=(CLUSTER,) if has_lost_data else tuple(snapshot.context.db_names),
    )


def _start_repair(snapshot: Snapshot, command: Command | None) -> Repair | None:
    """One node at a time would not do: each would wait for a primary that needs the others."""
    if command is None or command.action is not Remedy.START or snapshot.outage.store is Store.LOST:
        return None
    hosts = ",".join(command.hosts or snapshot.context.db_names)
    will = f"start the services on {hosts}, so that Patroni can elect a primary"
    return Repair(Action.APPLY_STEP, CLUSTER, will, parameters={"step": "02", "hosts": hosts})


CHECK = Check(
    "no-leader",
    "there is no primary",
    Severity.CRITICAL,
    "the cluster cannot accept writes",
    NO_PRIMARY_REMEDY,
    check_no_primary,
    explained_by=(*REPAIRABLE_NODE_FAULT, "raft-rebuild-unfinished", "site-fenced"),
)
