"""The smallest remedy for a damaged file in the data directory."""

import shlex
from dataclasses import replace

from kbpg.health.check import Observation
from kbpg.health.checks.remedies import REPAIR_COMMAND, has_same_system_identifier
from kbpg.health.checks.replacement import confirm_damage
from kbpg.health.finding import Action, Repair
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.cdc import member_slot_name
from kbpg.services.damaged_files import BASE_CONF, find_repairable_file, is_same_damage, slot_of
from kbpg.services.host_probes import DataProbeFact

MANUAL = "docs/emergencies.md#damaged-file-in-the-data-directory"


def with_running_file_repair(seen: Observation, file: str | None) -> Observation:
    """Add the repair of a file that `find_repairable_file` has named, on a node whose PostgreSQL is running."""
    if file is None:
        return seen
    if file == BASE_CONF:
        return _with_repair(seen, _base_conf_repair(seen.host))
    will = f"make PostgreSQL on {seen.host} write {file} again from its memory"
    risk = "the checkpoints increase the disk load for a while"
    return _with_repair(seen, Repair(Action.REWRITE_STATE_FILE, seen.host, will, risk, {"file": file}))


def with_stopped_file_remedy(snapshot: Snapshot, seen: Observation, error: str) -> Observation:
    """Add the remedy if the `error` with which PostgreSQL does not start is about a damaged file."""
    file = find_repairable_file(error)
    if file == BASE_CONF:
        return _with_repair(seen, _base_conf_repair(seen.host))
    if file and (slot := slot_of(file)):
        return _with_slot_remedy(snapshot, seen, slot)
    return _with_replacement(snapshot, seen, error)


def _with_repair(seen: Observation, repair: Repair) -> Observation:
    return replace(seen, remedy=REPAIR_COMMAND.replace("{host}", seen.host), repair=repair)


def _base_conf_repair(host: str) -> Repair:
    return Repair(
        Action.RESTORE_BASE_CONF,
        host,
        f"restore {BASE_CONF} on {host} from Patroni's copy of it, or else from another node",
        "edits that the copy lacks are undone; the damaged file is kept next to the data directory",
    )


def _with_slot_remedy(snapshot: Snapshot, seen: Observation, slot: str) -> Observation:
    """PostgreSQL starts only without the slot, whose position is then lost."""
    host = seen.host
    if _is_recreated_by_patroni(snapshot, slot):
        will = f"move slot {slot} out of the data directory of {host}; Patroni creates it again"
        risk = (
            f"{host} no longer retains older WAL for it, so a replica that is far behind may need the archive"
        )
        return _with_repair(seen, Repair(Action.SET_SLOT_ASIDE, host, will, risk, {"slot": slot}))
    if snapshot.primary is None and snapshot.inventory.has_failover:
        return replace(
            seen, remedy=f"let a node with an intact copy of slot {slot} become the primary: {MANUAL}"
        )
    directory = shlex.quote(f"{snapshot.paths.pgdata}/pg_replslot/{slot}")
    kept = shlex.quote(f"{snapshot.paths.data_mount}/slot-{slot}.damaged-")
    warning = (
        f"no other copy of slot {slot} is known; without it, its consumer misses changes and must start over"
    )
    remedy = snapshot.format_ssh_command(host, f"mv -T {directory} {kept}$(date +%s)")
    return replace(seen, evidence=(*seen.evidence, warning), remedy=remedy)


def _is_recreated_by_patroni(snapshot: Snapshot, slot: str) -> bool:
    """A permanent slot is copied from the primary, where its consumer reads."""
    if slot in map(member_slot_name, snapshot.context.db_names):
        return True
    permanent = (snapshot.on_primary(snapshot.ask.config) or {}).get("slots") or ()
    rows = snapshot.on_primary(snapshot.ask.views.slots) or ()
    return slot in permanent and any(name == slot and status != "lost" for name, _, _, status, _ in rows)


def _with_replacement(snapshot: Snapshot, seen: Observation, error: str) -> Observation:
    host = seen.host
    primary = snapshot.primary
    if primary is None or not has_same_system_identifier(snapshot, host, primary):
        return seen
    probe = snapshot.if_queried(DataProbeFact(), host)
    second_check = probe.detail if probe and is_same_damage(probe.detail, error) else None
    damage = confirm_damage(host, has_failed_itself=True, second_check=second_check)
    if damage is None:
        return seen
    evidence = (*seen.evidence, damage.evidence)
    return replace(seen, evidence=evidence, remedy=damage.command, repair=damage.repair(primary))
