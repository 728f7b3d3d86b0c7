"""Health checks for counters that run out: transaction IDs, multixact IDs and sequences."""

from collections.abc import Iterator
from typing import NamedTuple

from kbpg.engine.model import CLUSTER
from kbpg.health.check import NO_SINGLE_PRIMARY, Check, Observation
from kbpg.health.checks.replication import drop_slot_sql
from kbpg.health.checks.sessions import (
    prepared_on,
    sessions_on,
)
from kbpg.health.finding import Severity
from kbpg.health.incident_queries import OldTable, UsedSequence
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.cdc import member_slot_name
from kbpg.on_host.as_owner import as_owner
from kbpg.services.prepared_transactions import PREPARED_ADVICE, rollback_command
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.sessions import terminate_command
from kbpg.services.templates import sql_literal

CRITICAL_AGE, CRITICAL_FRACTION = 1_000_000_000, 0.95
MULTIXACT_SUSPECT_AGE = 1000
"""PostgreSQL does not show who needs a multixact. The oldest transaction is suspected from this age on."""
FEEDBACK_SECONDS = 11
"""A standby reports its xmin every wal_receiver_status_interval."""


class Holder(NamedTuple):
    """What keeps vacuum from freezing rows that are younger than `age`, and the command that ends that."""

    age: int
    description: str
    command: str
    advice: str = "terminating it rolls its transaction back"


def _transaction_holders(snapshot: Snapshot, host: str, table: OldTable) -> Iterator[Holder]:
    """Transactions come before snapshots, because every snapshot is as old as the oldest transaction."""
    for prepared in prepared_on(snapshot, host):
        yield Holder(prepared.age, str(prepared), rollback_command(prepared), PREPARED_ADVICE)
    for each in sorted(sessions_on(snapshot, host), key=lambda each: (-each.xid_age, -each.open_seconds)):
        xmin_age = each.xmin_age if table.is_catalog or each.database == table.database else 0
        owned_table_age = table.age if each.pid == table.owner else 0
        age = max(each.xid_age, xmin_age, owned_table_age)
        yield Holder(age, str(each), terminate_command(host, each))


def _slot_holders(snapshot: Snapshot, table: OldTable) -> Iterator[Holder]:
    """Logical slots come first, because the standbys have copies of them."""
    members = {member_slot_name(name): name for name in snapshot.context.db_names}
    rows = snapshot.on_primary(snapshot.ask.views.horizons) or ()
    for slot, logical, xmin_age, catalog_age in sorted(rows, key=lambda row: not row[1]):
        age = max(xmin_age, catalog_age if table.is_catalog else 0)
        if standby := members.get(slot):
            yield _standby_holder(snapshot, standby, age)
            continue
        drop = f"{{kbpg}} slots drop {slot}" if logical else kbpg_psql_command(drop_slot_sql(slot))
        advice = "if its consumer is still needed, start that instead: it would have to copy all data again"
        yield Holder(age, f"replication slot {slot}", f"{drop} && sleep {FEEDBACK_SECONDS}", advice)


def _standby_holder(snapshot: Snapshot, standby: str, age: int) -> Holder:
    name = f"hot_standby_feedback of {standby}"
    oldest = max(sessions_on(snapshot, standby), key=lambda each: each.xmin_age, default=None)
    if oldest and oldest.xmin_age > age / 2:
        return Holder(
            age, f"{name}, for {oldest}", f"{terminate_command(standby, oldest)} && sleep {FEEDBACK_SECONDS}"
        )
    return Holder(age, name, f"{{kbpg}} diagnose repair --host {standby}", "that replica must stream again")


def _find_holder(snapshot: Snapshot, primary: str, table: OldTable) -> Holder | None:
    holders = [*_transaction_holders(snapshot, primary, table)]
    least = MULTIXACT_SUSPECT_AGE
    if "multixact" not in table.setting:
        holders = [*holders, *_slot_holders(snapshot, table)]
        least = table.maximum
    # The ages were read one after another, so nearly equal ones count as equal
    oldest = max((each.age for each in holders), default=0)
    return next((each for each in holders if each.age >= max(least, 0.99 * oldest)), None)


def _name(table: OldTable) -> str:
    return f"{table.name} in {table.database}" if table.name else f"database {table.database}"


def check_frozen_age(snapshot: Snapshot) -> Iterator[Observation]:
    found = [
        OldTable(*row) for fact in snapshot.ask.views.old_tables for row in snapshot.on_primary(fact) or ()
    ]
    found.sort(key=lambda each: (not each.name, each.is_catalog, -each.age))
    for setting in dict.fromkeys(each.setting for each in found):
        table, *others = (each for each in found if each.setting == setting)
        holder = _find_holder(snapshot, snapshot.primary or "", table)
        unit = "multixacts" if "multixact" in setting else "transactions"
        cause = f"{holder.description} holds the horizon" if holder else "vacuum has not frozen it yet"
        commands = [holder.command] if holder else []
        if not table.owner and table.database != "template0":  # neither can be vacuumed from here
            commands.append(
                kbpg_psql_command(f"vacuum (freeze) {table.name}".strip(), database=table.database)
            )
        yield Observation(
            CLUSTER,
            f"{_name(table)} is {table.age:,} {unit} old, with {setting} {table.maximum:,}: {cause}",
            (
                *(f"also {_name(each)}: {each.age:,}" for each in others[:4]),
                *([holder.advice] if holder else []),
            ),
            " && ".join(commands),
            severity=Severity.CRITICAL if max(each.age for each in (table, *others)) > CRITICAL_AGE else None,
            subject=unit,
        )


def widen_command(sequence: UsedSequence) -> str:
    statements = ["set lock_timeout = '5s'", "set temp_file_limit = -1"]
    for table, column, owner in sequence.columns:  # the rewrite runs the table's constraints
        alter = sql_literal(f"alter table {table} alter {column} type bigint")
        statements.append(as_owner(owner, f"as {alter}"))
    limit = "maxvalue" if sequence.limit > 0 else "minvalue"
    statements.append(f"alter sequence {sequence.name} as bigint no {limit}")
    return kbpg_psql_command("; ".join(statements), database=sequence.database)


def check_sequences(snapshot: Snapshot) -> Iterator[Observation]:
    for fact in snapshot.ask.views.sequences:
        for each in (UsedSequence(*row) for row in snapshot.on_primary(fact) or ()):
            yield Observation(
                CLUSTER,
                f"{each.name} in {each.database} is at {each.value:,} of {each.limit:,} ({each.used:.0%})",
                tuple(
                    f"{table}.{column} is too narrow; changing it rewrites the table under an exclusive lock, and "
                    "fails while a view uses it"
                    for table, column, _ in each.columns
                ),
                f"{widen_command(each)} && {{kbpg}} reconnect",
                severity=Severity.CRITICAL if each.used >= CRITICAL_FRACTION else None,
                subject=f"{each.database} {each.name}",
            )


CHECKS = (
    Check(
        "freeze-overdue",
        "vacuum has not frozen old rows",
        Severity.WARNING,
        "dead rows accumulate while the horizon is held, and at an age of 2.1 billion all writes fail",
        "{kbpg} top",
        check_frozen_age,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "sequence-limit",
        "a sequence is near its limit, or that of its column",
        Severity.WARNING,
        "inserts fail once it is reached",
        "{kbpg} psql --pooled -c 'alter table TABLE alter COLUMN type bigint; alter sequence SEQUENCE as bigint'",
        check_sequences,
        explained_by=NO_SINGLE_PRIMARY,
    ),
)
