"""Publications and subscriptions between two servers, and waiting until the target has applied everything."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import chain
from typing import Any

import psycopg
from psycopg.sql import SQL, Identifier

from kbpg.common.meter import Meter, StallTimer, format_estimate
from kbpg.common.wait import Poll
from kbpg.on_host.migration import IMPORT, UPGRADE
from kbpg.on_host.migration.catalog import Table
from kbpg.on_host.migration.server import POLL_INTERVAL, Server, SqlConnection
from kbpg.on_host.migration.table_locks import run_with_lock
from kbpg.on_host.protocol import AgentError, report_progress

STALL_TIMEOUT = 3600.0
"""Seconds for which the target may receive nothing, or one transaction may delay a snapshot."""
RETRY_INTERVAL = 0.5
WORKER_TIMEOUT = 30.0
"""Seconds for an apply worker to start, also after a failover."""
MAX_WORKER_FAILURES = 30
"""A worker that fails is started again twice a second."""
TABLES_PER_STATEMENT = 200
LOOKUP_TIMEOUT = 2.0
"""Seconds after which even a long statement is past its lookup of publications."""
REMEDY = {
    UPGRADE: "kbpg upgrade resync copies the rows that differ, and resumes replication",
    IMPORT: "run kbpg import abort and start again",
}


def publish(session: SqlConnection, name: str, tables: Sequence[Table]) -> None:
    """Create the publication. Tables without a key get REPLICA IDENTITY FULL, and its comment lists them."""
    keyless = {each.name: each.identity for each in tables if not each.keyed and each.identity != "f"}
    publication = Identifier(name)
    session.run("create publication {0}; comment on publication {0} is {1}", publication, json.dumps(keyless))
    for table in keyless:
        run_with_lock(session, table, f"alter table only {table} replica identity full")
    _change_tables(session, name, "add", [each.name for each in tables])


def _change_tables(session: SqlConnection, name: str, verb: str, tables: Sequence[str]) -> None:
    for start in range(0, len(tables), TABLES_PER_STATEMENT):
        batch = ", ".join(f"only {each}" for each in tables[start : start + TABLES_PER_STATEMENT])
        session.run("alter publication {} {} table {}", Identifier(name), SQL(verb), SQL(batch))


def published_tables(session: SqlConnection, name: str) -> set[str]:
    query = (
        "select prrelid::regclass::text from pg_publication_rel, pg_publication p where p.oid = prpubid and "
        "pubname = {}"
    )
    return set(session.column(query, name))


def subscribed_tables(session: SqlConnection, name: str) -> set[str]:
    query = "select srrelid::regclass::text from pg_subscription_rel where srsubid = {} and srsubstate = 'r'"
    return set(session.column(query, subscription_id(session, name)))


def set_publishing(session: SqlConnection, name: str, on: bool) -> None:
    """A cluster publishes only while it serves clients, so that no change to the other one reaches them."""
    if session.rows("select from pg_publication where pubname = {} and pubinsert <> {}", name, on):
        actions = "insert, update, delete, truncate" if on else ""
        session.run("alter publication {} set (publish = {})", Identifier(name), actions)


def former_identities(session: SqlConnection, name: str) -> dict[str, str]:
    """Return, by table, the statement that restores the replica identity that `publish` changed."""
    query = "select obj_description(oid, 'pg_publication') from pg_publication where pubname = {}"
    return {
        table: f"alter table only {table} replica identity {'nothing' if former == 'n' else 'default'}"
        for table, former in json.loads(session.value(query, name) or "{}").items()
        if session.value("select to_regclass({})", table)
    }


def create_slot(
    connection: psycopg.Connection[Any], name: str, kind: str = "", *, lock_timeout: float = 0
) -> tuple[str, str]:
    """Return a new slot's LSN, and a snapshot at that LSN that lasts as long as this replication connection.

    This waits for the server's open write transactions, for `lock_timeout` seconds each; 0 is without a limit.
    """
    connection.execute(
        "select pg_catalog.set_config(name, '0', false) from pg_catalog.pg_settings"
        " where name ~ '^(idle_in_transaction_session|transaction|statement)_timeout$'"
    )
    connection.execute(f"set lock_timeout = {lock_timeout * 1000:.0f}")
    create = SQL(f"CREATE_REPLICATION_SLOT {{}} {kind} LOGICAL pgoutput EXPORT_SNAPSHOT").format(
        Identifier(name)
    )
    ((_, position, snapshot, _),) = connection.execute(create).fetchall()
    return position, snapshot


def unpublish(session: SqlConnection, name: str) -> None:
    """Undo `publish`. A published table without a replica identity would reject updates, hence the order."""
    if session.rows("select from pg_publication where pubname = {}", name):
        set_publishing(session, name, False)
        for table, statement in former_identities(session, name).items():
            run_with_lock(session, table, statement)
        _remove_tables(session, name)
        session.run("drop publication {}", Identifier(name))


def _remove_tables(session: SqlConnection, name: str) -> None:
    """Empty a publication, and wait for the statements that may still consult it.

    DROP PUBLICATION locks no table. An UPDATE that has just listed its table's publications would fail with "cache
    lookup failed for publication" (`RelationBuildPublicationDesc`, relcache.c).
    """
    tables = sorted(published_tables(session, name))
    _change_tables(session, name, "drop", tables)
    emptied = session.value("select clock_timestamp()")
    # Ordinary users cannot see what the sessions of other roles are doing
    earlier = (
        "select from pg_stat_activity where datname = current_database() and"
        " coalesce(backend_type = 'client backend' and state = 'active' and query_start < {}, true)"
    )
    if tables:
        session.repeat_until_no_rows(earlier, emptied, seconds=LOOKUP_TIMEOUT)


def subscription_id(session: SqlConnection, name: str) -> int | None:
    query = (
        "select s.oid from pg_subscription s, pg_database d where d.oid = subdbid and datname = "
        "current_database() and subname = {}"
    )
    found: int | None = session.value(query, name)
    return found


def subscribe(session: SqlConnection, name: str, conninfo: str, slot: str, start: str = "") -> None:
    """Follow an existing slot, from the LSN `start` if given. An existing subscription only gets `conninfo`.

    The two clusters of an upgrade follow each other, so neither sends what it has received. The source of an import
    must send that too, in case it is a subscriber.
    """
    subscription = Identifier(name)
    if subscription_id(session, name):
        session.run("alter subscription {} connection {}", subscription, conninfo)
    else:
        with session.connection.transaction():
            session.run(
                "create subscription {0} connection {1} publication {0} with (slot_name = {2}, create_slot = false,"
                " copy_data = false, enabled = false, streaming = off, origin = {3})",
                subscription,
                conninfo,
                slot,
                "none" if name == UPGRADE else "any",
            )
        enable(session, name, start)


def enable(session: SqlConnection, name: str, start: str) -> None:
    if start:
        origin = f"pg_{subscription_id(session, name)}"
        Poll(WORKER_TIMEOUT, RETRY_INTERVAL).retry(
            lambda: session.run("select pg_replication_origin_advance({}, {})", origin, start),
            psycopg.errors.ObjectInUse,  # by a worker that is exiting
        )
    session.run("alter subscription {} enable", Identifier(name))


def disable(session: SqlConnection, name: str) -> None:
    session.run("alter subscription {} disable", Identifier(name))
    workers = (
        "select pg_terminate_backend(pid) from pg_stat_subscription where subid = {} and pid is not null"
    )
    session.repeat_until_no_rows(workers, subscription_id(session, name))


def unsubscribe(session: SqlConnection, name: str) -> None:
    """Drop the subscription without contacting its source, which may be gone."""
    if subscription_id(session, name):
        for statement in (
            "alter subscription {} disable",
            "alter subscription {} set (slot_name = none)",
            "drop subscription {}",
        ):
            session.run(statement, Identifier(name))


_WORKERS = """
select count(*) filter (where received_lsn >= {0}), count(pid), sum(apply_error_count),
       max({0}::pg_lsn - received_lsn)::bigint, min(last_msg_receipt_time)
  from pg_stat_subscription s join pg_stat_subscription_stats using (subid)
 where s.subname = {1} and relid is null"""


@dataclass(frozen=True)
class _Workers:
    """The apply workers of all databases. Within a large transaction, only `last_message_at` advances."""

    caught_up: int
    running: int
    errors: int
    lag: int | None
    last_message_at: datetime | None


@dataclass(frozen=True)
class Link:
    """`target` follows `source`. `databases` maps the source's databases to the target's."""

    name: str
    source: Server
    target: Server
    databases: Mapping[str, str]
    keeps_roles: bool = True

    @property
    def pairs(self) -> list[tuple[SqlConnection, SqlConnection]]:
        return [
            (self.source.database(one), self.target.database(other)) for one, other in self.databases.items()
        ]

    def catch_up(self, *, unless: Callable[[], bool] = lambda: False) -> None:
        """Wait until the target has applied all that the source has committed, or until `unless` is true.

        A worker applies transactions in commit order, and keepalives tell it how far the source has decoded. So
        once it has received the position of a new WAL message, it has applied every earlier commit.
        """
        with self.source.main.connection.transaction():
            self.source.main.run("set local synchronous_commit = local")
            position = self.source.main.value("select pg_logical_emit_message(true, 'kbpg', 'barrier')::text")
        meter = Meter("waiting for the target to catch up", report_progress)
        stall = StallTimer(STALL_TIMEOUT)
        running_at = time.monotonic()
        failures = set[int]()
        for _ in chain(Poll(1, POLL_INTERVAL), Poll(math.inf, 0.1, over=stall.expired)):
            workers = _Workers(*self.target.main.rows(_WORKERS, position, self.name)[0])
            if workers.caught_up == len(self.databases) or unless():
                return
            if workers.running == len(self.databases):
                running_at = time.monotonic()
            failures.add(workers.errors)
            if time.monotonic() - running_at > WORKER_TIMEOUT or len(failures) > MAX_WORKER_FAILURES:
                raise AgentError(
                    "logical replication has stopped",
                    hint=f"the target's PostgreSQL log has the reason; {REMEDY[self.name]}",
                )
            stall.observe(workers.last_message_at)
            if workers.lag is not None:
                meter.update(workers.lag)
        raise AgentError(
            f"the target has applied nothing for {format_estimate(STALL_TIMEOUT)}",
            hint="pg_stat_activity on the target shows what its logical replication worker is waiting for",
        )
