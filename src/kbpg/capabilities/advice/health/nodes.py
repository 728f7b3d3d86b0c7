"""Reach the cluster's nodes for a survey."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Self

import psycopg

from kbpg.capabilities.advice.health.model import Connection
from kbpg.capabilities.advice.health.survey import Cluster
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import Unreachable
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql

SECONDS_PER_DATABASE = 600
"""After this time the connections to a database are closed, unless a single query may take longer."""


def locate_cluster(runtime: Runtime) -> Cluster:
    """Raises `Refused` if there is no primary."""
    return Cluster(find_primary(runtime), runtime.context.topology.current, partial(connect_to_node, runtime))


@contextmanager
def connect_to_node(
    runtime: Runtime, node: str, database: str, seconds: float = sql.SESSION_DEADLINE
) -> Iterator[Connection]:
    """The connection is closed if a query takes `seconds`, because a frozen server enforces no timeout."""
    if node not in runtime.hosts:
        raise Unreachable(node, "the host is unreachable")
    login = runtime.context.superuser_login(database)
    session_seconds = max(seconds, SECONDS_PER_DATABASE)
    with sql.connect(runtime.hosts[node], login, catalog=True, seconds=session_seconds) as connection:
        connection.cursor_factory = _cursor_with_deadline(seconds)
        yield connection


def _cursor_with_deadline(seconds: float) -> type[psycopg.Cursor[Any]]:
    class Cursor(psycopg.Cursor[Any]):
        def execute(self, *arguments: Any, **options: Any) -> Self:
            with sql.disconnect_after(self.connection, seconds):
                return super().execute(*arguments, **options)

    return Cursor
