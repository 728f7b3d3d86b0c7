"""Pause the target's apply worker after a given commit, which PostgreSQL has no command for.

A trigger on each table makes the worker sleep before it commits a later change to that table. It sleeps only while
the agent holds an advisory lock, so replication resumes if the agent dies. The trigger writes nothing, because the
target of an upgrade is read-only by default.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from kbpg.on_host.migration.catalog import Table
from kbpg.on_host.migration.replication import subscription_id
from kbpg.on_host.migration.server import SqlConnection
from kbpg.on_host.migration.table_triggers import tables_with

TRIGGER = "kbpg_pause_apply"
PAUSE_LOCK = int.from_bytes(b"kbpg-ver")

# The LSN is in a sequence, because the worker must see it change at any isolation level.
# The origin's progress is the source's LSN of the last commit that the worker has applied.
_CREATE_FUNCTION = """
create schema if not exists {schema};
create sequence {schema}.pause_lsn minvalue 0;
create function {schema}.pause_apply() returns trigger
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  if pg_replication_origin_session_is_setup() then
    while coalesce(pg_replication_origin_session_progress(false) - '0/0', 0)
          >= (select last_value from {schema}.pause_lsn) loop
      exit when pg_try_advisory_xact_lock_shared({lock});
      perform pg_sleep(0.01);
    end loop;
  end if;
  return null;
end $$"""
_APPLIED_LSN = "select remote_lsn - '0/0' from pg_replication_origin_status where external_id = {}"
_SLEEPING_WORKER = """
select from pg_stat_subscription join pg_stat_activity using (pid) where subid = {} and wait_event = 'PgSleep'"""


@dataclass(frozen=True)
class ApplyPause:
    """`name` is that of the subscription in the `target` database, and of kbpg's schema there."""

    target: SqlConnection
    name: str

    @contextmanager
    def holding(self, tables: Sequence[Table]) -> Iterator[None]:
        """Keep the worker from changing these tables. After an error, the triggers are left to the next `remove`."""
        self.target.run(_CREATE_FUNCTION.format(schema=self.name, lock=PAUSE_LOCK))
        for table in tables:
            self._alter(
                table.name,
                f"create trigger {TRIGGER} after insert or update or delete on {table.name}"
                f" for each row execute function {self.name}.pause_apply();"
                f" alter table only {table.name} enable replica trigger {TRIGGER}",
            )
        self.target.run("select pg_advisory_lock({})", PAUSE_LOCK)
        yield
        self.target.run("select pg_advisory_unlock({})", PAUSE_LOCK)
        self.remove()

    def allow_up_to(self, commit_lsn: int) -> None:
        self.target.run("select setval({}, {})", f"{self.name}.pause_lsn", commit_lsn)

    def is_paused_after(self, commit_lsn: int) -> bool:
        """The origin advances just before a commit is visible, so the worker must be in a later transaction."""
        subscription = subscription_id(self.target, self.name)
        applied = self.target.value(_APPLIED_LSN, f"pg_{subscription}") or 0
        return applied >= commit_lsn and bool(self.target.rows(_SLEEPING_WORKER, subscription))

    def remove(self) -> None:
        for table in tables_with(self.target, TRIGGER):
            self._alter(table, f"drop trigger {TRIGGER} on {table}")
        self.target.run(f"drop function if exists {self.name}.pause_apply")
        self.target.run(f"drop sequence if exists {self.name}.pause_lsn")

    def _alter(self, table: str, statement: str) -> None:
        """The first lock waits for autovacuum, without making the worker wait too."""
        self.target.run(f"lock table only {table} in share update exclusive mode; {statement}")
