"""Run DDL on a table that clients are using. They wait behind its lock request, so it must not wait long."""

from __future__ import annotations

import psycopg

from kbpg.common.wait import Poll
from kbpg.on_host.migration.server import SqlConnection
from kbpg.on_host.protocol import AgentError

SHORT_WAIT = 0.2
LONG_WAIT = 15.0
"""Seconds for one request, and for the short requests before it: the default of `pgbouncer.transaction_wait`."""
RETRY_INTERVAL = 0.5
ROUNDS = 4
_TRANSACTIONS = """
select virtualtransaction from pg_locks, pg_database d
 where d.oid = database and datname = current_database() and relation = {}::regclass and granted"""


def try_with_lock(session: SqlConnection, table: str, statement: str, seconds: float = SHORT_WAIT) -> bool:
    """Return whether the statement got its lock in time."""
    try:
        with session.connection.transaction():
            # This cancels autovacuum and blocks no query
            session.run(f"lock table only {table} in share update exclusive mode")
            session.run(f"set local lock_timeout = {seconds * 1000:.0f}; {statement}")
    except psycopg.errors.LockNotAvailable:
        return False
    return True


def run_with_lock(session: SqlConnection, table: str, statement: str) -> None:
    """Wait for a gap between the table's transactions. If they overlap but are short, queue behind them instead."""
    for _ in range(ROUNDS):
        earlier = set(session.column(_TRANSACTIONS, table))
        if Poll(LONG_WAIT, RETRY_INTERVAL).until(lambda: try_with_lock(session, table, statement)):
            return
        all_have_ended = earlier.isdisjoint(session.column(_TRANSACTIONS, table))
        if all_have_ended and try_with_lock(session, table, statement, LONG_WAIT):
            return
    raise AgentError(
        f"could not lock table {table}", hint="end the long transactions that use it, and try again"
    )
