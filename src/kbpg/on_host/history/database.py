"""The SQLite file of one host."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from kbpg.on_host.protocol import AgentError, describe_error

BUSY_TIMEOUT = 20.0

_SCHEMA = """
pragma auto_vacuum = full;
pragma journal_mode = wal;
pragma journal_size_limit = 4194304;
pragma synchronous = normal;
pragma foreign_keys = on;
pragma temp_store = memory;

begin;
create table if not exists period (
    id integer primary key autoincrement, node text, start integer, length integer, recorded_seconds integer,
    unique (length, start, node)
);
-- The identity is the queryid, or else the text. A text from a sample may be cut short, and is not final.
create table if not exists statement (
    id integer primary key, role text, database text, identity, queryid integer,
    has_final_text integer default false, text text,
    unique (identity, role, database)
);
create table if not exists usage (
    period integer references period on delete cascade, statement integer,
    calls integer, microseconds integer, rows integer,
    blocks_hit integer, blocks_read integer, temporary_bytes integer,
    primary key (period, statement)
) without rowid;
create table if not exists wait (
    period integer references period on delete cascade, statement integer,
    wait_type text, wait_event text, seconds integer,
    primary key (period, statement, wait_type, wait_event)
) without rowid;
create table if not exists lock_wait (
    period integer references period on delete cascade, statement integer,
    blocker_statement integer, pid integer, application text, state text,
    since integer, until integer, seconds integer,
    primary key (period, statement, blocker_statement, pid, application, state)
) without rowid;
create table if not exists eviction (period integer primary key references period on delete cascade, count integer);
create table if not exists primary_sighting (at integer, node text);
commit;
"""


def open_for_writing(path: Path) -> sqlite3.Connection:
    if not path.exists():
        for suffix in ("-wal", "-shm"):
            Path(f"{path}{suffix}").unlink(missing_ok=True)
    connection = sqlite3.connect(path, timeout=BUSY_TIMEOUT, check_same_thread=False)
    try:
        connection.executescript(_SCHEMA)
    except sqlite3.Error:
        connection.close()
        raise
    return connection


@contextmanager
def open_for_reading(path: Path) -> Iterator[sqlite3.Connection]:
    """All queries see the same snapshot. Raises `AgentError`."""
    uri = f"{path.as_uri()}?mode=ro"
    with handling_errors(path), closing(sqlite3.connect(uri, timeout=BUSY_TIMEOUT, uri=True)) as connection:
        connection.execute("pragma temp_store = memory")
        connection.execute("begin")
        yield connection


@contextmanager
def handling_errors(path: Path) -> Iterator[None]:
    """Convert errors to `AgentError`. A damaged file is removed, and the collector then starts a new one."""
    try:
        yield
    except (sqlite3.Error, OSError) as error:
        if getattr(error, "sqlite_errorname", "").startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
            path.unlink(missing_ok=True)
            hint = "run the command again to read the copies on other hosts"
            raise AgentError("the history file was damaged, and has been discarded", hint=hint) from error
        raise AgentError(
            f"could not use the history file: {describe_error(error, (sqlite3.Error,))}"
        ) from error
