"""The first result of `diagnose`: the assessment alone, from the answers that arrive in time."""

import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.verdict import Assessment, ClusterVerdict, assess
from kbpg.common.errors import HostError, KbpgError
from kbpg.engine.context import Context
from kbpg.engine.facts import UNEXPECTED_RESPONSE, Facts, FactsByHost, NotChecked, merge_facts
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.health.late_answers import timed_out_queries
from kbpg.health.query_threads import QueryBatch
from kbpg.health.status import status_queries
from kbpg.services.serving import effective_context, effective_context_facts

FIRST_RESULT_TIMEOUT = 3.0
"""Seconds. With a round trip of 100 ms to the hosts, the queries take 1.8 s."""


@dataclass(frozen=True)
class FirstResult:
    """`context` is that of the serving cluster."""

    context: Context
    health: Assessment

    @property
    def awaited_hosts(self) -> list[str]:
        return [problem.host for problem in self.health.of_kind(rules.HOST_SLOW)]

    @property
    def verdict(self) -> ClusterVerdict:
        """A host that has not answered yet may be a working primary."""
        if self.awaited_hosts and not self.health.state.is_serving:
            return ClusterVerdict.UNKNOWN
        return self.health.verdict


def read_first_result(
    context: Context,
    hosts: Mapping[str, Reader],
    unreachable: Mapping[str, HostError],
    connecting: Collection[str] = (),
) -> FirstResult | None:
    """Query once, without retries. A late host counts as slow, and so does one that is still `connecting`.

    Return None if an answer or a state file cannot be understood, which the full diagnosis reports.
    """
    ask = status_queries(context, ())
    queries = merge_facts(
        ask.by_host(context), dict.fromkeys(context.db_names, effective_context_facts(context))
    )
    facts = _query_once(hosts, queries, connecting)
    try:
        if (serving := effective_context(context, facts)) is not context:
            return read_first_result(serving, hosts, unreachable, connecting)
        return FirstResult(context, assess(context, facts, ask, unreachable))
    except (KbpgError, *UNEXPECTED_RESPONSE):
        return None


def _query_once(hosts: Mapping[str, Reader], queries: FactsByHost, connecting: Collection[str]) -> Facts:
    batch = QueryBatch()
    batch.start_queries(hosts, queries)
    results = batch.collect_results(time.monotonic() + FIRST_RESULT_TIMEOUT, FIRST_RESULT_TIMEOUT)
    facts = Facts(results, CLUSTER)
    for name, own in queries.items():
        unanswered = own if name in connecting else timed_out_queries(facts, name, own)
        results.put(name, {fact.key: NotChecked("no response yet") for fact in unanswered})
    return facts
