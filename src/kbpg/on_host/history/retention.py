"""Delete periods that are too old, or that do not fit.

Age is counted in recorded periods, so that a clock that jumps ahead does not erase the history.
"""

from __future__ import annotations

import math
import sqlite3

from kbpg.common.units import DAY, HOUR, MINUTE
from kbpg.on_host.history.model import PERIOD_LENGTHS

MAX_AGE = {MINUTE: 25 * HOUR, 10 * MINUTE: 3 * DAY, HOUR: 35 * DAY}
"""Seconds by period length. Days are kept for the whole retention."""
STATEMENTS_PER_DELETE = 500

_UNUSED_STATEMENTS = """
with day as (select id from period where length = ?)
select id from statement
except select statement from usage where period in day
except select statement from wait where period in day
except select statement from lock_wait where period in day
except select blocker_statement from lock_wait where period in day
"""
# A node's last sighting before the oldest period still tells which primary the next one replaced
_DELETE_OLD_SIGHTINGS = """
delete from primary_sighting
 where at < (select max(at) from primary_sighting where at < (select min(start) from period))
"""


def periods_to_keep(length: int, keep: int) -> int:
    """This includes the current period."""
    return math.ceil(min(keep, MAX_AGE.get(length, keep)) / length) + 1


def expire(connection: sqlite3.Connection, keep: int) -> None:
    for length in PERIOD_LENGTHS:
        for _ in range(_count_periods(connection, length) - periods_to_keep(length, keep)):
            _delete_oldest(connection, length)


def shrink(connection: sqlite3.Connection, size: int) -> None:
    """Shorten the longest series first, which preserves both the latest minutes and the oldest days."""
    while database_size(connection) > size and _count_periods(connection, DAY):
        _delete_oldest(connection, max(PERIOD_LENGTHS, key=lambda length: _count_periods(connection, length)))


def database_size(connection: sqlite3.Connection) -> int:
    (size,) = connection.execute(
        "select page_count * page_size from pragma_page_count, pragma_page_size"
    ).fetchone()
    return int(size)


def _count_periods(connection: sqlite3.Connection, length: int) -> int:
    (count,) = connection.execute(
        "select count(distinct start) from period where length = ?", [length]
    ).fetchone()
    return int(count)


def _delete_oldest(connection: sqlite3.Connection, length: int) -> None:
    """Delete a period with its parts. Small transactions keep SQLite's WAL small."""
    (start,) = connection.execute("select min(start) from period where length = ?", [length]).fetchone()
    parts = "select id from period where length <= ? and start < ? order by length"
    for row in connection.execute(parts, [length, start + length]).fetchall():
        with connection:
            connection.execute("delete from period where id = ?", row)
    if length == DAY:
        _delete_unreferenced(connection)


def _delete_unreferenced(connection: sqlite3.Connection) -> None:
    with connection:
        connection.execute(_DELETE_OLD_SIGHTINGS)
    unused = connection.execute(_UNUSED_STATEMENTS, [DAY]).fetchall()
    for start in range(0, len(unused), STATEMENTS_PER_DELETE):
        with connection:
            connection.executemany(
                "delete from statement where id = ?", unused[start : start + STATEMENTS_PER_DELETE]
            )
