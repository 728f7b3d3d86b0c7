"""Queries that depend on the results of a first round. Most clusters need none."""

from collections.abc import Collection, Iterable
from contextlib import suppress

from kbpg.cluster.assessment.queries import PostgresFact
from kbpg.cluster.outage.reader import replication_role_facts
from kbpg.cluster.subtransactions import is_starting, overflowed_fact
from kbpg.engine.context import Context
from kbpg.engine.facts import UNEXPECTED_RESPONSE, Fact, Facts, FactsByHost, merge_facts
from kbpg.health.queries import (
    SqlQueries,
    checked_containers,
    connectable_databases_fact,
)
from kbpg.services.damaged_pages import (
    Page,
    RelationFact,
    logged_pages,
    page_queries,
)
from kbpg.services.invalid_indexes import INVALID_INDEXES_QUERY
from kbpg.services.patroni import CLONING_STATE, NodeFact
from kbpg.services.pgbouncer import ClientAddressesFact, PoolerFact, console_login
from kbpg.services.replica_wal import ControlPositionFact, RecordStartFact, WalFilesFact, reported_position
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources.adoption import AdoptionCheck
from kbpg.steps.resources.databases import without_extra_logins
from kbpg.steps.resources.preflight.data import has_unrecorded_data


def follow_up_queries(context: Context, facts: Facts) -> FactsByHost:
    """Return those of a diagnosis."""
    on_primaries: dict[str, list[Fact[object]]] = {}
    is_paused = False
    for name in context.db_names:
        node = facts.get_or_none(NodeFact(context.inventory.ports.patroni), name)
        is_paused |= bool(node and node.paused)
        if node and node.is_primary:
            relations = [relation_query(context, facts, name, page) for page in logged_pages(context, facts)]
            on_primaries[name] = [*filter(None, relations), *unlisted_index_queries(context, facts, name)]
    merged = merge_facts(
        on_primaries,
        page_queries(context, facts),
        _skipped_collation_queries(context, facts),
        _adoption_queries(context, facts),
        _outage_queries(context, facts) if is_paused or not on_primaries else {},
        _full_pool_queries(context, facts),
        _starting_replica_queries(context, facts, primaries=on_primaries),
        *(_replica_wal_queries(context, facts, name, on_primaries) for name in context.db_names),
    )
    return {name: queries for name, queries in merged.items() if queries}


def relation_query(context: Context, facts: Facts, primary: str, page: Page) -> RelationFact | None:
    """Return None if the page's database is unknown."""
    names = dict(facts.get_or_none(connectable_databases_fact(context), primary) or ())
    database = names.get(page.database_oid) if page.database_oid else "postgres"
    return RelationFact(context.superuser_login(database), page.path) if database else None


def unlisted_index_queries(context: Context, facts: Facts, primary: str) -> list[RowsFact]:
    """Return the queries for invalid indexes in the databases that are not in the inventory."""
    listed = {"postgres", *context.inventory.database_names}
    queries = [
        RowsFact(context.superuser_login(name), "health invalid indexes", INVALID_INDEXES_QUERY)
        for _, name in facts.get_or_none(connectable_databases_fact(context), primary) or ()
        if name not in listed
    ]
    return [without_extra_logins(context, fact) for fact in queries]


def _outage_queries(context: Context, facts: Facts) -> FactsByHost:
    """Querying a PostgreSQL again that has not responded would only delay the report."""
    postgres = PostgresFact(context.superuser_login())
    responding = [name for name in context.db_names if facts.get_or_none(postgres, name)]
    return dict.fromkeys(responding, replication_role_facts(context))


def _full_pool_queries(context: Context, facts: Facts) -> FactsByHost:
    login = console_login(context)
    consoles = {name: facts.get_or_none(PoolerFact(login), name) for name in context.proxy_names}
    with suppress(*UNEXPECTED_RESPONSE):  # the checks report it
        return {
            name: [ClientAddressesFact(login)]
            for name, each in consoles.items()
            if each and each.has_full_pool
        }
    return {}


def _starting_replica_queries(context: Context, facts: Facts, primaries: Iterable[str]) -> FactsByHost:
    if not any(is_starting(context, facts, name) for name in context.db_names):
        return {}
    return {name: [overflowed_fact(context)] for name in primaries}


def _replica_wal_queries(
    context: Context, facts: Facts, name: str, primaries: Collection[str]
) -> FactsByHost:
    """Return those of `checks/second_checks.py`, if the node is a replica that receives no WAL.

    Its log is read only later.
    """
    node = facts.get_or_none(NodeFact(context.inventory.ports.patroni), name)
    if node is None or len(primaries) != 1 or name in primaries:
        return {}
    if node.receiving or node.is_replaying_backlog or node.state == CLONING_STATE:
        return {}
    (primary,) = primaries
    login = context.superuser_login()
    if not facts.get_or_none(PostgresFact(login), primary):  # querying it again would only delay the report
        return {}
    queries: dict[str, list[Fact[object]]] = {primary: [WalFilesFact(login)], name: []}
    position = reported_position(node)
    if position:
        queries[primary].append(RecordStartFact(login, position.timeline, position.lsn))
    if facts.get_or_none(PostgresFact(login), name):
        queries[name].append(WalFilesFact(login))
    if position is None and facts.get_error(checked_containers(context, name), name) is None:
        queries[name].append(ControlPositionFact())
    return queries


def _skipped_collation_queries(context: Context, facts: Facts) -> FactsByHost:
    """A replica's own collation versions matter only in the databases where the primary has found some in use."""
    queries: dict[str, list[Fact[object]]] = {}
    for fact in SqlQueries(context).collations:
        if any(facts.get_or_none(fact, name) for name in context.db_names):
            for name in (each for each in context.db_names if not facts.was_queried(fact, each)):
                queries.setdefault(name, []).append(fact)
    return queries


def _adoption_queries(context: Context, facts: Facts) -> FactsByHost:
    """Return what else decides whether a cluster can be adopted, if it has data that kbpg has not recorded."""
    if not any(has_unrecorded_data(context.inventory, facts, name) for name in context.db_names):
        return {}
    required = AdoptionCheck(context, facts).required_facts()
    return {
        name: [fact for fact in required if not facts.was_queried(fact, name)] for name in context.db_names
    }
