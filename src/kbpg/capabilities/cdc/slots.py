"""Logical replication slots: their entries in Patroni's configuration, and their state on each node.

Patroni keeps a copy of each of its permanent slots on every replica. Unlike the others, a slot whose entry has
`TIMELINE_KEY` is created only by kbpg, so one that is lost stays missing (docs/adr/0030-logical-slots.md).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.engine.facts import SqlFact
from kbpg.engine.transport.sql import Login
from kbpg.inventory.model import Inventory

UPGRADE_SLOT_PREFIX = "kbpg_upgrade"
"""Reserved for the slots of `kbpg upgrade`, which builds on this package."""
TIMELINE_KEY = "kbpg_timeline"
"""The timeline on which kbpg created the slot; also in on_host/node/adapter/slots.py."""
NOT_CREATED_YET = 0
LOST_WITH_CLUSTER = -1
"""After disaster recovery, and at a standby site. No history has this timeline, so the slot is lost until a reset."""


@dataclass(frozen=True)
class PermanentSlot:
    """A logical slot in Patroni's configuration. `timeline` is None if kbpg does not manage it."""

    name: str
    database: str
    plugin: str
    timeline: int | None

    def config_patch(self, timeline: int) -> dict[str, Any]:
        return {"slots": {self.name: _config_entry(self.database, self.plugin, timeline)}}


def _config_entry(database: str, plugin: str, timeline: int) -> dict[str, Any]:
    return {"type": "logical", "database": database, "plugin": plugin, TIMELINE_KEY: timeline}


def lost_slots_config(inventory: Inventory) -> dict[str, Any]:
    """Return the configuration that marks the inventory's slots as lost: backups do not contain slots."""
    slots = {
        slot.name: _config_entry(database.name, slot.plugin, LOST_WITH_CLUSTER)
        for database in inventory.databases
        for slot in database.slots
    }
    return {"slots": slots} if slots else {}


def permanent_slots(config: Mapping[str, Any]) -> dict[str, PermanentSlot]:
    """Return the logical slots in Patroni's dynamic configuration, by name."""
    return {
        name: PermanentSlot(name, entry["database"], entry["plugin"], entry.get(TIMELINE_KEY))
        for name, entry in (config.get("slots") or {}).items()
        if isinstance(entry, Mapping) and entry.get("database") and entry.get("plugin")
    }


def is_upgrade_slot(name: str) -> bool:
    return name.startswith(UPGRADE_SLOT_PREFIX)


def managed_slot_names(config: Mapping[str, Any]) -> list[str]:
    return [
        name
        for name, slot in permanent_slots(config).items()
        if slot.timeline is not None and not is_upgrade_slot(name)
    ]


@dataclass(frozen=True)
class SlotState:
    """A logical slot on one node. Sizes are bytes of WAL; None if the slot is invalid or still being created.

    `lag` is what the consumer has not confirmed, and `retained` what the slot keeps on disk. `headroom` is how much
    more can be written before the slot is invalidated; it is also None if there is no limit.
    """

    name: str
    database: str
    plugin: str
    active: bool
    valid: bool
    lag: int | None
    retained: int | None
    headroom: int | None


@dataclass(frozen=True)
class NodeSlots:
    """A node's logical slots by name. `timelines` is the primary's history, ending with the current one."""

    slots: Mapping[str, SlotState]
    timelines: tuple[int, ...] = ()

    def has_valid(self, name: str) -> bool:
        return name in self.slots and self.slots[name].valid

    def merged_with(self, permanent: Mapping[str, PermanentSlot]) -> dict[str, PermanentSlot]:
        """Return Patroni's permanent slots, which may be lost, and this node's other slots as unmanaged entries."""
        own = {
            name: PermanentSlot(name, each.database, each.plugin, None) for name, each in self.slots.items()
        }
        return {**own, **permanent}

    def why_lost(self, slot: PermanentSlot) -> str:
        """On the primary: return why the slot's consumer can no longer receive every change, or ""."""
        state = self.slots.get(slot.name)
        if state is None:
            return "no longer exists" if slot.timeline else ""
        if not state.valid:
            return "has been invalidated"
        if slot.timeline and self.timelines and slot.timeline not in self.timelines:
            return "was reset on a timeline that a restore has abandoned"
        return ""


_QUERY = """
with node as (
  select case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end as lsn,
         case when not pg_is_in_recovery() then left(pg_walfile_name(pg_current_wal_lsn()), 8) end as timeline)
select timeline, (select pg_read_file('pg_wal/' || timeline || '.history', true) from node),
       slot_name::text, database::text, plugin::text, active, wal_status is distinct from 'lost',
       (lsn - confirmed_flush_lsn)::bigint, (lsn - restart_lsn)::bigint, safe_wal_size
  from node left join pg_catalog.pg_replication_slots on slot_type = 'logical' and not temporary
 order by slot_name
"""


@dataclass(frozen=True)
class SlotsFact(SqlFact[NodeSlots]):
    login: Login
    live = True
    query = _QUERY

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> NodeSlots:
        timeline, history = rows[0][:2]
        parents = [
            int(words[0])
            for line in (history or "").splitlines()
            if (words := line.split()) and words[0].isdecimal()
        ]
        return NodeSlots(
            {row[2]: SlotState(*row[2:]) for row in rows if row[2]},
            (*parents, int(timeline, 16)) if timeline else (),
        )
