"""Queries of the cluster under test: its health, its rows, and whether it holds user data."""

from typing import Any

import psycopg
from psycopg.sql import SQL, Composed, Identifier

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.problem import Blocks
from kbpg.cluster.assessment.queries import AssessmentQueries
from kbpg.cluster.assessment.verdict import assess
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.wait import Poll
from kbpg.drills.observer import DrillCluster, consensus_problem, routing_problem
from kbpg.drills.soak.ledger import Row
from kbpg.drills.workload import TABLE
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport import sql
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.services.patroni import NodeFact

RECOVERY_TIMEOUT = 300.0
"""Seconds for the cluster to become healthy. A former primary may first wait for a repository that is down."""
POLL_INTERVAL = 0.5

_DATABASES = SQL(
    "select datname from pg_database where datname not in ('template0', {}) and datconnlimit <> -2 order by 1"
)
_USER_DATA = SQL("""
select c.oid::regclass::text from pg_class c
 where relkind in ('r', 'p', 'm', 'S') and relpersistence <> 't'
   and relnamespace not in ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
   and not exists (select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e')
union select 'large objects' from pg_largeobject_metadata
order by 1 limit 5
""")


def query(
    drill_cluster: DrillCluster, statement: SQL | Composed, database: str = DRILL_DATABASE
) -> list[tuple[Any, ...]]:
    """Run a statement on the primary as the superuser, and return its rows. Raises `KbpgError`."""
    primary = drill_cluster.current_primary()
    login = drill_cluster.context.superuser_login(database)
    try:
        with sql.connect(drill_cluster.links.connected_hosts[primary], login, catalog=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []
    except (OSError, psycopg.Error) as error:
        raise HostError(
            primary, f"query in database {database} failed: {sql.short_error_message(error)}"
        ) from error


def read_rows(drill_cluster: DrillCluster, schema: str = "public") -> list[Row]:
    """Return the rows of the clients' table, or of a restored copy of it. Raises `KbpgError`."""
    return query(drill_cluster, SQL("select client, n from {}").format(Identifier(schema, TABLE)))


def refuse_user_data(drill_cluster: DrillCluster) -> None:
    found = [
        f"database {database}: {', '.join(name for (name,) in names)}"
        for (database,) in query(drill_cluster, _DATABASES.format(DRILL_DATABASE), "postgres")
        if (names := query(drill_cluster, _USER_DATA, database))
    ]
    if found:
        raise Refused(
            "the cluster holds user data, and the soak test rolls back commits and rotates passwords",
            detail=found,
            hint="run it on an empty cluster; kbpg lab up creates hosts for one",
        )


def health_problem(drill_cluster: DrillCluster) -> str:
    """Return why the cluster is not healthy, or "". The cheapest check comes first."""
    try:
        _, lost = drill_cluster.links.connected_and_lost_hosts()
        for name in lost:
            drill_cluster.links.call_on_host(name, lambda host: None)
        return (
            _replication_problem(drill_cluster)
            or consensus_problem(drill_cluster)
            or routing_problem(drill_cluster)
        )
    except (HostError, NotKnown) as error:
        return str(error)


def await_healthy(drill_cluster: DrillCluster) -> None:
    """Wait until the cluster is healthy. Raises `NotConverged`."""
    for _ in Poll(RECOVERY_TIMEOUT, POLL_INTERVAL):
        if not (problem := health_problem(drill_cluster)):
            return
    raise NotConverged(f"the cluster did not recover within {RECOVERY_TIMEOUT:g} s: {problem}")


def _replication_problem(drill_cluster: DrillCluster) -> str:
    node = NodeFact(drill_cluster.context.inventory.ports.patroni)
    facts = drill_cluster.runtime.refresh_facts(dict.fromkeys(drill_cluster.context.db_names, (node,)))
    found = assess(drill_cluster.context, facts, AssessmentQueries(node))
    others = found.of_kind(rules.PATRONI_UNRESPONSIVE, rules.PATRONI_PAUSED)
    return "; ".join(map(str, [*others, *found.blocking(Blocks.OTHER_NODES)]))
