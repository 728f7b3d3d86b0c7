"""The progress of an upgrade or an import, as one line of text."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.capabilities.cdc.slots import NodeSlots
from kbpg.capabilities.migration.services.state import (
    AWAITING_STANDBY,
    COPYING,
    FOLLOWING,
    RUNNING,
    STANDBY,
    Import,
    Upgrade,
)
from kbpg.engine.facts import SqlFact
from kbpg.engine.transport.sql import Login
from kbpg.on_host.migration import IMPORT, UPGRADE
from kbpg.services.sql_facts import RowsFact


@dataclass(frozen=True)
class ImportProgress:
    """`copied` is the size of the staging database in bytes, and `indexing` whether indexes are being built.

    `last_message_age` is the seconds since the source sent a message; None while the subscription is not connected.
    """

    copied: int
    indexing: bool
    running: bool
    last_message_age: float | None


@dataclass(frozen=True)
class ImportProgressFact(SqlFact[ImportProgress]):
    login: Login
    live = True
    query = f"""
select coalesce((select pg_database_size(oid) from pg_catalog.pg_database where datname = '{IMPORT}'), 0),
       exists (select from pg_catalog.pg_stat_progress_create_index where datname = '{IMPORT}'),
       exists (select from pg_catalog.pg_stat_activity where application_name = 'kbpg migration'),
       (select extract(epoch from clock_timestamp() - last_msg_receipt_time)::float8
          from pg_catalog.pg_stat_subscription where subname = '{IMPORT}' and received_lsn is not null limit 1)
"""  # noqa: S608 (constants)

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> ImportProgress:
        return ImportProgress(*rows[0])


def restarting_workers_fact(login: Login) -> RowsFact:
    """Return the fact that lists the upgrade's slots whose subscriber has just connected, and soon leaves again.

    A worker that cannot apply a change reconnects twice a second, so its slot often looks active.
    """
    query = f"""
with young as materialized (
  select slot_name, active_pid from pg_catalog.pg_replication_slots left join pg_catalog.pg_stat_replication
      on pid = active_pid
   where starts_with(slot_name, '{UPGRADE}') and not pg_is_in_recovery()
     and coalesce(backend_start > now() - interval '5 s', true)
), waited as materialized (select pg_sleep(1) from young limit 1)
select slot_name::text from young where case when exists (select from waited) then not exists (
  select from pg_catalog.pg_replication_slots later where later.active_pid = young.active_pid) end
"""  # noqa: S608 (a constant)
    return RowsFact(login, "restarting workers", query, live=True)


def _megabytes(size: int) -> str:
    return f"{size >> 20:,} MB"


def import_problem(state: Import, found: ImportProgress) -> str:
    """Return why the import makes no progress, or ""."""
    if state.phase == FOLLOWING and not state.offline:
        return "" if found.last_message_age is not None else "the subscription is not receiving changes"
    return "" if found.running else f"kbpg import was interrupted while {state.phase}"


def describe_import(state: Import, found: ImportProgress | None) -> str:
    doing = state.phase
    if found and (problem := import_problem(state, found)) and state.phase != COPYING:
        doing = problem
    elif found and state.phase == COPYING:
        doing = (
            f"{'building indexes' if found.indexing else 'copying'}, {_megabytes(found.copied)} of about "
            f"{_megabytes(state.size)}"
        )
    elif found and state.phase == FOLLOWING and not state.offline:
        doing = f"following, last message {found.last_message_age:.0f} s ago"
    return f"import of {state.source_name}: {doing}"


def upgrade_problem(state: Upgrade, found: NodeSlots) -> str:
    """Return why the other cluster is not following the serving one, whose slots are `found`, or ""."""
    names = state.slots(state.serving).values()
    if not all(found.has_valid(name) for name in names):
        return "has missed changes"
    return "" if all(found.slots[name].active for name in names) else "is not following"


def describe_upgrade(state: Upgrade, found: NodeSlots | None) -> str:
    other = f"{state.other_side.major} on {', '.join(state.other_side.hosts) or 'no host'}"
    if state.role == STANDBY:
        doing = f"{state.phase} at the other site; this one has {state.old.major}"
    elif state.phase == AWAITING_STANDBY:
        doing = state.phase
    elif state.phase != RUNNING:
        doing = f"{state.phase}; {other}"
    elif state.in_place:
        doing = f"{other} is kept for an undo"
    elif found is None:
        doing = other
    elif problem := upgrade_problem(state, found):
        doing = f"{other} {problem}"
    else:
        lag = max(found.slots[name].lag or 0 for name in state.slots(state.serving).values())
        doing = f"{other} follows, lag {_megabytes(max(lag, 0))}"
    return f"upgrade to {state.new.major}: {state.serving} serves clients; {doing}"
