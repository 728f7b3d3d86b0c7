"""Health checks for change data capture: slots that are lost or about to be, and tables that cannot be published."""

import shlex
from collections.abc import Iterable

from kbpg.capabilities.cdc.replica_identity import no_identity_facts
from kbpg.capabilities.cdc.slots import NodeSlots, PermanentSlot, SlotsFact, is_upgrade_slot, permanent_slots
from kbpg.common.meter import format_bytes
from kbpg.engine.context import Context
from kbpg.engine.facts import FactsByHost
from kbpg.engine.model import CLUSTER
from kbpg.health.check import NO_SINGLE_PRIMARY, NODE_FAULT, Check, Observation
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.steps.resources.databases import without_extra_logins

MAX_LISTED_TABLES = 12


def _slots_of_primary(snapshot: Snapshot) -> tuple[dict[str, PermanentSlot], NodeSlots]:
    """At the standby site, only a slot that Patroni has not dropped yet matters. Raises `NotKnown`."""
    if not snapshot.primary:
        return {}, NodeSlots({})
    config = snapshot.facts.get(snapshot.ask.config, snapshot.primary)
    return {} if "standby_cluster" in config else permanent_slots(config), snapshot.facts.get(
        SlotsFact(snapshot.context.superuser_login()), snapshot.primary
    )


def _command(verb: str, name: str) -> str:
    return f"{{kbpg}} slots {verb} {shlex.quote(name)}"


def check_lost_slots(snapshot: Snapshot) -> Iterable[Observation]:
    permanent, found = _slots_of_primary(snapshot)
    for name, slot in found.merged_with(permanent).items():
        if (why := found.why_lost(slot)) and not is_upgrade_slot(name):
            remedy = _command("reset" if name in snapshot.inventory.slot_names else "drop", name)
            yield Observation(
                CLUSTER, f"slot {name} in database {slot.database} {why}", remedy=remedy, subject=name
            )


def check_slot_headroom(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the slots that retain more than half of max_slot_wal_keep_size."""
    for name, slot in _slots_of_primary(snapshot)[1].slots.items():
        if slot.headroom is None or slot.retained is None or slot.headroom > slot.retained:
            continue
        fate = (
            f"after another {format_bytes(slot.headroom)}" if slot.headroom > 0 else "at the next checkpoint"
        )
        yield Observation(
            CLUSTER,
            f"slot {name} retains {format_bytes(slot.retained)} of WAL, and will be invalidated {fate}",
            (f"its consumer is {'connected' if slot.active else 'not connected'}",),
            severity=None if slot.headroom > 0 else Severity.CRITICAL,
            subject=name,
        )


def check_slots_on_replicas(snapshot: Snapshot) -> Iterable[Observation]:
    permanent, on_primary = _slots_of_primary(snapshot)
    for host in snapshot.connected_voters:
        for name in filter(on_primary.has_valid, permanent):
            found = snapshot.facts.get_or_none(SlotsFact(snapshot.context.superuser_login()), host)
            if found and not found.has_valid(name):
                yield Observation(host, f"has no valid copy of slot {name}", subject=name)


def check_unmanaged_slots(snapshot: Snapshot) -> Iterable[Observation]:
    for name, slot in _slots_of_primary(snapshot)[0].items():
        if name not in snapshot.inventory.slot_names and not is_upgrade_slot(name):
            yield Observation(
                CLUSTER,
                f"slot {name} in database {slot.database} is not in the inventory",
                remedy=f"add it to the database's slots in the inventory, or run {_command('drop', name)}",
                why="" if slot.timeline is None else "it retains WAL and keeps wal_level at logical",
                subject=name,
            )


def check_replica_identities(snapshot: Snapshot) -> Iterable[Observation]:
    for fact in no_identity_facts(snapshot.context) if snapshot.primary else ():
        if rows := snapshot.on_primary(fact):
            tables = list(dict.fromkeys(str(table) for _, table in rows))
            yield Observation(
                CLUSTER,
                f"published tables without a replica identity in database {fact.login.database}: {len(tables)}",
                tuple(tables[:MAX_LISTED_TABLES]),
                subject=fact.login.database,
            )


CDC_CHECKS = (
    Check(
        "slot-lost",
        "logical replication slot lost",
        Severity.CRITICAL,
        "its consumer has missed changes, and must copy the data again once the slot is reset; a slot is lost in a "
        "restore, a site switchover or promotion, when it exceeds max_slot_wal_keep_size, or in a failover to a "
        "replica that lacks it",
        "{kbpg} slots reset NAME",
        check_lost_slots,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "slot-lagging",
        "logical replication slot is close to its WAL limit",
        Severity.WARNING,
        "at max_slot_wal_keep_size the slot is invalidated, and its consumer misses changes",
        "start or repair the consumer; if the disks allow it, raise max_slot_wal_keep_size with {kbpg} config set",
        check_slot_headroom,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "slot-not-replicated",
        "a replica lacks a logical replication slot",
        Severity.WARNING,
        "a failover to this replica would lose the slot; Patroni copies it within seconds after a clone or rewind",
        "{kbpg} logs --host {host} patroni",
        check_slots_on_replicas,
        explained_by=(*NODE_FAULT, *NO_SINGLE_PRIMARY),
    ),
    Check(
        "slot-unmanaged",
        "a logical replication slot is not in the inventory",
        Severity.NOTICE,
        "if it is lost, Patroni silently recreates it at the current position, and its consumer misses changes",
        "add it to the database's slots in the inventory, or run {kbpg} slots drop NAME",
        check_unmanaged_slots,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "replica-identity-missing",
        "a published table has no replica identity",
        Severity.WARNING,
        "every UPDATE and DELETE on it fails",
        "give it a primary key, or run ALTER TABLE … REPLICA IDENTITY FULL",
        check_replica_identities,
        explained_by=NO_SINGLE_PRIMARY,
    ),
)


def _facts(context: Context) -> FactsByHost:
    tables = [without_extra_logins(context, fact) for fact in no_identity_facts(context)]
    return dict.fromkeys(context.db_names, (SlotsFact(context.superuser_login()), *tables))


DIAGNOSIS = DiagnosisHooks(CDC_CHECKS, _facts)
