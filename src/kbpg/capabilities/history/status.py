"""Whether each node's statements reach the query history, according to its own collector."""

from collections.abc import Iterator, Sequence
from functools import partial

from kbpg.capabilities.history.collector import CollectorStatusFact
from kbpg.cluster.assessment.promises import Outcome, Promise, Verification
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.health.status_hooks import StatusHooks, StatusSection
from kbpg.services.container_files import WithoutDocker

MAX_AGE = 300
FAILURE_GRACE = 75
"""Seconds. One minute can fail because of a password rotation, or a reset of pg_stat_statements."""
_REMEDY = "reset the parameter that {kbpg} diagnose lists, or free disk space; otherwise run {kbpg} apply-all"


def _facts(context: Context) -> Sequence[Fact[object]]:
    return [WithoutDocker(CollectorStatusFact())] if context.inventory.query_history else []


def verify_history(context: Context, facts: Facts) -> Iterator[Verification]:
    """A delayed replica may not have the collector's role or password yet."""
    if context.inventory.query_history:
        for host in context.topology.current:
            yield _verify_node(facts, host)


def _verify_node(facts: Facts, host: str) -> Verification:
    result = partial(Verification, Promise.RECORDING, host, "query history")
    try:
        status = facts.get(CollectorStatusFact(), host).get(host)
    except NotKnown as error:
        return result(Outcome.UNKNOWN, detail=error.reason)
    if status is None:
        return result(Outcome.UNKNOWN, detail="the collector is unresponsive")
    if status.problem and status.failing_seconds > FAILURE_GRACE:
        return result(Outcome.FAILED, detail=status.problem, remedy=_REMEDY)
    if status.problem or status.verified_seconds is None or status.verified_seconds > MAX_AGE:
        return result(
            Outcome.UNKNOWN, detail=status.problem or "the collector has not verified a recent minute"
        )
    return result(Outcome.OK, status.verified_seconds)


STATUS = StatusHooks(_facts, lambda context, facts: StatusSection({}), verifications=verify_history)
