"""Read the workload from pg_stat_statements, and from the query history, which outlasts a failover."""

import re
from collections.abc import Iterable
from datetime import timedelta

from kbpg.capabilities.advice.health.model import Connection
from kbpg.capabilities.advice.services.workload import NO_HISTORY, RecordedWorkload, Statement
from kbpg.capabilities.history.own_statements import is_internal
from kbpg.capabilities.history.reader import HistoryUnavailable, open_history
from kbpg.capabilities.history.statements import EXTENSION_SCHEMA_SQL
from kbpg.common.errors import HostError
from kbpg.common.time_range import RequestedRange
from kbpg.engine.model import Runtime
from kbpg.on_host.history import model
from kbpg.on_host.history.scrub import MAX_LENGTH

DEFAULT_RANGE = timedelta(days=7)

_STATEMENTS_QUERY = """
select r.rolname, d.datname, s.queryid, left(s.query, {length}),
       s.calls, s.total_exec_time / 1000, s.rows, s.shared_blks_hit, s.shared_blks_read
  from {schema}.pg_stat_statements s
  join pg_roles r on r.oid = s.userid
  join pg_database d on d.oid = s.dbid
"""
_READS_ROWS = re.compile(
    r"(?:[\s(]|--[^\n]*|/\*.*?\*/)*+(?:select|with|update|delete|merge|insert\b.*\bselect)\b",
    re.IGNORECASE | re.DOTALL,
)
_KEY_CHECK_SUFFIX = " FOR KEY SHARE OF x"
"""A deferred foreign key check runs as the table's owner. A superuser's would be taken for a catalog query."""


def read_recorded_workload(
    runtime: Runtime, time_range: RequestedRange, *, exclusive: bool
) -> RecordedWorkload:
    """Raises `HistoryUnavailable` or `HostError` only if the history is to be the `exclusive` source."""
    context = runtime.context
    if context.inventory.query_history is None and not exclusive:
        return NO_HISTORY
    seconds = model.TimeRange(int(time_range.since.timestamp()), int(time_range.until.timestamp()))
    try:
        history = open_history(context, runtime.hosts)
        totals = history.statements(seconds)
    except (HistoryUnavailable, HostError) as error:
        if exclusive:
            raise
        return RecordedWorkload(problems=[f"only pg_stat_statements was used: {error.message}"])
    problems = [
        f"could not read the query history on {host}: {why}" for host, why in history.unavailable.items()
    ]
    if exclusive and not totals:
        problems.append(f"the query history has no statements from {time_range}")
    return RecordedWorkload(_select_statements(totals, context.credentials.superuser), problems, exclusive)


def read_statements(connection: Connection, node: str) -> list[Statement]:
    """Return a node's statements of all databases. `connection` is to the database `postgres`."""
    # Without the extension, the query fails with PostgreSQL's message
    (schema,) = connection.execute(EXTENSION_SCHEMA_SQL).fetchone() or ("public",)
    query = _STATEMENTS_QUERY.format(schema=schema, length=MAX_LENGTH + 1)
    totals = [
        model.StatementTotal(node, model.Statement(role, database, queryid, text), model.Usage(*counters))
        for role, database, queryid, text, *counters in connection.execute(query)
    ]
    return _select_statements(totals, superuser=connection.info.user)


def _select_statements(totals: Iterable[model.StatementTotal], superuser: str) -> list[Statement]:
    """Return the applications' statements that can use an index."""
    selected = []
    for total in totals:
        statement = total.statement
        if statement.queryid is None or statement.text is None or not total.usage.calls:
            continue
        if is_internal(statement, superuser) and not statement.text.endswith(_KEY_CHECK_SUFFIX):
            continue
        if not _READS_ROWS.match(statement.text):
            continue
        selected.append(
            Statement(
                database=statement.database,
                role=statement.role,
                queryid=statement.queryid,
                text=statement.text,
                calls=total.usage.calls,
                seconds=total.usage.total_seconds,
                rows=total.usage.rows,
                pages=total.usage.blocks_hit + total.usage.blocks_read,
                nodes=(total.node,),
            )
        )
    return selected
