"""Analyze the tables once after a promotion, so that autovacuum knows their dead rows again.

PostgreSQL does not replicate these counters. Nothing is stored here: a table is due if it was last analyzed before
the current timeline began. Like autovacuum, ANALYZE is throttled, and is cancelled if it blocks another session.
"""

from __future__ import annotations

import logging
import math
import time
from datetime import datetime

from kbpg.on_host.node.adapter.node import PRIMARY_ROLES, Node, Rows
from kbpg.on_host.node.threads import repeat

START_DELAY = 20.0
"""Seconds for clients to reconnect first. The delay doubles after each pass that leaves a table out."""
MAX_DELAY = 3600.0
MIN_TABLE_SIZE = 1 << 20
"""Bytes. A smaller table cannot waste much space, and soon reaches autovacuum's threshold again."""
APPLICATION_NAME = "kbpg_analyze"
SESSION_SETTINGS = {
    "application_name": APPLICATION_NAME,
    "role": "none",  # the owner of a database can set another default role
    "statement_timeout": "0",
    "lock_timeout": "100ms",  # after `deadlock_timeout`, it would cancel a running autovacuum
    "vacuum_cost_delay": "10ms",
    "synchronous_commit": "local",
    "client_encoding": "UTF8",
}

PROMOTION_TIME = """
select (pg_stat_file('pg_wal/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history', true)).modification
 where not pg_is_in_recovery() and current_setting('autovacuum')::bool
"""
DATABASES = "select datname from pg_database where datallowconn and datconnlimit <> -2"
"""An interrupted DROP DATABASE leaves a limit of -2."""
DUE_TABLES = """
select oid::regclass::text
  from pg_class
 where relkind in ('r', 'm') and relpersistence = 'p' and oid <> 'pg_statistic'::regclass
   and greatest(pg_stat_get_last_analyze_time(oid), pg_stat_get_last_autoanalyze_time(oid), '-infinity') < %s
   and (pg_stat_file(pg_relation_filepath(oid), true)).size >= %s
   and coalesce((select option_value::bool from pg_options_to_table(reloptions)
                  where option_name = 'autovacuum_enabled'), true)
 order by relpages - relallvisible desc
"""
"""Unlike pg_relation_size(), this locks no table."""
CANCEL_IF_BLOCKING = """
select pg_cancel_backend(own.pid)
  from pg_stat_get_activity(null) own
 where own.application_name = %s
   and exists (select from pg_locks other
                where (not other.granted and other.locktype in ('relation', 'virtualxid')
                       and own.pid = any(pg_blocking_pids(other.pid)))
                   or (other.classid = 'pg_database'::regclass and other.objid = own.datid
                       and other.mode in ('ShareLock', 'AccessExclusiveLock')))
"""
"""A session that copies, renames or drops a database locks it, and fails unless all others leave within 5 s."""

logger = logging.getLogger("kbpg")


class TableStatistics:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._postgres = node.postgres
        self._timeline: int | None = None
        self._delay = START_DELAY
        self._next_pass = math.inf
        self._is_analyzing = False

    def start(self) -> None:
        repeat(5.0, self.analyze_if_due)
        repeat(0.5, self.cancel_if_blocking)

    def analyze_if_due(self) -> None:
        timeline = self._node.store.leader_timeline if self._may_work else None
        if timeline is None:
            return
        if timeline != self._timeline:
            self._timeline = timeline
            self._schedule_pass(START_DELAY)
        if time.monotonic() < self._next_pass:
            return
        if self._analyze_databases():
            self._next_pass = math.inf
        else:
            self._schedule_pass(min(2 * self._delay, MAX_DELAY))

    def cancel_if_blocking(self) -> None:
        if self._is_analyzing:
            self._postgres.query_from_thread(CANCEL_IF_BLOCKING, APPLICATION_NAME)

    def _schedule_pass(self, delay: float) -> None:
        self._delay = delay
        self._next_pass = time.monotonic() + delay

    @property
    def _may_work(self) -> bool:
        return self._postgres.is_running and self._postgres.role in PRIMARY_ROLES and not self._node.is_paused

    def _analyze_databases(self) -> bool:
        """Return whether no table is left."""
        rows = self._run("postgres", PROMOTION_TIME)
        if not rows:
            return False
        promoted_at = rows[0][0]
        if promoted_at is None:  # the first timeline
            return True
        databases = self._run("postgres", DATABASES)
        if databases is None:
            return False
        results = [self._analyze_database(name, promoted_at) for (name,) in databases]
        return all(results)

    def _analyze_database(self, database: str, promoted_at: datetime) -> bool:
        """Return whether no table is left."""
        tables = self._run(database, DUE_TABLES, promoted_at, MIN_TABLE_SIZE)
        if tables is None:
            return False
        if tables:
            logger.info("analyzing %d tables in database %s after the promotion", len(tables), database)
        results = [self._run(database, f"ANALYZE {table}") for (table,) in tables]
        return None not in results

    def _run(self, database: str, statement: str, *parameters: object) -> Rows | None:
        """Return None on failure. Each statement has its own session, so a cancelled one leaves the database."""
        if not self._may_work:
            return None
        self._is_analyzing = True
        try:
            return self._postgres.query_in_new_session(database, SESSION_SETTINGS, statement, *parameters)
        except Exception as error:  # noqa: BLE001 (one table must not keep the others from being analyzed)
            # The message may quote a row. PostgreSQL's log has it, with the statement
            logger.info("postponing an ANALYZE in database %s: %s", database, type(error).__name__)
            return None
        finally:
            self._is_analyzing = False
