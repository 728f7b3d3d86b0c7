"""Query the hosts for a snapshot."""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.cluster.assessment.verdict import assess
from kbpg.cluster.records.applied import with_recorded_images
from kbpg.common.errors import HostError, KbpgError
from kbpg.common.parallel import Task
from kbpg.engine.context import Context
from kbpg.engine.facts import UNEXPECTED_RESPONSE, Fact, Facts, FactsByHost, FactStore, ShellFact, merge_facts
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.health.batch import QUERY_TIMEOUT, query_hosts
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.follow_up import follow_up_queries
from kbpg.health.late_answers import timed_out_queries
from kbpg.health.promise_queries import StartedProbes, catalog_queries, diagnosis_probes, run_probes
from kbpg.health.queries import (
    StepResources,
    build_diagnosis_queries,
    checked_containers,
    list_step_resources,
)
from kbpg.health.slowness import DIAGNOSIS_TIMEOUTS, ResponseTimeouts, find_slow_hosts
from kbpg.health.snapshot import Snapshot
from kbpg.services.connectivity import ConnectivityFact
from kbpg.services.serving import effective_context

SECONDS_PER_DATABASE = 0.1
"""Added to the timeout for each additional database: reading them slows down the primary's other queries."""
LATE_SECONDS_PER_DATABASE = 1.0
"""Added to the limit for late answers, which applies only while the host keeps answering."""
PROBE_SECONDS = 4.0
"""How much the probes may delay a host's scripts. Measured with five hosts on two cores."""

SnapshotObserver = Callable[[Snapshot, Collection[str]], None]
"""Gets an incomplete snapshot, and the hosts whose login and shell queries have their final results."""
PORT_RETRY_TIMEOUT = 4.0
SLOW_PORT_RETRY_TIMEOUT = 10.0
"""Seconds for the second attempt, and for that attempt if a host is known to be slow."""


def take_snapshot(
    context: Context,
    hosts: Mapping[str, Reader],
    unreachable: Mapping[str, HostError] | None = None,
    observer: SnapshotObserver | None = None,
    *,
    more: FactsByHost | None = None,
    probes: Task[StartedProbes | None] | None = None,
) -> Snapshot:
    """Query all hosts within `batch.QUERY_TIMEOUT` seconds plus `SECONDS_PER_DATABASE`, unless one is late.

    `more` are queried in addition to those of a diagnosis. `probes` may start some of the probes meanwhile.
    """
    items = list_step_resources(context)
    queries = merge_facts(snapshot_queries(context, items), more or {})
    databases = len(context.inventory.other_databases)
    deadline = QUERY_TIMEOUT + SECONDS_PER_DATABASE * databases
    late = replace(late_timeouts(databases), allowance=PROBE_SECONDS if probes else 0.0)

    def observe(facts: Facts, settled_hosts: Collection[str]) -> None:
        if observer and settled_hosts and _is_in_effect(context, facts):
            observer(Snapshot(context, facts, items, unreachable, time.time()), settled_hosts)

    def observe_punctual_hosts(facts: Facts) -> None:
        observe(facts, _hosts_without_late_scripts(facts, queries))

    observe(Facts(FactStore(), CLUSTER), unreachable or ())
    facts = query_hosts(hosts, queries, deadline=deadline, late=late, before_waiting=observe_punctual_hosts)
    observe(facts, context.host_names)
    if (in_use := effective_context(context, facts)) is not context:
        return take_snapshot(in_use, hosts, unreachable, observer, more=more, probes=probes)
    if (updated := with_recorded_images(context, facts)) is not context:  # it needs the same facts
        context = updated
        items = list_step_resources(context)
    if further := follow_up_queries(context, facts):
        deadline += SECONDS_PER_DATABASE * max(map(len, further.values()))
        facts = facts.merged_with(query_hosts(hosts, further, deadline=deadline))
    facts = confirm_connect_timeouts(context, hosts, facts)
    started = probes.result() if probes else None
    needed = _probes(context, facts, unreachable, started.seed if started else None)
    facts = started.finish(facts, needed) if started else run_probes(hosts, facts, needed)
    return Snapshot(context, facts, items, unreachable, time.time())


def late_timeouts(databases: int) -> ResponseTimeouts:
    """A query that has timed out is repeated only after the deadline, so the permitted silence grows with that."""
    return ResponseTimeouts(
        silence=DIAGNOSIS_TIMEOUTS.silence + SECONDS_PER_DATABASE * databases,
        limit=DIAGNOSIS_TIMEOUTS.limit + LATE_SECONDS_PER_DATABASE * databases,
    )


def _is_in_effect(context: Context, partial_facts: Facts) -> bool:
    try:
        return effective_context(context, partial_facts) is context
    except KbpgError:  # a late host may have a newer state file
        return False


def _hosts_without_late_scripts(facts: Facts, queries: FactsByHost) -> list[str]:
    scripts = {name: [fact for fact in queries[name] if isinstance(fact, ShellFact)] for name in queries}
    return [name for name in scripts if not timed_out_queries(facts, name, scripts[name])]


def _probes(
    context: Context, facts: Facts, unreachable: Mapping[str, HostError] | None, seed: int | None = None
) -> FactsByHost:
    try:
        health = assess(context, facts, AssessmentQueries.for_cluster(context), unreachable)
    except UNEXPECTED_RESPONSE:  # the checks report it
        return {}
    probes = diagnosis_probes(context, health, seed)
    slow = [name for name, each in find_slow_hosts(facts, probes).items() if not each.is_expected]
    without_docker = [name for name in probes if facts.get_error(checked_containers(context, name), name)]
    return {name: each for name, each in probes.items() if name not in (*slow, *without_docker)}


def snapshot_queries(context: Context, items: StepResources) -> FactsByHost:
    """Return all queries by host: those of the assessment, of the capabilities' checks and of the core's."""
    assessment = AssessmentQueries.for_cluster(context).by_host(context)
    added = [hooks.facts(context) for hooks in context.capabilities.hooks(DiagnosisHooks)]
    return merge_facts(assessment, catalog_queries(context), *added, build_diagnosis_queries(context, items))


def confirm_connect_timeouts(context: Context, hosts: Mapping[str, Reader], facts: Facts) -> Facts:
    """Repeat the port tests that timed out between connected hosts, in case sshd was only busy."""
    connected = {host.address for host in context.hosts if host.name in hosts}
    queries: dict[str, list[Fact[object]]] = {}
    for host in context.hosts:
        fact = ConnectivityFact.for_source_host(context.inventory, host)
        states = facts.get_or_none(fact, host.name) or {}
        if any(state == "timeout" and address in connected for (address, _), state in states.items()):
            queries[host.name] = [fact]
    if not queries:
        return facts
    timeout = SLOW_PORT_RETRY_TIMEOUT if find_slow_hosts(facts, hosts) else PORT_RETRY_TIMEOUT
    readers = {name: hosts[name].with_min_timeout(timeout) for name in queries}
    return facts.merged_with(query_hosts(readers, queries, deadline=2 * timeout))
