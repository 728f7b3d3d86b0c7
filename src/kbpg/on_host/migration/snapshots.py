"""Take snapshots of the source and the target that have the same commits, without blocking the source's writers.

A new logical slot exports a snapshot with exactly the commits before its LSN. The target's apply worker is paused
after the last of these commits, while the target's snapshot is taken.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager

import psycopg

from kbpg.common.meter import REPORT_INTERVAL, format_estimate
from kbpg.on_host.migration.apply_pause import ApplyPause
from kbpg.on_host.migration.catalog import Table
from kbpg.on_host.migration.replication import STALL_TIMEOUT, Link, create_slot, subscription_id
from kbpg.on_host.migration.server import Server, SqlConnection
from kbpg.on_host.protocol import AgentError, report_progress

# PostgreSQL 13 and 14 also send transactions without a change, which the target does not record
_LAST_COMMIT = """
select coalesce(max(commit_lsn), 0)::bigint from (
  select max(lsn - '0/0') as commit_lsn
    from pg_logical_slot_peek_binary_changes({}, {}, null, 'proto_version', '1', 'publication_names', {})
   group by xid having bool_or(chr(get_byte(data, 0)) in ('I', 'U', 'D', 'T'))
) transactions"""


@contextmanager
def matching_snapshots(
    link: Link, database: str, tables: Sequence[Table]
) -> Iterator[Sequence[SqlConnection]]:
    """Yield a session on the source and one on the target, which see the same commits to these tables."""
    control = link.target.database(link.databases[database])
    pause = ApplyPause(control, link.name)
    followed_slot = control.value(
        "select subslotname from pg_subscription where oid = {}", subscription_id(control, link.name)
    )
    source = link.source.open(database)
    target = link.target.open(control.database)
    with closing(source.connection), closing(target.connection):
        link.catch_up()
        with pause.holding(tables):
            snapshot_lsn = _begin_at_new_slot(link.source, source)
            commit_lsn = _last_pending_commit(link, database, followed_slot, snapshot_lsn)
            pause.allow_up_to(commit_lsn)
            link.catch_up(unless=lambda: pause.is_paused_after(commit_lsn))
            target.run("begin isolation level repeatable read; select")
        yield source, target


def _begin_at_new_slot(server: Server, session: SqlConnection) -> str:
    """Begin a transaction with the snapshot of a temporary slot, and return its LSN."""
    with closing(server.connect(session.database, replication="database")) as connection:
        sender = connection.info.backend_pid
        slot = f"kbpg_verify_{sender}"
        pool = ThreadPoolExecutor(1)
        creation = pool.submit(create_slot, connection, slot, "TEMPORARY", lock_timeout=STALL_TIMEOUT)
        pool.shutdown(wait=False)
        while wait([creation], REPORT_INTERVAL).not_done:
            for pid in server.main.value("select pg_blocking_pids({})", sender):
                transaction = f"the transaction of process {pid}" if pid else "a prepared transaction"
                report_progress(f"waiting for {transaction} on the source to end")
        try:
            lsn, snapshot = creation.result()
        except psycopg.errors.LockNotAvailable as error:
            raise AgentError(
                f"could not compare the rows: a write transaction on the source has been open for "
                f"{format_estimate(STALL_TIMEOUT)}",
                hint="run the same command again once it has ended",
            ) from error
        except psycopg.errors.ConfigurationLimitExceeded as error:
            raise AgentError(
                "could not compare the rows: the source has no free replication slot",
                hint="drop an unused slot or raise max_replication_slots, or add --skip-checksums",
            ) from error
        session.run("begin isolation level repeatable read; set transaction snapshot {}", snapshot)
        connection.execute(f"DROP_REPLICATION_SLOT {slot}")
    return lsn


def _last_pending_commit(link: Link, database: str, followed_slot: str, before_lsn: str) -> int:
    """Return the LSN of the last replicated commit before this LSN, or 0 if the target has confirmed them all."""
    session = link.source.open(database)
    with closing(session.connection):
        copy = f"kbpg_verify_{session.connection.info.backend_pid}"
        session.run("select pg_copy_logical_replication_slot({}, {}, temporary => true)", followed_slot, copy)
        commit_lsn: int = session.value(_LAST_COMMIT, copy, before_lsn, link.name)
        session.run("select pg_drop_replication_slot({})", copy)
    return commit_lsn
