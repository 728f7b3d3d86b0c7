"""Collect the cluster's status for `kbpg status`: query all hosts once, within a deadline, and assess the results."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from kbpg.cluster.assessment.queries import AssessmentQueries, PortFact
from kbpg.cluster.assessment.verdict import Assessment, assess
from kbpg.common.errors import HostError
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, SqlFact, merge_facts
from kbpg.engine.transport.host import Reader
from kbpg.health.batch import query_hosts
from kbpg.health.promise_queries import catalog_queries, run_probes, status_probes, stored_result_queries
from kbpg.health.slowness import STATUS_TIMEOUTS, find_slow_hosts
from kbpg.health.status_hooks import StatusHooks, StatusSection, complete_assessment
from kbpg.inventory.model import Inventory
from kbpg.inventory.prediction import predict_recovery_times
from kbpg.inventory.types import read_only_database_name
from kbpg.services.consensus import member_status_fact
from kbpg.services.damaged_pages import LoggedPagesFact, page_queries
from kbpg.services.serving import effective_context, effective_context_facts
from kbpg.services.virtual_ip import virtual_ip_queries

QUERY_DEADLINE = 2.0
"""Seconds for all queries together; anything slower counts as late. A healthy cluster takes 0.2 s."""
MEMBER_SETTLE_SECONDS = 0.5
"""Seconds for which disconnected Raft members are polled again, since an election disconnects them for 25 ms. The
default of `kbpg.services.raft` would exceed the deadline, leaving Raft's state unknown when a member is down."""


@dataclass(frozen=True)
class Endpoints:
    """Where clients connect: the load balancer or every proxy, and the ports.

    `read_database` is PgBouncer's read-only database. `fallback` is what serves reads when no replica is available:
    `primary` or `none`.
    """

    addresses: tuple[str, ...]
    pooled: int
    direct: int
    read_only: int
    read_database: str = ""
    fallback: str = "primary"


@dataclass(frozen=True)
class DowntimePrediction:
    """The predicted write downtime after a fault: best case, worst case and typical."""

    fault: str
    title: str
    low_seconds: float
    high_seconds: float
    usual_seconds: float


@dataclass(frozen=True)
class ClusterStatus:
    """The assessment at one point in time, and what else `kbpg status` shows. `sections` are the capabilities'."""

    cluster: str
    at: datetime
    health: Assessment
    endpoints: Endpoints | None = None
    predicted: tuple[DowntimePrediction, ...] = ()
    notes: tuple[str, ...] = ()
    sections: tuple[StatusSection, ...] = ()


def status_queries(context: Context, missing: Collection[str]) -> AssessmentQueries:
    """Return the queries for this inventory, except those that need a `missing` credentials file entry."""
    ask = AssessmentQueries.for_cluster(context)
    ports = context.inventory.ports
    member = replace(member_status_fact(context), settling=MEMBER_SETTLE_SECONDS)
    return replace(
        ask,
        postgres=None if "POSTGRES_SUPERPASS" in missing else ask.postgres,
        member=None if "RAFT_PASS" in missing else member,
        pooler=None if "PGBOUNCER_AUTH_PASS" in missing else ask.pooler,
        haproxy_port=PortFact(ports.primary),
        pgbouncer_port=PortFact(ports.pgbouncer),
    )


def build_status(
    context: Context, facts: Facts, ask: AssessmentQueries, lost: Mapping[str, HostError]
) -> ClusterStatus:
    """Build the status from the results of `ask`; `lost` are the unreachable hosts with their errors."""
    health = complete_assessment(assess(context, facts, ask, lost), context, facts)
    on_primary = facts.for_place(health.state.leader or facts.here)
    complete = ask.postgres and ask.member and ask.pooler
    notes = [] if complete else ["some checks were skipped because the credentials file lacks passwords"]
    for name, slowness in find_slow_hosts(facts, context.host_names).items():
        notes.append(f"{name} is slow; {slowness.describe()}")
    return ClusterStatus(
        context.inventory.cluster.name,
        datetime.now(UTC),
        health,
        _endpoints(context.inventory),
        _predict_downtime(context.inventory),
        tuple(notes),
        tuple(hooks.section(context, on_primary) for hooks in context.capabilities.hooks(StatusHooks)),
    )


def _endpoints(inventory: Inventory) -> Endpoints:
    balancer, ports = inventory.client_address, inventory.ports
    addresses = [balancer] if balancer else [host.address for host in inventory.proxies]
    return Endpoints(
        tuple(map(str, addresses)),
        ports.pgbouncer,
        ports.primary,
        ports.replicas,
        read_only_database_name(inventory.cluster.database),
        inventory.haproxy.read_fallback,
    )


def _predict_downtime(inventory: Inventory) -> tuple[DowntimePrediction, ...]:
    return tuple(
        DowntimePrediction(
            each.fault.value,
            each.title,
            each.best_case_seconds,
            each.worst_case_seconds,
            each.typical_seconds,
        )
        for each in predict_recovery_times(inventory)
        if inventory.has_failover
    )


def _with_damaged_pages(
    context: Context, hosts: Mapping[str, Reader], facts: Facts, ask: AssessmentQueries
) -> Facts:
    """Unlike `diagnose`, search a node's log only if its PostgreSQL has counted a checksum failure."""
    searches = {}
    for name in context.db_names:
        status = facts.get_or_none(ask.postgres, name) if ask.postgres else None
        if status and status.last_checksum_failure:
            searches[name] = [LoggedPagesFact.for_cluster(context)]
    if not searches:
        return facts
    logged = query_hosts(hosts, searches)
    return facts.merged_with(query_hosts(hosts, page_queries(context, logged)))


def collect_status(
    context: Context,
    hosts: Mapping[str, Reader],
    lost: Mapping[str, HostError],
    *,
    missing: Collection[str] = (),
    deadline: float | None = None,
) -> ClusterStatus:
    """Query all connected hosts in parallel, for `deadline` seconds unless one is late, and return the status.

    The default is `QUERY_DEADLINE`, or the longest `ssh.connect_timeout` that the inventory sets. `lost` are the
    unreachable hosts with their errors. Queries that need a password `missing` from the credentials file are skipped.
    """
    ask = status_queries(context, missing)
    inventory = context.inventory
    added = [fact for hooks in context.capabilities.hooks(StatusHooks) for fact in hooks.facts(context)]
    added = [fact for fact in added if ask.postgres or not isinstance(fact, SqlFact)]
    login = "POSTGRES_APP_PASS" not in missing
    queries = merge_facts(
        ask.by_host(context),
        stored_result_queries(context),
        *(hooks.host_facts(context) for hooks in context.capabilities.hooks(StatusHooks)),
        catalog_queries(context) if ask.postgres else {},
        dict.fromkeys(context.db_names, (*added, *effective_context_facts(context))),
        {name: virtual_ip_queries(context, name, login=login) for name in context.host_names},
    )
    timeouts = [
        inventory.ssh_settings_for(h).connect_timeout
        for h in inventory.hosts
        if inventory.has_explicit_connect_timeout(h)
    ]
    timeout = deadline or max([QUERY_DEADLINE, *timeouts])
    facts = query_hosts(hosts, queries, deadline=timeout, retry_all=False, late=STATUS_TIMEOUTS)
    if (in_use := effective_context(context, facts)) is not context:
        return collect_status(in_use, hosts, lost, missing=missing, deadline=deadline)
    facts = _with_damaged_pages(context, hosts, facts, ask)
    details = [
        fact for hooks in context.capabilities.hooks(StatusHooks) for fact in hooks.details(context, facts)
    ]
    health = assess(context, facts, ask, lost)
    if details and (primary := health.state.leader):
        facts = facts.merged_with(query_hosts(hosts, {primary: details}))
    facts = run_probes(hosts, facts, status_probes(context, facts, health, log_in=login))
    return build_status(context, facts, ask, lost)
