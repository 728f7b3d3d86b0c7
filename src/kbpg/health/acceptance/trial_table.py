"""The temporary table that `kbpg validate` writes to, in the application's schema."""

import secrets
import threading
from collections.abc import Callable, Mapping
from typing import Any

import psycopg
from psycopg.sql import SQL, Composed, Identifier, Literal

from kbpg.common.errors import HostError
from kbpg.engine.context import Context
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader
from kbpg.health.acceptance.attempts import AttemptFailed, describe_failure

TABLE_PREFIX = "kbpg_validate_"
VECTOR_DIMENSIONS = 16
ABANDONED_TABLE_AGE = "1 hour"
"""The age at which a table left behind by a killed `kbpg validate` is dropped by the next one."""

_CREATE_TABLE_SQL = """
create table {table} (
    id bigint generated always as identity primary key,
    through text not null,
    embedding {vector}({dimensions})
)
"""
_SCHEMAS_QUERY = """
select current_schema(), n.nspname
  from pg_catalog.pg_extension e join pg_catalog.pg_namespace n on n.oid = e.extnamespace where e.extname = 'vector'
"""
"""The application's default schema for new tables, and pgvector's schema."""
_ABANDONED_TABLES_QUERY = """
select c.relname from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
 where n.nspname = {schema} and c.relkind = 'r' and c.relname ~ {pattern}
   and pg_catalog.obj_description(c.oid, 'pg_class')::timestamptz < now() - {age}::interval
"""


class TrialTable:
    """A table that exists from its first use until `drop`.

    Thread-safe. It is created and dropped through any proxy that routes to the primary.
    """

    def __init__(self, context: Context, hosts: Mapping[str, Reader]) -> None:
        self._context = context
        self._hosts = hosts
        self.schema = self._vector = ""
        self.name = f"{TABLE_PREFIX}{secrets.token_hex(6)}"
        self.may_exist = False
        self._lock = threading.Lock()

    @property
    def qualified_name(self) -> Identifier:
        return Identifier(self.schema, self.name)

    def pgvector_identifier(self, name: str) -> Identifier:
        """Return the schema-qualified name of a pgvector object, since its schema may not be in the search path."""
        return Identifier(self._vector, name)

    @property
    def distance_operator(self) -> Composed:
        """Return pgvector's L2 distance operator, in the form that OPERATOR() takes."""
        return SQL("{}.<->").format(Identifier(self._vector))

    def ensure_created(self) -> None:
        """Create the table if it does not exist yet. Raises `AttemptFailed` if no proxy routes to the primary."""
        with self._lock:
            if not self.may_exist:
                self._run_through_any_proxy(self._create)

    def drop(self) -> None:
        """Drop the table and verify that it is gone. Raises `AttemptFailed`."""
        with self._lock:
            if self.may_exist:
                self._run_through_any_proxy(self._drop)
                self.may_exist = False

    def _create(self, connection: psycopg.Connection[Any]) -> None:
        found = connection.execute(_SCHEMAS_QUERY).fetchone()
        if found is None or found[0] is None:
            raise AttemptFailed(
                "pgvector is not installed in the database"
                if found is None
                else "no schema to create the test table in"
            )
        self.schema, self._vector = found
        pattern = Literal(f"^{TABLE_PREFIX}[0-9a-f]{{12}}$")
        abandoned = SQL(sql.PROBE_MARK + _ABANDONED_TABLES_QUERY).format(
            schema=Literal(self.schema), pattern=pattern, age=Literal(ABANDONED_TABLE_AGE)
        )
        with connection.transaction():
            for (name,) in connection.execute(abandoned).fetchall():
                connection.execute(self._drop_table_sql(name))
        # From here on the table may exist, even if the connection is lost
        self.may_exist = True
        with connection.transaction():
            create = SQL(_CREATE_TABLE_SQL).format(
                table=self.qualified_name,
                vector=self.pgvector_identifier("vector"),
                dimensions=SQL(str(VECTOR_DIMENSIONS)),
            )
            connection.execute(create)
            [(now,)] = sql.fetch_rows(connection, sql.PROBE_MARK + "select now()::text")
            connection.execute(SQL("comment on table {} is {}").format(self.qualified_name, Literal(now)))

    def _drop(self, connection: psycopg.Connection[Any]) -> None:
        connection.execute(self._drop_table_sql(self.name))
        query = SQL(sql.PROBE_MARK + "select to_regclass({})").format(
            Literal(f'"{self.schema}"."{self.name}"')
        )
        row = connection.execute(query).fetchone()
        if row is None or row[0] is not None:
            raise AttemptFailed(f"{self.schema}.{self.name} still exists")

    def _drop_table_sql(self, name: str) -> Composed:
        return SQL("drop table if exists {}").format(Identifier(self.schema, name))

    def _run_through_any_proxy(self, work: Callable[[psycopg.Connection[Any]], None]) -> None:
        """Run `work` as the application user on the first route that works: each HAProxy, then each PgBouncer."""
        reason = "no proxy is reachable"
        ports = self._context.inventory.ports
        for port in (ports.primary, ports.pgbouncer):
            for proxy in self._context.proxy_names:
                if proxy not in self._hosts:
                    continue
                try:
                    with sql.connect(
                        self._hosts[proxy], self._context.application_login(port), pooled=True
                    ) as connection:
                        work(connection)
                except psycopg.errors.DuplicateTable:
                    return
                except (OSError, psycopg.Error, HostError) as error:
                    reason = f"{proxy} port {port}: {describe_failure(error)}"
                else:
                    return
        raise AttemptFailed(reason)
