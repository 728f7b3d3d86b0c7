"""Which probes `status` and `diagnose` run, after their first round of queries.

A probe runs only where that round has found no fault. Elsewhere it would wait for a timeout, and delay the report.
"""

import random
from collections.abc import Mapping

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.host_promises import Service, list_services
from kbpg.cluster.assessment.log_promise import LogTailFact
from kbpg.cluster.assessment.promises import Outcome
from kbpg.cluster.assessment.verdict import Assessment, ClusterVerdict
from kbpg.cluster.assessment.write_promise import WriteObstaclesFact, direct_sessions, pooled_sessions
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, merge_facts
from kbpg.engine.transport.host import Reader
from kbpg.health.batch import query_hosts
from kbpg.health.query_threads import QueryBatch
from kbpg.services.container_files import WithoutDocker
from kbpg.services.host_probes import DataProbeFact

PROBES_TIMEOUT = 15.0
MAX_OTHER_DATABASES = 8
"""How many further databases a diagnosis logs in to through each proxy. They are chosen at random."""
_UNRESPONSIVE_NODE = (
    rules.HOST_UNREACHABLE,
    rules.HOST_SLOW,
    rules.PATRONI_UNRESPONSIVE,
    rules.POSTGRES_UNRESPONSIVE,
    rules.NODE_STALLED,
    rules.NOT_STREAMING,
)


def catalog_queries(context: Context) -> FactsByHost:
    return dict.fromkeys(context.db_names, (WriteObstaclesFact.for_cluster(context),))


def stored_result_queries(context: Context) -> FactsByHost:
    probes = ({each.host: [each.stored_probes(context)]} for each in list_services(context))
    return merge_facts(*probes, {name: [WithoutDocker(LogTailFact())] for name in context.db_names})


def status_probes(context: Context, facts: Facts, health: Assessment, *, log_in: bool) -> FactsByHost:
    """Repeat only the probes without a recent success. A stored failure may date from a failover."""
    if health.verdict is not ClusterVerdict.HEALTHY:
        return {}
    due = [
        service
        for service in list_services(context)
        if any(each.outcome is not Outcome.OK for each in service.verifications(context, facts, None))
    ]
    proxies = _writable_proxies(context, health) if log_in else []
    return merge_facts(_host_probes(context, health, due), dict.fromkeys(proxies, pooled_sessions(context)))


def diagnosis_probes(context: Context, health: Assessment, seed: int | None = None) -> FactsByHost:
    """The same `seed` selects the same databases."""
    second_checks = dict.fromkeys(_stopped_replicas(health), (DataProbeFact(),))
    if not health.state.is_serving:  # writes may be waiting for one of those replicas
        return second_checks if health.state.leader else {}
    logins = {}
    choice = random.Random(seed)  # noqa: S311
    for proxy in _writable_proxies(context, health):
        direct = direct_sessions(context, proxy)
        others = choice.sample(direct[1:], min(MAX_OTHER_DATABASES, len(direct[1:])))
        logins[proxy] = [*pooled_sessions(context), *direct[:1], *others]
    return merge_facts(_host_probes(context, health, list_services(context)), logins, second_checks)


def _stopped_replicas(health: Assessment) -> list[str]:
    """Return those whose Patroni responds, but whose PostgreSQL accepts no connection."""
    hung = {problem.host for problem in health.of_kind(rules.HOST_SLOW, rules.NODE_STALLED)}
    stopped = [each for each in health.state.members if each.answers is False and not each.refused]
    return [each.name for each in stopped if not each.problem and each.name not in hung]


def run_probes(hosts: Mapping[str, Reader], facts: Facts, probes: FactsByHost) -> Facts:
    return facts.merged_with(query_hosts(hosts, probes, deadline=PROBES_TIMEOUT)) if probes else facts


class StartedProbes:
    """Probes that run beside a diagnosis's other queries, because its first result has found no fault."""

    def __init__(self, hosts: Mapping[str, Reader], probes: FactsByHost, seed: int | None = None) -> None:
        self.seed = seed
        self._hosts = hosts
        self._probes = probes
        self._batch = QueryBatch()
        self._batch.start_queries(hosts, probes)

    def finish(self, facts: Facts, needed: FactsByHost) -> Facts:
        """Return `facts` with the results of the `needed` probes.

        A host's probes are repeated if the other queries have found a fault that changes them.
        """
        usable = [name for name in needed if set(needed[name]) == set(self._probes.get(name, ()))]
        results = self._batch.collect_hosts(usable, PROBES_TIMEOUT)
        others = {name: needed[name] for name in needed if name not in usable}
        return run_probes(self._hosts, facts.merged_with(Facts(results, facts.here)), others)


def _host_probes(context: Context, health: Assessment, services: list[Service]) -> FactsByHost:
    unresponsive = {problem.host for problem in health.of_kind(*_UNRESPONSIVE_NODE)}
    working = [name for name in context.host_names if name not in unresponsive]
    return merge_facts(
        *({each.host: [each.new_probes(context, working)]} for each in services if each.host in working)
    )


def _writable_proxies(context: Context, health: Assessment) -> list[str]:
    faulty = {problem.host for problem in health.listed_problems}
    if health.state.source_nodes or health.state.leader in faulty:
        return []
    return [name for name in context.proxy_names if name not in faulty]
