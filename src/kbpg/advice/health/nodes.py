"""Reach the cluster's nodes for a survey."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial

from kbpg.advice.health.model import Connection
from kbpg.advice.health.survey import Cluster
from kbpg.cluster.replicas import find_primary
from kbpg.engine.model import Runtime
from kbpg.errors import Unreachable
from kbpg.hosts import sql

SECONDS_PER_DATABASE = 600
"""After this time the connections to a database are closed, because a frozen server enforces no timeout."""


def locate_cluster(runtime: Runtime) -> Cluster:
    """Raises `Refused` if there is no primary."""
    return Cluster(find_primary(runtime), runtime.context.topology.current, partial(connect_to_node, runtime))


def connect_to_node(
    runtime: Runtime, node: str, database: str, seconds: float = SECONDS_PER_DATABASE
) -> AbstractContextManager[Connection]:
    if node not in runtime.hosts:
        raise Unreachable(node, "the host is unreachable")
    login = runtime.context.superuser_login(database)
    return sql.connect(runtime.hosts[node], login, catalog=True, seconds=seconds)
