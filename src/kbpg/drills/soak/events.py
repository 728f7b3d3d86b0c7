"""The soak test's events. To add one, add a row to `CORE_EVENTS`, or to a capability's `DrillHooks`."""

from functools import partial
from random import Random

from psycopg.sql import SQL

from kbpg.common.errors import KbpgError, Refused
from kbpg.credentials import storage
from kbpg.drills import host_faults, stalls
from kbpg.drills.hooks import DrillHooks, with_additions
from kbpg.drills.soak import cluster, data_moves, inventory_changes, outdated_files, overlaps, workloads
from kbpg.drills.soak.state import Event, Soak, only_in_lab
from kbpg.drills.undo import BOOT_TIMEOUT
from kbpg.drills.workloads.impact import Impact
from kbpg.engine.capability import Capabilities
from kbpg.inventory.model import Inventory
from kbpg.services.layout import ETCD, PATRONI, host_paths

SERVICE_PASSWORDS = ("superuser", "replication", "rewind", "pgbouncer")
"""The passwords besides the application's that PostgreSQL stores, and that a restore could therefore roll back."""
_ERASE_STORE = f'docker kill {PATRONI} {ETCD}; rm -rf "$1"/* "$2"/data'


def _switch_wal(soak: Soak, random: Random) -> str:
    return str(cluster.query(soak.drill_cluster, SQL("select pg_walfile_name(pg_switch_wal())"))[0][0])


def _failover(soak: Soak, random: Random) -> str:
    primary = soak.drill_cluster.current_primary()
    soak.faults.power_off(primary)
    soak.clients.await_commits()
    soak.faults.power_on()
    return primary


def _crash_primary(soak: Soak, random: Random) -> str:
    primary = soak.drill_cluster.current_primary()
    soak.drill_cluster.links.call_on_host(primary, host_faults.crash_postmaster)
    return primary


def _stall_primary(soak: Soak, random: Random) -> str:
    drill_cluster = soak.drill_cluster
    primary = soak.drill_cluster.current_primary()
    stalls.freeze_primary(drill_cluster, primary)
    try:
        if by_operator := random.random() < 0.5 or not drill_cluster.context.inventory.timers.stall_timeout:
            soak.kbpg("failover", "fence")
        stalls.await_failover(drill_cluster, primary)
    finally:
        drill_cluster.links.call_with_retries(primary, BOOT_TIMEOUT, stalls.resume_processes)
    return f"{primary}, fenced by {'kbpg failover fence' if by_operator else 'itself'}"


def _power_loss(soak: Soak, random: Random) -> str:
    # A timeline that ends at a segment boundary is a special case for the archive
    detail = f"after switching from {_switch_wal(soak, random)}" if random.random() < 0.5 else ""
    soak.faults.power_off(*(host.name for host in soak.drill_cluster.context.inventory.hosts))
    soak.faults.power_on()
    return detail


def _switchover(soak: Soak, random: Random) -> str:
    return f"to {soak.kbpg('switchover')['leader']}"


def _reinit_replica(soak: Soak, random: Random) -> str:
    primary = soak.drill_cluster.current_primary()
    replica = random.choice([name for name in soak.drill_cluster.context.db_names if name != primary])
    if soak.drill_cluster.context.inventory.backup and random.random() < 0.5:
        soak.kbpg("reinit", "--host", replica, "--from-backup")
        return f"{replica}, with --from-backup"
    soak.kbpg("reinit", "--host", replica)
    return replica


def _reboot(soak: Soak, random: Random) -> str:
    host = random.choice(soak.drill_cluster.context.db_names)
    soak.rebooted.add(host)
    soak.kbpg("reboot", "--host", host)
    soak.drill_cluster.reconnect(host, BOOT_TIMEOUT)
    return host


def _rotate_passwords(soak: Soak, random: Random) -> str:
    kinds = ["app", *(kind for kind in SERVICE_PASSWORDS if random.random() < 0.5)]
    revoked = soak.server_time_after_commits(), soak.drill_cluster.context.credentials
    try:
        soak.kbpg("credentials", "rotate", *kinds)
    except Refused as error:
        soak.reload_credentials()
        if soak.drill_cluster.context.credentials.previous:
            raise KbpgError(
                f"{error.message} and left the rotation unfinished", detail=error.detail
            ) from error
        raise
    soak.reload_credentials()
    soak.revoked.append(revoked)
    return ", ".join(kinds)


def _rotate_certificates(soak: Soak, random: Random) -> str:
    soak.kbpg("credentials", "renew-tls")
    soak.reload_credentials()
    return ""


def _replace_ca(soak: Soak, random: Random) -> str:
    if key_lost := random.random() < 0.5:
        storage.locate(soak.drill_cluster.context.inventory.pki_path / "ca.key").unlink(missing_ok=True)
    soak.kbpg("credentials", "replace-ca")
    soak.kbpg("credentials", "replace-ca", "finish")
    soak.reload_credentials()
    return "without the old key" if key_lost else ""


def _skip_reason_without_power_control(inventory: Inventory, lab: bool) -> str:
    configured = lab or (inventory.drills.power_off and inventory.drills.power_on)
    return "" if configured else "the inventory does not set drills.power_off and drills.power_on"


def _skip_reason_with_external_certificates(inventory: Inventory, lab: bool) -> str:
    return "kbpg does not issue this cluster's certificates" if inventory.user_certificates_path else ""


def _skip_reason_for_ca_replacement(inventory: Inventory, lab: bool) -> str:
    if not lab:
        return "clients would need a new ca.crt"
    return _skip_reason_with_external_certificates(inventory, lab)


def lose_store(soak: Soak, random: Random) -> str:
    """The store loses all its data while one replica is behind, and that replica starts first."""
    drill_cluster = soak.drill_cluster
    paths = host_paths(drill_cluster.context)
    names = drill_cluster.context.db_names
    primary = drill_cluster.current_primary()
    behind = random.choice([name for name in names if name != primary])
    drill_cluster.links.call_on_host(behind, lambda host: host.run(["docker", "kill", PATRONI]))
    soak.clients.await_commits()
    erase = ["sh", "-c", _ERASE_STORE, "kbpg-drill", paths.raft_dir, paths.etcd_data_dir]
    for name in names:
        drill_cluster.links.call_on_host(name, lambda host: host.run(erase))
    drill_cluster.links.call_on_host(behind, lambda host: host.run(["docker", "start", PATRONI]))
    soak.kbpg("apply-all")
    return f"{behind} was behind"


def _store_loss_skip_reason(inventory: Inventory, lab: bool) -> str:
    if "store-loss" not in inventory.store_profile.drills:
        return "kbpg does not manage the consensus store"
    return "" if lab else "an interruption would leave the cluster without a primary"


OVERLAP_EVENTS = (
    Event.without_faults("overlap-switchover", overlaps.switch_over_to_lagging_replica, impact=Impact.OUTAGE),
    Event.without_faults("overlap-restart", overlaps.restart_with_lagging_replica, impact=Impact.OUTAGE),
    Event.without_faults(
        "overlap-failover",
        overlaps.fail_over_to_lagging_replica,
        _skip_reason_without_power_control,
        impact=Impact.OUTAGE,
    ),
    Event.without_faults(
        "overlap-rejoin",
        overlaps.fail_over_to_rejoined_replica,
        _skip_reason_without_power_control,
        impact=Impact.OUTAGE,
    ),
)
"""They need no backups, and can run without the other events."""

CORE_EVENTS = (
    Event("wal-switch", _switch_wal, count=5),
    Event(
        "failover",
        _failover,
        needs_healthy=True,
        unavailable=_skip_reason_without_power_control,
        impact=Impact.OUTAGE,
    ),
    Event("crash", _crash_primary, impact=Impact.OUTAGE),
    Event("stall", _stall_primary, needs_healthy=True, impact=Impact.OUTAGE),
    Event("switchover", _switchover, count=2, impact=Impact.SESSIONS),
    Event("power-loss", _power_loss, unavailable=_skip_reason_without_power_control, impact=Impact.OUTAGE),
    Event("password-rotation", _rotate_passwords, count=2, needs_healthy=True, impact=Impact.PASSWORD),
    Event(
        "certificate-rotation",
        _rotate_certificates,
        needs_healthy=True,
        unavailable=_skip_reason_with_external_certificates,
    ),
    Event("reinit", _reinit_replica, impact=Impact.SESSIONS),
    Event.without_faults("reboot", _reboot, impact=Impact.SESSIONS),
    Event.without_faults(
        "image-update",
        inventory_changes.replace_images_and_back,
        only_in_lab("it would replace the images that kbpg images rollback returns to"),
        impact=Impact.RECONNECT,
    ),
    Event.without_faults(
        "consensus-migration",
        inventory_changes.migrate_consensus_and_back,
        inventory_changes.skip_reason_for_migration,
        impact=Impact.SESSIONS,
    ),
    Event.without_faults(
        "shrink-and-grow",
        inventory_changes.shrink_and_grow,
        only_in_lab("it would leave the cluster without replicas"),
        impact=Impact.SESSIONS,
    ),
    Event.without_faults(
        "access-rule",
        inventory_changes.add_and_remove_access_rule,
        only_in_lab("it could reject the application's own clients"),
    ),
    Event.without_faults(
        "outdated-files",
        partial(outdated_files.apply_outdated_files, _rotate_passwords),
        outdated_files.skip_reason,
        impact=Impact.PASSWORD,
    ),
    Event.without_faults("store-loss", lose_store, _store_loss_skip_reason, impact=Impact.OUTAGE),
    Event.without_faults("workloads", workloads.run_one_round, workloads.skip_reason),
    Event.without_faults("ca-replacement", _replace_ca, _skip_reason_for_ca_replacement),
    Event.without_faults(
        "move-data",
        data_moves.move_to_other_volume,
        only_in_lab("it needs a spare volume on each db host"),
        impact=Impact.SESSIONS,
    ),
    *OVERLAP_EVENTS,
)


def all_events(capabilities: Capabilities) -> tuple[Event, ...]:
    added = [event for hooks in capabilities.hooks(DrillHooks) for event in hooks.soak_events]
    return with_additions(CORE_EVENTS, added)


def skipped_events(inventory: Inventory, capabilities: Capabilities, *, lab: bool) -> dict[str, str]:
    """Return why each event that cannot run is skipped, by its name."""
    return {
        event.name: reason
        for event in all_events(capabilities)
        for hooks in capabilities.hooks(DrillHooks)
        if (reason := event.unavailable(inventory, lab) or hooks.soak_skip_reason(inventory, event))
    }
