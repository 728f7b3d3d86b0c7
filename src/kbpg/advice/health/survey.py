"""Run the sources of advice in each database."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass

import psycopg

from kbpg.advice.health.model import Connection, Database, Item, Note, Report, Source
from kbpg.advice.services.planner import Planner
from kbpg.advice.services.workload import add_up, read_statements
from kbpg.hosts.sql import short_error_message


@dataclass(frozen=True)
class Cluster:
    """The nodes to examine. `connect` opens a superuser's autocommit connection to a node and a database."""

    primary: str
    nodes: Sequence[str]
    connect: Callable[[str, str], AbstractContextManager[Connection]]


def survey(cluster: Cluster, sources: Sequence[Source], databases: Sequence[str]) -> Report:
    report = Report()
    statements = []
    for node in cluster.nodes:
        with _connect(cluster, node, "postgres") as connection:
            statements += read_statements(connection, node)
    for name in databases:
        with ExitStack() as stack:
            nodes = {node: stack.enter_context(_connect(cluster, node, name)) for node in cluster.nodes}
            planner = Planner(stack.enter_context(_connect(cluster, cluster.primary, name)))
            workload = []
            for statement in add_up(each for each in statements if each.database == name):
                try:
                    workload.append(planner.plan(statement))
                except psycopg.Error as error:
                    report.notes.append(Note(name, short_error_message(error)))
            database = Database(name, nodes[cluster.primary], nodes, {}, workload, planner)
            for source in sources:
                for result in source.examine(database):
                    if isinstance(result, Item):
                        report.items.append(result)
                    else:
                        report.notes.append(result)
    return report


@contextmanager
def _connect(cluster: Cluster, node: str, database: str) -> Iterator[Connection]:
    with cluster.connect(node, database) as connection:
        connection.execute(
            "set pg_stat_statements.track = none; set search_path = pg_catalog, pg_temp;"
            " set default_transaction_read_only = on; set lock_timeout = '1s'"
        )
        yield connection
