"""Combine the probes' results: one problem for each failure, and one status for each promise."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.host_promises import list_services
from kbpg.cluster.assessment.log_promise import verify_log
from kbpg.cluster.assessment.problem import Problem, ProblemKind
from kbpg.cluster.assessment.promises import Outcome, Promise, Verification
from kbpg.cluster.assessment.verdict import Assessment
from kbpg.cluster.assessment.write_promise import write_verifications
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER

BROKEN = {
    Promise.WRITES: ProblemKind(("writes-fail",)),
    Promise.FAILOVER: ProblemKind(("failover-would-fail",)),
    Promise.RESTART: ProblemKind(("restart-would-fail",)),
    Promise.RESTORE: ProblemKind(("restore-would-fail",)),
    Promise.RECORDING: ProblemKind(("recording-fails",)),
}
_TITLES = {
    Promise.WRITES: "cannot write to {subject}",
    Promise.FAILOVER: "{host} cannot open a {subject}",
    Promise.RESTART: "{subject} on {host} would not start again",
    Promise.RESTORE: "a restore would fail",
    Promise.RECORDING: "{subject} on {host} does not work",
}
_BROKEN_BY = {
    Promise.WRITES: (rules.NO_PRIMARY, rules.PRIMARY_READ_ONLY, rules.PRIMARY_STALLED),
    Promise.FAILOVER: (
        *rules.QUORUM_KINDS,
        rules.NO_PRIMARY,
        rules.NOT_STREAMING,
        rules.NO_SYNCHRONOUS_STANDBY,
        rules.COMMITS_DO_NOT_WAIT,
        rules.PATRONI_PAUSED,
        rules.STORE_ALARM,
    ),
}
"""The problems that break a promise, whatever its probes found. `MEMBER_NOT_STORING` is each voter's test write."""


@dataclass(frozen=True)
class PromiseStatus:
    """The worst outcome of a promise's probes, and the age of the oldest. The fields are keys of `status --json`."""

    outcome: Outcome
    age_seconds: float | None = None
    detail: str = ""


def core_verifications(context: Context, facts: Facts, health: Assessment) -> Iterator[Verification]:
    state = health.state
    if state.leader is None:
        yield Verification(Promise.WRITES, CLUSTER, "databases", Outcome.UNKNOWN, detail="no known primary")
    elif not state.source_nodes:
        yield from write_verifications(context, facts, state.leader)
    if state.failover and state.consensus is None:
        yield Verification(
            Promise.FAILOVER, CLUSTER, state.store.title, Outcome.UNKNOWN, detail="not checked"
        )
    for service in list_services(context):
        yield from service.verifications(context, facts, state.leader)
    for host in context.db_names:
        yield verify_log(context, facts, host)


def describe_failure(failure: Verification) -> Problem:
    title = _TITLES[failure.promise].format(host=failure.host, subject=failure.subject)
    return Problem(BROKEN[failure.promise], failure.host, title, failure.detail, failure.peer)


def with_verifications(health: Assessment, verifications: Iterable[Verification]) -> Assessment:
    found = tuple(verifications)
    failures = [describe_failure(each) for each in found if each.outcome is Outcome.FAILED]
    return replace(health, problems=(*health.problems, *failures), verifications=found)


def summarize_promises(health: Assessment) -> dict[Promise, PromiseStatus]:
    """Leave out those that the cluster does not make, such as a restore without backups."""
    made = {each.promise for each in health.verifications}
    if not health.state.failover:
        made.discard(Promise.FAILOVER)
    return {promise: _summarize(health, promise) for promise in Promise if promise in made}


def _summarize(health: Assessment, promise: Promise) -> PromiseStatus:
    spare = {member.name for member in health.state.members if member.replica_only}
    causes = [each for each in health.of_kind(*_BROKEN_BY.get(promise, ())) if each.host not in spare]
    if health.state.leader is None and any(member.is_unresponsive for member in health.state.members):
        causes = [each for each in causes if each.kind is not rules.NO_PRIMARY]  # it may be that node
    if promise is Promise.WRITES and health.state.commits_blocked:
        causes += health.of_kind(rules.NO_SYNCHRONOUS_STANDBY)
    if problems := [*health.of_kind(BROKEN[promise]), *causes]:
        return PromiseStatus(Outcome.FAILED, detail=str(problems[0]))
    results = [each for each in health.verifications if each.promise is promise]
    for each in results:
        if each.outcome is Outcome.UNKNOWN:
            return PromiseStatus(Outcome.UNKNOWN, detail=f"{each.host}, {each.subject}: {each.detail}")
    return PromiseStatus(Outcome.OK, round(max(each.age for each in results), 1))
