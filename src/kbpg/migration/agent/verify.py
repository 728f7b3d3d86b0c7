"""Compare the rows of every table on both servers, while clients keep writing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import psycopg

from kbpg.migration.agent import UPGRADE, AgentError
from kbpg.migration.agent.catalog import Table, list_relations
from kbpg.migration.agent.replication import LOCK_TIMEOUT_MS, Link, lock_attempts
from kbpg.migration.agent.server import Session

SMALL_TABLE = 4 << 20
"""Bytes up to which a table is first compared without a lock, which suffices unless it changes meanwhile."""
TABLES_PER_QUERY = 50
APPLY_TIMEOUT = 0.2
"""Seconds for the target to catch up while a table's writers wait."""


def _checksums(sessions: Sequence[Session], tables: Sequence[Table]) -> list[list[Any]]:
    """Return, for each session, each table's number of rows and the sum of their hashes."""
    encodings = {each.connection.info.parameter_status("server_encoding") for each in sessions}
    text = "{}::text" if len(encodings) == 1 else "encode(convert_to({}::text, 'UTF8'), 'hex')"
    query = " union all ".join(
        f'select {number}, count(*), sum(hashtextextended({text.format(f"row({each.columns})")} collate "C", 0))'
        f" from only {each.name}"
        for number, each in enumerate(tables)
    )
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda session: sorted(session.rows(query)), sessions))


def _take_matching_snapshots(link: Link, locker: Session, sessions: Sequence[Session], table: Table) -> None:
    """Begin a transaction on each server in which `table` has the same rows, by blocking its writers briefly."""
    begin = "begin isolation level repeatable read; select"
    for _ in lock_attempts():
        with suppress(psycopg.errors.LockNotAvailable), locker.connection.transaction():
            locker.run(f"lock table only {table.name} in share update exclusive mode")  # cancels autovacuum
            link.catch_up()
            locker.run(
                f"set local lock_timeout = {LOCK_TIMEOUT_MS}; lock table only {table.name} in share mode"
            )
            if link.catch_up(APPLY_TIMEOUT):
                for session in sessions:
                    session.run(begin)
                return
    raise AgentError(
        f"could not compare table {table.name}: it is in a long transaction, or the target cannot keep up",
        hint="try again when there are fewer writes",
    )


def _differences(link: Link, source: str, tables: Sequence[Table]) -> Iterator[str]:
    # Sessions of their own, because `catch_up` uses the shared ones
    locker, *sessions = (
        link.source.open(source),
        link.source.open(source),
        link.target.open(link.databases[source]),
    )
    small = [each for each in tables if each.size <= SMALL_TABLE]
    unsure = [each for each in tables if each.size > SMALL_TABLE]
    for start in range(0, len(small), TABLES_PER_QUERY):
        batch = small[start : start + TABLES_PER_QUERY]
        ours, theirs = _checksums(sessions, batch)
        unsure += [table for table, one, other in zip(batch, ours, theirs, strict=True) if one != other]
    for table in unsure:
        _take_matching_snapshots(link, locker, sessions, table)
        (ours,), (theirs,) = _checksums(sessions, [table])
        for session in sessions:
            session.run("commit")
        if ours != theirs:
            yield f"table {table.name} in database {source}: {ours[1]} rows on the source, {theirs[1]} on the target"
    for session in (locker, *sessions):
        session.connection.close()


def verify_rows(link: Link) -> int:
    """Return the number of tables. Raises `AgentError` if any differs."""
    link.catch_up()
    count, differences = 0, list[str]()
    for name in link.databases:
        tables = list_relations(link.source.database(name), extensions=link.name == UPGRADE)
        count += len(tables)
        differences += _differences(link, name, tables)
    if differences:
        hint = (
            "a failover can cause this; before the cutover, run kbpg upgrade --undo and start again; "
            "after it, only kbpg upgrade --finish is possible"
        )
        raise AgentError(
            "the rows on the source and the target differ", differences, hint if link.name == UPGRADE else ""
        )
    return count


def refresh_materialized_views(link: Link) -> list[str]:
    """Refresh the target's views that differ, since they are not replicated. Return a warning for each failure."""
    warnings = []
    for source, target in link.pairs:
        for view in list_relations(source, "m"):
            with suppress(psycopg.errors.ObjectNotInPrerequisiteState):  # it has never been populated
                ours, theirs = _checksums([source, target], [view])
                if ours == theirs:
                    continue
            try:
                target.run(f'set local search_path = "$user", public; refresh materialized view {view.name}')
            except (psycopg.ProgrammingError, psycopg.DataError, psycopg.IntegrityError) as error:
                warnings.append(
                    f"could not refresh materialized view {view.name}: {error.diag.message_primary}"
                )
    return warnings
