"""Run the sources of advice in each database."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass, replace

import psycopg

from kbpg.capabilities.advice.health.model import Connection, Database, Item, Note, Report, Source
from kbpg.capabilities.advice.health.skipped import SkippedStatements
from kbpg.capabilities.advice.health.statements import read_statements
from kbpg.capabilities.advice.services.planner import Planner
from kbpg.capabilities.advice.services.plans import PlannedStatement
from kbpg.capabilities.advice.services.scratch import ScratchTransaction
from kbpg.capabilities.advice.services.workload import NO_HISTORY, RecordedWorkload, Statement
from kbpg.cluster.catalog import DATABASES_QUERY
from kbpg.common.errors import HostError, UsageError
from kbpg.engine.transport.sql import NO_LOGGING_SETTINGS, is_timeout, short_error_message

MAX_STATEMENTS = 500
"""Only this many are planned, in all databases together."""

_SESSION_SETTINGS = {
    "search_path": "pg_catalog, pg_temp",
    "client_encoding": "UTF8",
    "default_transaction_read_only": "on",
    "default_transaction_isolation": "read committed",
    "lock_timeout": "1s",
    "idle_session_timeout": "0",
    "pg_stat_statements.track": "none",
}
_PLANNER_SETTINGS = {**NO_LOGGING_SETTINGS, "log_min_messages": "log"}
"""Keep the temporary functions, and the errors of statements that cannot be planned, out of the server log."""
_READ_ONLY_SITE = "this site is read-only; run kbpg advise at the source"
_CONNECTION_ERRORS = (psycopg.Error, OSError, HostError)


@dataclass(frozen=True)
class Cluster:
    """The nodes to examine. `connect` opens a superuser's autocommit connection to a node and a database."""

    primary: str
    nodes: Sequence[str]
    connect: Callable[[str, str], AbstractContextManager[Connection]]


def survey(
    cluster: Cluster,
    sources: Sequence[Source],
    databases: Sequence[str],
    recorded: RecordedWorkload = NO_HISTORY,
    show_progress: Callable[[str], None] = lambda _: None,
) -> Report:
    """Examine these databases, or else all. Raises `HostError` if the primary cannot be read, and `UsageError`."""
    run = _Survey(cluster, sources)
    names = run.list_databases(databases)
    statements = run.read_workload(names, recorded)
    for number, name in enumerate(names, 1):
        show_progress(f"examining database {number} of {len(names)}")
        run.examine(name, [each for each in statements if each.database == name])
    return run.report


class _Survey:
    def __init__(self, cluster: Cluster, sources: Sequence[Source]) -> None:
        self._cluster = cluster
        self._sources = sources
        self._unresponsive: set[str] = set()
        self.report = Report()

    def list_databases(self, selected: Sequence[str]) -> list[str]:
        primary = self._cluster.primary
        try:
            with self._connect(primary, "postgres") as connection:
                existing = [name for (name,) in connection.execute(DATABASES_QUERY)]
        except _CONNECTION_ERRORS as error:
            raise HostError(primary, _reason(error), hint="kbpg diagnose") from error
        for name in selected:
            if name not in existing:
                raise UsageError(
                    f"--database: no database {name}", hint=f"the cluster has {', '.join(existing)}"
                )
        return [name for name in existing if name in selected or not selected]

    def read_workload(self, databases: Sequence[str], recorded: RecordedWorkload) -> list[Statement]:
        for problem in recorded.problems:
            self._note(None, problem)
        live = [] if recorded.is_exclusive else self._read_live_statements()
        statements = [each for each in recorded.merged_with(live) if each.database in databases]
        self.report.statements = len(statements)
        if omitted := statements[MAX_STATEMENTS:]:
            seconds = sum(each.seconds for each in omitted)
            self._note(
                None,
                f"only the {MAX_STATEMENTS} most time-consuming statements were considered; "
                f"the others took {seconds:,.1f} s in total",
            )
        return [each.without_literals() for each in statements[:MAX_STATEMENTS]]

    def examine(self, name: str, statements: Sequence[Statement]) -> None:
        try:
            with self._open_database(name) as database:
                workload = self._plan(database, statements)
                for source in self._sources:
                    database.planner.transaction.roll_back()
                    self._run(source, replace(database, workload=workload))
                database.primary.execute("select")  # raises if the sources failed for lack of a primary
            self.report.databases.append(name)
        except _CONNECTION_ERRORS as error:
            self.report.failed_databases.append(name)
            self._note(name, f"could not examine the database on {self._cluster.primary}: {_reason(error)}")

    def _read_live_statements(self) -> list[Statement]:
        statements = []
        for node in self._cluster.nodes:
            try:
                with self._connect(node, "postgres") as connection:
                    statements += read_statements(connection, node)
            except _CONNECTION_ERRORS as error:
                self._note(None, f"could not read pg_stat_statements on {node}: {_reason(error)}")
        return statements

    @contextmanager
    def _open_database(self, name: str) -> Iterator[Database]:
        primary = self._cluster.primary
        with ExitStack() as stack:
            planning = stack.enter_context(self._connect(primary, name))
            _configure(planning, _PLANNER_SETTINGS)
            nodes = {}
            unread_nodes = {}
            for node in self._cluster.nodes:
                try:
                    nodes[node] = stack.enter_context(self._connect(node, name))
                except _CONNECTION_ERRORS as error:
                    if node == primary:
                        raise
                    unread_nodes[node] = _reason(error)
            yield Database(
                name, nodes[primary], nodes, unread_nodes, (), Planner(ScratchTransaction(planning))
            )

    def _plan(self, database: Database, statements: Sequence[Statement]) -> list[PlannedStatement]:
        skipped = SkippedStatements(database.name, "could not be planned")
        workload = []
        for statement in statements:
            if database.is_at_standby_site:
                skipped.add(statement, _READ_ONLY_SITE)
            elif statement.is_truncated:
                skipped.add(statement, "the text is too long")
            else:
                try:
                    workload.append(database.planner.plan(statement))
                except psycopg.Error as error:
                    skipped.add_error(statement, error)
        self.report.notes += skipped.notes()
        self.report.planned_statements += len(workload)
        return workload

    def _run(self, source: Source, database: Database) -> None:
        try:
            if source.needs_primary and database.is_at_standby_site:
                self._note(database.name, f"{source.subject}: {_READ_ONLY_SITE}")
                return
            for result in source.examine(database):
                if isinstance(result, Item):
                    self.report.items.append(result)
                else:
                    self.report.notes.append(result)
        except psycopg.Error as error:
            self._note(database.name, f"could not check {source.subject}: {_reason(error)}")

    @contextmanager
    def _connect(self, node: str, database: str) -> Iterator[Connection]:
        """A node that has timed out is not tried again for each further database."""
        if node in self._unresponsive:
            raise HostError(node, "the node is unresponsive")
        started = time.monotonic()
        with ExitStack() as stack:
            try:
                connection = stack.enter_context(self._cluster.connect(node, database))
            except _CONNECTION_ERRORS as error:
                if is_timeout(error, time.monotonic() - started):
                    self._unresponsive.add(node)
                raise
            with closing(connection):  # psycopg would otherwise commit an open transaction
                _configure(connection, _SESSION_SETTINGS)
                yield connection

    def _note(self, database: str | None, text: str) -> None:
        self.report.notes.append(Note(database, text))


def _configure(connection: Connection, settings: dict[str, str]) -> None:
    calls = ", ".join(["pg_catalog.set_config(%s, %s, false)"] * len(settings))
    connection.execute(f"select {calls}", [word for setting in settings.items() for word in setting])


def _reason(error: Exception) -> str:
    return error.reason if isinstance(error, HostError) else short_error_message(error)
