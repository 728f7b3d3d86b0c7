"""The assessment: the cluster's state and problems, and the verdicts that follow from them."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum

from kbpg.cluster.assessment.problem import Blocks, Problem, ProblemKind
from kbpg.cluster.assessment.promises import Verification
from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.cluster.assessment.reader import StateReader
from kbpg.cluster.assessment.rules import find_problems
from kbpg.cluster.assessment.state import REPLAYING, ClusterState, MemberStatus
from kbpg.cluster.assessment.unchecked import without_unchecked_problems
from kbpg.common.errors import HostError
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts


class ClusterVerdict(StrEnum):
    """Overall health: `degraded` accepts writes but has problems; `down` has no primary that accepts writes.

    `unknown`: no primary was found, but a node that could be the primary did not respond, nor did any HAProxy.
    """

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    DOWN = "down"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Assessment:
    state: ClusterState
    problems: tuple[Problem, ...]
    verifications: tuple[Verification, ...] = ()

    def of_kind(self, *kinds: ProblemKind) -> list[Problem]:
        return [problem for problem in self.problems if problem.kind in kinds]

    @property
    def listed_problems(self) -> list[Problem]:
        """Return the problems to show next to the summary."""
        return [problem for problem in self.problems if problem.kind.findings and not problem.implied]

    @property
    def verdict(self) -> ClusterVerdict:
        state = self.state
        if state.is_serving:
            degraded = any(problem.kind.findings for problem in self.problems)
            return ClusterVerdict.DEGRADED if degraded else ClusterVerdict.HEALTHY
        led = any(member.is_primary for member in state.members)
        routed = any(proxy.routes_to is not None for proxy in state.proxies)
        unseen = any(member.is_unresponsive for member in state.members)
        return ClusterVerdict.UNKNOWN if unseen and not led and not routed else ClusterVerdict.DOWN

    def blocking(self, blocks: Blocks) -> list[Problem]:
        return [problem for problem in self.problems if problem.kind.blocks is blocks]

    def blocking_for(self, node: str, blocks: Blocks) -> list[Problem]:
        """Like `blocking`, without the problems of other replica-only nodes: nothing depends on those."""
        others = {m.name for m in self.state.members if m.replica_only} - {node}
        return [problem for problem in self.blocking(blocks) if problem.host not in others]

    def is_current_replica(self, node: str) -> bool:
        """Return whether the node streams, and replays what it receives."""
        stalled = {problem.host for problem in self.blocking(Blocks.CURRENT_REPLICAS)}
        return node not in stalled and any(
            m.name == node and m.state == "streaming" for m in self.state.members
        )

    def restart_blockers(self, node: str) -> list[Problem]:
        """Return why `node` must not be stopped now. Its own problems do not count: the restart may remove them."""
        found = [
            problem for problem in self.blocking_for(node, Blocks.OTHER_NODES) if not problem.involves(node)
        ]
        return (
            found + self.blocking_for(node, Blocks.CURRENT_REPLICAS)
            if self.is_current_replica(node)
            else found
        )

    @property
    def summary(self) -> str:
        """Return the headline: the primary, the number of streaming replicas, and the RPO."""
        state = self.state
        leader = state.primary_member
        replicas = [member for member in state.members if not member.is_primary]
        if self.verdict is ClusterVerdict.UNKNOWN:
            answered = any(member.role == "replica" for member in replicas)
            return "none of the responding nodes is the primary" if answered else str(state.problem)
        if leader is None:
            return _describe_primary_problem(state.members, state.problem)
        if not state.is_serving:
            why = state.primary_stall or _describe_why_not_writable(leader, state)
            return f"{leader.name} is the primary but does not accept writes, {why}"
        streaming = sum(member.state == "streaming" for member in replicas)
        primary = f"{'reported ' if leader.problem else ''}primary {leader.name}"
        if state.source_nodes:
            return f"standby leader {leader.name}, {streaming}/{len(replicas)} replicas streaming"
        if not state.failover and not replicas:
            return f"{primary}, no replica, no failover"
        parts = [primary, f"{streaming}/{len(replicas)} replicas streaming"]
        if replaying := sum(member.state == REPLAYING for member in replicas):
            parts.append(f"{replaying} replaying delayed WAL")
        if not state.failover:
            parts.append("no failover")
        parts += {True: ["RPO 0"], False: ["RPO not 0"], None: []}[state.rpo_zero]
        return ", ".join(parts)


def _describe_primary_problem(members: Iterable[MemberStatus], problem: str | None) -> str:
    roles = [member.role for member in members]
    count = roles.count("leader")
    if not count and "replica" in roles:
        return "there is no primary"  # `problem` would only repeat this
    leaders = {0: "no primary", 2: "two primaries"}.get(count, f"{count} primaries")
    return f"{leaders}, {problem}"


def _describe_why_not_writable(leader: MemberStatus, state: ClusterState) -> str:
    if leader.read_only:
        return "PostgreSQL is still read-only"
    return "commits wait for a replica" if state.commits_blocked else "PostgreSQL is not responding"


def assess(
    context: Context, facts: Facts, ask: AssessmentQueries, lost: Mapping[str, HostError] | None = None
) -> Assessment:
    """Judge the results of `ask`; `lost` are the unreachable hosts. This is a pure function."""
    reasons = {name: error.reason for name, error in (lost or {}).items()}
    state = StateReader(context, facts, ask, reasons).read()
    problems = without_unchecked_problems(find_problems(state), context, facts, ask)
    return Assessment(state, tuple(problems))
