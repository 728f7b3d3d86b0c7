"""The soak event that creates, resets and drops a logical replication slot."""

from random import Random
from typing import Any

from psycopg.sql import SQL

from kbpg.common.errors import KbpgError
from kbpg.drills.hooks import DrillHooks
from kbpg.drills.soak import cluster
from kbpg.drills.soak.inventory_changes import changed_inventory
from kbpg.drills.soak.state import Event, Soak, skip_reason_without_logical_wal
from kbpg.drills.workloads.impact import Impact
from kbpg.inventory.model import Inventory

SLOT = "kbpg_soak"

_EMIT = SQL("select pg_logical_emit_message(true, {}, {})")
_PEEK = SQL(
    "select substring(data from 'content:(.*)') from pg_logical_slot_peek_changes({0}, null, null)"
    " where strpos(data, 'prefix: ' || {0} || ',') > 0"
)


def use_slot_across_switchovers(soak: Soak, random: Random) -> str:
    database = soak.drill_cluster.context.inventory.cluster.database
    with changed_inventory(soak, lambda settings: with_slot(settings, database)) as copy:
        _check_change_survives_switchover(soak, copy, database, "created")
        soak.kbpg("--inventory", copy, "slots", "reset", SLOT)
        _check_change_survives_switchover(soak, copy, database, "reset")
        soak.kbpg("slots", "drop", SLOT)
    if any(slot["name"] == SLOT for slot in soak.kbpg("slots", "list")["slots"]):
        raise KbpgError(f"slot {SLOT} still exists after it was dropped")
    return "created, reset and dropped"


def with_slot(settings: dict[str, Any], database: str) -> dict[str, Any]:
    entries = {entry["name"]: entry for entry in settings.get("databases") or ()}
    entry = entries.get(database, {"name": database})
    slots = [*(entry.get("slots") or ()), {"name": SLOT, "plugin": "test_decoding"}]
    return {**settings, "databases": list({**entries, database: {**entry, "slots": slots}}.values())}


def _check_change_survives_switchover(soak: Soak, inventory: str, database: str, message: str) -> None:
    """Raise `KbpgError` unless the new primary's slot has exactly the message that the former primary wrote."""
    cluster.await_healthy(soak.drill_cluster)
    cluster.query(soak.drill_cluster, _EMIT.format(SLOT, message), database)
    soak.kbpg("--inventory", inventory, "switchover")
    cluster.await_healthy(soak.drill_cluster)
    found = [text for (text,) in cluster.query(soak.drill_cluster, _PEEK.format(SLOT), database)]
    if found != [message]:
        raise KbpgError(f"after a switchover, slot {SLOT} has the messages {found} instead of {[message]}")


def _skip_reason_for_slots(inventory: Inventory, lab: bool) -> str:
    if not lab:
        return "it would change hot_standby_feedback, and create a slot in the application's database"
    return skip_reason_without_logical_wal(inventory)


HOOKS = DrillHooks(
    soak_events=[
        Event.without_faults(
            "logical-slot", use_slot_across_switchovers, _skip_reason_for_slots, impact=Impact.SESSIONS
        )
    ]
)
