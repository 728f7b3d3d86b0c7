"""Tables with far more dead rows than autovacuum should leave, and the cause."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import psycopg

from kbpg.capabilities.advice.health.model import Database, Item
from kbpg.capabilities.advice.health.unused_indexes import format_period
from kbpg.services.sessions import SESSIONS_QUERY, Backend

MIN_DEAD_ROWS = 10_000
LONG_TRANSACTION = 60
"""Seconds. A younger transaction counts only if it began before the table's last vacuum."""
OLD_SLOT_AGE = 100_000
"""Transactions. The xmin of an active slot is always slightly behind."""
COST_LIMIT_FACTOR = 5
MAX_COST_LIMIT = 10_000

# A TOAST table without storage parameters has those of its main table
_TABLES_QUERY = """
with defaults (settings) as (
  select jsonb_object_agg(name, setting) from pg_settings where name ~ '^(auto)?vacuum')
select coalesce(main.oid, c.oid)::regclass::text, main.oid is not null, s.n_dead_tup, s.n_live_tup, threshold::bigint,
       coalesce((setting ->> 'autovacuum_enabled')::bool, true),
       coalesce(nullif(setting ->> 'autovacuum_vacuum_cost_limit', '-1'),
                setting ->> 'vacuum_cost_limit')::float8::int,
       extract(epoch from now() - greatest(s.last_vacuum, s.last_autovacuum))::float8,
       (select max(extract(epoch from now() - a.xact_start))::float8
          from pg_stat_progress_vacuum v join pg_stat_activity a using (pid)
         where v.relid = c.oid and v.datname = current_database())
  from pg_stat_all_tables s
  join pg_class c on c.oid = s.relid
  left join pg_class main on main.reltoastrelid = c.oid,
       defaults,
       lateral (select settings || coalesce(jsonb_object_agg(option_name, option_value), '{}')
                  from pg_options_to_table(coalesce(c.reloptions, main.reloptions))) effective (setting),
       least((setting ->> 'autovacuum_vacuum_threshold')::float8
               + (setting ->> 'autovacuum_vacuum_scale_factor')::float8 * greatest(c.reltuples, s.n_live_tup),
             nullif((setting ->> 'autovacuum_vacuum_max_threshold')::float8, -1)) threshold
 where c.oid >= 16384 and c.relkind <> 'p' and c.relpersistence <> 't'
   and s.n_dead_tup >= greatest(%s, least(2 * threshold, s.n_live_tup))
 order by s.n_dead_tup desc
"""
_ALL_WORKERS_BUSY_QUERY = """
select count(*) >= current_setting('autovacuum_max_workers')::int
  from pg_stat_activity where backend_type = 'autovacuum worker'
"""
_OTHER_HOLDERS_QUERY = """
select 'prepared transaction ' || quote_literal(gid) || ' in ' || database,
       age(transaction), extract(epoch from now() - prepared)::float8
  from pg_prepared_xacts
union all
select case when active then '' else 'inactive ' end || 'replication slot ' || slot_name, age(xmin), 'infinity'
  from pg_replication_slots where age(xmin) > case when active then %s else 0 end
"""


@dataclass(frozen=True)
class _Table:
    name: str
    is_toast: bool
    dead_rows: int
    live_rows: int
    threshold: int
    is_enabled: bool
    cost_limit: int
    seconds_since_vacuum: float | None
    seconds_in_vacuum: float | None


@dataclass(frozen=True)
class _Holder:
    """What has held back the xmin horizon for `seconds`, by `age` transactions."""

    description: str
    age: int
    seconds: float


@dataclass(frozen=True)
class _Cause:
    text: str
    sql: Sequence[str] = ()


def find_vacuum_backlogs(database: Database) -> Iterator[Item]:
    tables = [_Table(*row) for row in database.primary.execute(_TABLES_QUERY, [MIN_DEAD_ROWS])]
    if not tables:
        return
    holders = sorted(_read_holders(database), key=lambda each: -each.age)
    for table in tables:
        causes = [*_horizon_causes(table, holders), *_configuration_causes(database, table)]
        causes = causes or [_capacity_cause(database, table)]
        subject = "its TOAST table" if table.is_toast else "it"
        since_vacuum = table.seconds_since_vacuum
        last_vacuum = "none on this primary" if since_vacuum is None else f"{format_period(since_vacuum)} ago"
        yield Item(
            "vacuum-backlog",
            database.name,
            table.name,
            f"{subject} has {table.dead_rows:,} dead rows and {table.live_rows:,} live ones",
            [
                f"autovacuum is due at {table.threshold:,} dead rows; last vacuum: {last_vacuum}",
                *(each.text for each in causes),
            ],
            [
                *(statement for each in causes for statement in each.sql),
                f"VACUUM (ANALYZE, TRUNCATE false) {table.name}",  # truncation takes an exclusive lock
            ],
            details={
                "dead_rows": table.dead_rows,
                "live_rows": table.live_rows,
                "threshold": table.threshold,
            },
        )


def _read_holders(database: Database) -> Iterator[_Holder]:
    for node in database.nodes:
        with suppress(psycopg.OperationalError):  # the slot of a lost replica is listed below
            yield from _read_sessions(database, node)
    for row in database.primary.execute(_OTHER_HOLDERS_QUERY, [OLD_SLOT_AGE]):
        yield _Holder(*row)


def _read_sessions(database: Database, node: str) -> Iterator[_Holder]:
    """A snapshot counts in its own database. With a replica's feedback it counts in all, as a transaction ID does."""
    connection = database.nodes[node]
    is_replica = connection is not database.primary
    if is_replica and connection.execute("show hot_standby_feedback").fetchone() != ("on",):
        return
    for row in connection.execute(SESSIONS_QUERY):
        session = Backend(*row)
        snapshot_counts = is_replica or session.database == database.name
        if age := max(session.xid_age, session.xmin_age if snapshot_counts else 0):
            yield _Holder(f"{session} on {node}", age, session.open_seconds)


def _horizon_causes(table: _Table, holders: Sequence[_Holder]) -> Iterator[_Cause]:
    min_seconds = min(table.seconds_since_vacuum or LONG_TRANSACTION, LONG_TRANSACTION)
    lasting = [each for each in holders if each.seconds >= min_seconds]
    for holder in lasting[:3]:
        yield _Cause(f"{holder.description} holds back the xmin horizon, at an age of {holder.age:,}")
    if lasting:
        yield _Cause("VACUUM cannot remove rows that were deleted since then, so resolve that first")


def _configuration_causes(database: Database, table: _Table) -> Iterator[_Cause]:
    if database.primary.execute("show autovacuum").fetchone() != ("on",):
        yield _Cause("autovacuum is turned off in the server's configuration")
    if not table.is_enabled:
        reset = f"ALTER TABLE {table.name} RESET (autovacuum_enabled, toast.autovacuum_enabled)"
        yield _Cause("autovacuum is turned off for this table", [reset])
    if table.dead_rows <= table.threshold:
        yield _Cause("autovacuum_vacuum_threshold or autovacuum_vacuum_scale_factor is too high")


def _capacity_cause(database: Database, table: _Table) -> _Cause:
    [(all_are_busy,)] = database.primary.execute(_ALL_WORKERS_BUSY_QUERY)
    if table.seconds_in_vacuum is not None:
        parameter = "toast.autovacuum_vacuum_cost_limit" if table.is_toast else "autovacuum_vacuum_cost_limit"
        limit = min(COST_LIMIT_FACTOR * table.cost_limit, MAX_COST_LIMIT)
        return _Cause(
            f"a vacuum has been running for {format_period(table.seconds_in_vacuum)}; "
            f"autovacuum is throttled by a cost limit of {table.cost_limit}",
            [f"ALTER TABLE {table.name} SET ({parameter} = {limit})"],
        )
    if all_are_busy:
        return _Cause("all autovacuum workers are busy: raise autovacuum_vacuum_cost_limit, which they share")
    return _Cause("nothing prevents autovacuum now; after a recent bulk change, it will start by itself")
