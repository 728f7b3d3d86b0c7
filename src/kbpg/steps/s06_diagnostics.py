"""Step 06: verify that the cluster is healthy, reusing the facts that earlier steps have read."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.problem import ProblemKind
from kbpg.cluster.assessment.queries import AssessmentQueries, PostgresFact
from kbpg.cluster.assessment.verdict import assess
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import CLUSTER, Stage, State
from kbpg.engine.transport.sql import PING
from kbpg.inventory.document import version_tuple
from kbpg.inventory.hosts import Host
from kbpg.inventory.rules.versions import FIXED_HNSW
from kbpg.inventory.types import POOLER_ROLE, read_only_database_name
from kbpg.services import patroni
from kbpg.services.alter_system import SAFE_SETTINGS
from kbpg.services.consensus import consensus_store, member_status_fact
from kbpg.services.layout import REPLICATION_USER, REWIND_USER
from kbpg.services.patroni import ClusterFact, NodeFact
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.steps.resources.probe import Probe
from kbpg.steps.s03_haproxy import primary_route_probe
from kbpg.steps.s05_pgvector import pgvector_version_probe, vector_query_probes
from kbpg.steps.stage_list import on_cluster, per_host, probes

SETTLE_DEADLINE = 30.0
"""Seconds for the cluster to settle after a change, such as for a replica to catch up or a node's view to refresh."""


def stages(context: Context) -> Sequence[Stage]:
    """Return a single stage, so that all checks run in parallel."""
    checks = on_cluster(
        _primary_agreement_probe(context),
        _replication_probe(context),
        _scram_passwords_probe(context),
        _safety_settings_probe(context),
    )
    checks += per_host(context, context.db_hosts, _node_probes)
    checks += probes(context, context.proxy_names, primary_route_probe)
    checks += vector_query_probes(context)
    checks += probes(context, context.proxy_names, _read_only_query_probe)
    return [Stage("checks", checks)]


def _node_probes(context: Context, host: Host) -> Iterator[Probe]:
    if host.name in context.topology.voters:
        yield _quorum_probe(context, host.name)
    if host.name in context.topology.current:
        yield pgvector_version_probe(context, host.name)


def _describe_problems(
    context: Context, facts: Facts, ask: AssessmentQueries, kinds: Sequence[ProblemKind], host: str = ""
) -> str:
    """Return the problems of these kinds, with `host` only its own and the cluster's. `--host` hides the rest."""
    return "; ".join(
        str(problem)
        for problem in assess(context, facts, ask).of_kind(*kinds)
        if not problem.involves(*context.db_names_outside_limit)
        and (not host or problem.host in (host, CLUSTER))
    )


def _primary_agreement_probe(context: Context) -> Probe:
    """Every node, except those excluded by `--host`, agrees on which one is the primary."""
    port = context.inventory.ports.patroni
    names = context.db_names
    ask = AssessmentQueries(NodeFact(port), cluster=ClusterFact(port))

    def read_state(facts: Facts) -> State:
        # Both raise `NotKnown`, since a missing response does not count as agreement
        patroni.primary_from_facts(facts, ask.node, names)
        for name in context.db_names_within_limit:
            facts.get(ClusterFact(port), name)
        kinds = [rules.PRIMARY_DISPUTED, rules.ON_NEW_STORE]
        return {"primary": _describe_problems(context, facts, ask, kinds) or "agreed"}

    sources = [(name, fact) for name in names for fact in ask.db_host_facts]
    title = "every node sees the same leader"
    return Probe(title, {"primary": "agreed"}, read_state, sources, deadline=SETTLE_DEADLINE)


def _replication_probe(context: Context) -> Probe:
    """Every replica, except those excluded by `--host`, streams on the primary's timeline and does not lag."""
    names = context.db_names
    postgres = PostgresFact(context.superuser_login())
    ask = AssessmentQueries(NodeFact(context.inventory.ports.patroni), postgres=postgres)

    def read_state(facts: Facts) -> State:
        facts.get(postgres, patroni.primary_from_facts(facts, ask.node, names))  # the lag must be known
        return {"replicas": _describe_problems(context, facts, ask, rules.REPLICA_KINDS) or "streaming"}

    sources = [(name, fact) for name in names for fact in ask.db_host_facts]
    return Probe(
        "every replica streams", {"replicas": "streaming"}, read_state, sources, deadline=SETTLE_DEADLINE
    )


def _quorum_probe(context: Context, host: str) -> Probe:
    """This member of the consensus store has a quorum, and reaches all partners within `--host`."""
    member = member_status_fact(context)
    kinds = (*rules.QUORUM_KINDS, *rules.MEMBERSHIP_KINDS)
    ask = AssessmentQueries(NodeFact(context.inventory.ports.patroni), member)

    def read_state(facts: Facts) -> State:
        own = FactStore()  # the other members are not polled, so their views may be stale
        own.put(host, {member.key: facts.get(member, host)})
        return {"problems": _describe_problems(context, Facts(own, host), ask, kinds, host) or "none"}

    title = f"{consensus_store(context).title} quorum, all partners"
    return Probe(title, {"problems": "none"}, read_state, [(host, member)], deadline=SETTLE_DEADLINE)


def _read_only_query_probe(context: Context, proxy: str) -> Probe:
    """The application can query its read-only database through this proxy's PgBouncer."""
    login = context.pooled_login()
    login = replace(login, database=read_only_database_name(login.database))
    fact = RowsFact(login, "reads", PING, pooled=True, live=True)

    def read_state(facts: Facts) -> State:
        return {"responding": facts.get(fact, proxy) == ((1,),)}

    name = f"{login.database} on port {login.port} serves queries"
    return Probe(name, {"responding": True}, read_state, [(proxy, fact)], deadline=SETTLE_DEADLINE)


def _scram_passwords_probe(context: Context) -> Probe:
    """All of kbpg's own roles exist and have a SCRAM verifier, and no other role has a weaker one."""
    names = context.db_names
    node = NodeFact(context.inventory.ports.patroni)
    roles = RolesFact(context.superuser_login())
    credentials = context.credentials
    ours = (credentials.superuser, credentials.app_user, REPLICATION_USER, REWIND_USER, POOLER_ROLE)

    def read_state(facts: Facts) -> State:
        found = facts.get(roles, patroni.primary_from_facts(facts, node, names))
        missing = [f"{name} is missing" for name in ours if name not in found]
        weak = [
            f"{name} has no SCRAM password"
            for name, role in found.items()
            if (name in ours or role["verifier"])
            and not str(role["verifier"] or "").startswith("SCRAM-SHA-256$")
        ]
        return {"roles": "; ".join(missing + weak) or "SCRAM-SHA-256"}

    sources = [(name, fact) for name in names for fact in (node, roles)]
    return Probe("roles use SCRAM", {"roles": "SCRAM-SHA-256"}, read_state, sources, deadline=0)


def _safety_settings_probe(context: Context) -> Probe:
    """The settings that protect data and passwords are in effect on the running primary."""
    names = context.db_names
    node = NodeFact(context.inventory.ports.patroni)
    query = (
        "select name, setting from pg_catalog.pg_settings where name in"
        " ('fsync', 'full_page_writes', 'password_encryption', 'max_parallel_maintenance_workers')"
    )
    fact = RowsFact(context.superuser_login(), "protective settings", query)
    desired: dict[str, str | int | bool] = dict(SAFE_SETTINGS)
    if version_tuple(context.inventory.versions.pgvector) < FIXED_HNSW:
        desired["max_parallel_maintenance_workers"] = "0"

    def read_state(facts: Facts) -> State:
        found = dict(facts.get(fact, patroni.primary_from_facts(facts, node, names)))
        if not found:
            raise NotKnown("the primary returned no settings")
        return {name: found[name] for name in desired}

    sources = [(name, each) for name in names for each in (node, fact)]
    return Probe("protective settings", desired, read_state, sources, deadline=0)
