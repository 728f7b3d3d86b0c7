"""The inventory's logical replication slots."""

from kbpg.capabilities.cdc.site_change import mark_slots_lost, standby_slot_changes
from kbpg.capabilities.cdc.slot_operations import create_slot, read_slots, register_slot
from kbpg.capabilities.cdc.slots import NOT_CREATED_YET, PermanentSlot, SlotsFact, permanent_slots
from kbpg.common.errors import Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, Change, Resource, Runtime, State, Want
from kbpg.inventory.cdc import Slot
from kbpg.services.patroni import ConfigFact, NodeFact, primary_from_facts
from kbpg.steps.resources.patroni import RELOAD_MARGIN


class _SlotEntries(Resource):
    def __init__(self, context: Context) -> None:
        self._context = context
        port = context.inventory.ports.patroni
        self._node = NodeFact(port)
        self._config = ConfigFact(port)
        self.facts = (self._node, self._config)

    def _primary(self, facts: Facts) -> str:
        return primary_from_facts(facts, self._node, self._context.db_names)

    def _is_standby(self, facts: Facts) -> bool:
        return facts.get(self._node, self._primary(facts)).is_standby_leader


class StandbySlots(_SlotEntries):
    """At the standby site, the inventory's slots are marked as lost, which they will be if it is promoted."""

    id = "slots of the source"

    def want(self, facts: Facts) -> Want:
        return {"not recorded": "none"}

    def have(self, facts: Facts) -> Want:
        if not self._is_standby(facts):
            return self.want(facts)
        changes = standby_slot_changes(self._context.inventory, facts.get(self._config, self._primary(facts)))
        return {"not recorded": ", ".join(changes) or "none"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        leader = self._primary(runtime.facts)
        inventory = self._context.inventory
        mark_slots_lost(runtime, leader)
        timeout = 2 * inventory.timers.loop_wait + RELOAD_MARGIN
        runtime.wait_for(
            self._config, leader, timeout, lambda config: not standby_slot_changes(inventory, config)
        )


class ManagedSlot(_SlotEntries):
    """A slot has been created once, at the source. If it is lost, only `kbpg slots reset` recreates it."""

    def __init__(self, context: Context, database: str, slot: Slot) -> None:
        super().__init__(context)
        self.id = f"slot:{slot.name}"
        self._slot = PermanentSlot(slot.name, database, slot.plugin, NOT_CREATED_YET)
        self._slots = SlotsFact(context.superuser_login())
        self.facts = (*self.facts, self._slots)

    def _entry(self, facts: Facts) -> PermanentSlot | None:
        return permanent_slots(facts.get(self._config, self._primary(facts))).get(self._slot.name)

    def want(self, facts: Facts) -> Want:
        return _state(self._slot, created=True)

    def have(self, facts: Facts) -> Want:
        if self._is_standby(facts):
            return self.want(facts)
        entry = self._entry(facts)
        return _state(entry, created=bool(entry.timeline)) if entry else ABSENT

    def plan_notes(self, facts: Facts) -> list[str]:
        if self._is_standby(facts):
            return []
        entry = self._entry(facts)
        slots = facts.get_or_none(self._slots, self._primary(facts))
        why = entry and slots and slots.why_lost(entry)
        return (
            [f"slot {self._slot.name} {why}, so its consumer has missed changes: kbpg diagnose"]
            if why
            else []
        )

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Create the slot, or take over one of Patroni's at its current position. Raises `KbpgError`."""
        slot = self._slot
        found = read_slots(runtime)
        entry = found.permanent.get(slot.name)
        drop = f"choose another name, or drop it and lose its position: kbpg slots drop {slot.name}"
        if entry and (entry.database, entry.plugin) != (slot.database, slot.plugin):
            raise Refused(
                f"slot {slot.name} already exists, for database {entry.database} with plugin {entry.plugin}",
                hint=drop,
            )
        if not entry and slot.name in found.on_primary.slots:
            raise Refused(
                f"slot {slot.name} already exists, but is not a permanent slot of Patroni", hint=drop
            )
        if not entry:
            register_slot(runtime, found, slot, NOT_CREATED_YET)
        create_slot(runtime, slot)


def _state(slot: PermanentSlot, *, created: bool) -> State:
    return {"database": slot.database, "plugin": slot.plugin, "managed by kbpg": created}
