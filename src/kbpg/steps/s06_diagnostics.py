"""Step 06: verify that the cluster is healthy, reusing the facts that earlier steps have read."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import CLUSTER, Placed, Stage, State
from kbpg.inventory.document import version_tuple
from kbpg.inventory.rules import FIXED_HNSW
from kbpg.inventory.types import read_only_database_name
from kbpg.resources.probe import Probe
from kbpg.services import patroni
from kbpg.services.consensus import consensus_store, member_addresses, member_status_fact
from kbpg.services.layout import POOLER_USER, REPLICATION_USER, REWIND_USER
from kbpg.services.patroni import ClusterFact, NodeFact
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.steps.s03_haproxy import primary_route_probe
from kbpg.steps.s05_pgvector import pgvector_version_probe, vector_query_probe

SETTLE_DEADLINE = 30.0
"""Seconds for the cluster to settle after a change, such as for a replica to catch up or a node's view to refresh."""


def stages(context: Context) -> Sequence[Stage]:
    """Return a single stage, so that all checks run in parallel."""
    cluster = [
        _primary_agreement_probe(context),
        _replication_probe(context),
        _scram_passwords_probe(context),
        _safety_settings_probe(context),
    ]
    nodes = [
        Placed(name, check(context, name))
        for name in context.db_names
        for check in (_quorum_probe, pgvector_version_probe)
    ]
    proxies = [
        Placed(name, check(context, name))
        for name in context.proxy_names
        for check in (primary_route_probe, vector_query_probe, _read_only_query_probe)
    ]
    return (Stage("checks", (*(Placed(CLUSTER, check) for check in cluster), *nodes, *proxies)),)


def _primary_agreement_probe(context: Context) -> Probe:
    """Every node, except those excluded by `--limit`, agrees on which one is the primary."""
    ports, names, left = context.inventory.ports, context.db_names, context.db_names_outside_limit
    node, cluster = NodeFact(ports.patroni), ClusterFact(ports.patroni)

    def read_state(facts: Facts) -> State:
        leader = patroni.primary_from_facts(facts, node, names)
        seen = {name: _primary_name(facts.get(cluster, name)) for name in names if name not in left}
        called = patroni.member_name(facts, node, leader)
        wrong = [f"{name} reports {who}" for name, who in seen.items() if who != called]
        return {"primary": "; ".join(wrong) or "agreed"}

    sources = [(name, fact) for name in names for fact in (node, cluster)]
    return Probe(
        "every node sees the same leader",
        {"primary": "agreed"},
        read_state,
        sources,
        deadline=SETTLE_DEADLINE,
    )


def _primary_name(members: Sequence[patroni.Member]) -> str:
    return next((m.name for m in members if m.role in patroni.LEADER_ROLES), "no primary")


def _replication_probe(context: Context) -> Probe:
    """Every replica streams on the primary's timeline, within the lag up to which HAProxy sends it reads.

    Replicas excluded by `--limit` are not checked.
    """
    names, node = context.db_names, NodeFact(context.inventory.ports.patroni)
    asked = [name for name in names if name not in context.db_names_outside_limit]
    limit = context.inventory.haproxy.replica_max_lag
    query = (
        "select application_name, pg_wal_lsn_diff(pg_current_wal_lsn(), replay_lsn)::bigint"
        " from pg_stat_replication where not pg_is_in_recovery()"
    )
    lags = RowsFact(context.superuser_login(), "replication", query, live=True)

    def read_state(facts: Facts) -> State:
        leader = patroni.primary_from_facts(facts, node, names)
        streaming = patroni.streaming_replicas(facts, node, leader, names)
        timeline, behind = facts.get(node, leader).timeline, dict(facts.get(lags, leader))
        problems = [f"{name} is not streaming" for name in asked if name != leader and name not in streaming]
        for name in (each for each in asked if each in streaming):
            own, lag = facts.get(node, name).timeline, behind.get(streaming[name].name) or 0
            if own != timeline:
                problems.append(f"{name} is on timeline {own}, not {timeline}")
            if lag > limit:
                problems.append(f"{name} is {lag} bytes behind")
        return {"replicas": "; ".join(problems) or "streaming"}

    sources = [(name, fact) for name in names for fact in (node, lags)]
    return Probe(
        "every replica streams", {"replicas": "streaming"}, read_state, sources, deadline=SETTLE_DEADLINE
    )


def _quorum_probe(context: Context, host: str) -> Probe:
    """This member of the consensus store has a quorum, and reaches all partners within `--limit`."""
    fact = member_status_fact(context)
    spared = {member_addresses(context)[name] for name in context.db_names_outside_limit}

    def read_state(facts: Facts) -> State:
        status = facts.get(fact, host)
        return {
            "quorum": status.has_quorum,
            "partners": len(status.partners),
            "unreachable": ", ".join(each for each in status.disconnected_partners if each not in spared)
            or "none",
        }

    wanted: State = {
        "quorum": True,
        "partners": consensus_store(context).partner_count,
        "unreachable": "none",
    }
    return Probe(
        f"{consensus_store(context).title} quorum, all partners",
        wanted,
        read_state,
        [(host, fact)],
        deadline=SETTLE_DEADLINE,
    )


def _read_only_query_probe(context: Context, proxy: str) -> Probe:
    """The application can query its read-only database through this proxy's PgBouncer."""
    login = context.application_login(context.inventory.ports.pgbouncer)
    login = replace(login, database=read_only_database_name(login.database))
    fact = RowsFact(login, "reads", "select 1", pooled=True, live=True)

    def read_state(facts: Facts) -> State:
        return {"responding": facts.get(fact, proxy) == ((1,),)}

    name = f"{login.database} on port {login.port} answers"
    return Probe(name, {"responding": True}, read_state, [(proxy, fact)], deadline=SETTLE_DEADLINE)


def _scram_passwords_probe(context: Context) -> Probe:
    """All of kbpg's own roles exist and have a SCRAM verifier, and no other role has a weaker one."""
    names, node = context.db_names, NodeFact(context.inventory.ports.patroni)
    roles, credentials = RolesFact(context.superuser_login()), context.credentials
    ours = (credentials.superuser, credentials.app_user, REPLICATION_USER, REWIND_USER, POOLER_USER)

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
    names, node = context.db_names, NodeFact(context.inventory.ports.patroni)
    query = (
        "select name, setting from pg_catalog.pg_settings where name in"
        " ('fsync', 'full_page_writes', 'password_encryption', 'max_parallel_maintenance_workers')"
    )
    fact = RowsFact(context.superuser_login(), "protective settings", query)
    wanted: dict[str, str | int | bool] = {
        "fsync": "on",
        "full_page_writes": "on",
        "password_encryption": "scram-sha-256",
    }
    if version_tuple(context.inventory.versions.pgvector) < FIXED_HNSW:
        wanted["max_parallel_maintenance_workers"] = "0"

    def read_state(facts: Facts) -> State:
        found = dict(facts.get(fact, patroni.primary_from_facts(facts, node, names)))
        if not found:
            raise NotKnown("the primary returned no settings")
        return {name: found[name] for name in wanted}

    sources = [(name, each) for name in names for each in (node, fact)]
    return Probe("protective settings", wanted, read_state, sources, deadline=0)
