"""Run sources of advice against local servers."""

from kbpg.capabilities.advice.health.model import Source
from kbpg.capabilities.advice.health.survey import Cluster, survey

SERVER_OPTIONS = "-c shared_preload_libraries=pg_stat_statements -c random_page_cost=1.1 -c jit=off"


def cluster_of(*servers):
    """The servers are named db-1, db-2 and so on. The first is the primary."""
    nodes = {f"db-{number}": server for number, server in enumerate(servers, 1)}
    return Cluster("db-1", list(nodes), lambda node, database: nodes[node].connect("admin", database))


def advise(examine, *servers):
    return survey(cluster_of(*servers), [Source("the subject", examine)], ["app"])
