"""The soak test's events. To add one, write its function and add a row to `EVENTS`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random

from psycopg.sql import SQL

from kbpg.backup.drills.backups import repository_ports
from kbpg.drills import host_faults
from kbpg.drills.soak import checks, cluster, inventory_changes, logical_slot, outdated_files, store_loss
from kbpg.drills.soak.ledger import Cutover, format_timestamp
from kbpg.drills.soak.state import Soak
from kbpg.drills.undo import BOOT_TIMEOUT
from kbpg.errors import KbpgError, Refused
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules import SUPPORTED_POSTGRESQL

SERVICE_PASSWORDS = ("superuser", "replication", "rewind", "pgbouncer")
"""The passwords besides the application's that PostgreSQL stores, and that a restore could therefore roll back."""


@dataclass(frozen=True)
class Event:
    """A fault or an operation. `run` returns a short description of what it did.

    `count`: how often it occurs in each round. `needs_healthy`: it always waits for a healthy cluster.
    `needs_repository`: it is never scheduled during an outage. `unavailable` is given the inventory and whether it is
    a lab's, and returns why the event cannot run there, or "".
    """

    name: str
    run: Callable[[Soak, Random], str]
    count: int = 1
    needs_healthy: bool = False
    needs_repository: bool = False
    unavailable: Callable[[Inventory, bool], str] = lambda inventory, lab: ""


def _switch_wal(soak: Soak, random: Random) -> str:
    return str(cluster.query(soak.ground, SQL("select pg_walfile_name(pg_switch_wal())"))[0][0])


def _failover(soak: Soak, random: Random) -> str:
    primary = soak.ground.current_primary()
    soak.faults.power_off(primary)
    soak.clients.await_commits()
    soak.faults.power_on()
    return primary


def _crash_primary(soak: Soak, random: Random) -> str:
    primary = soak.ground.current_primary()
    soak.ground.links.call_on_host(primary, host_faults.crash_postmaster)
    return primary


def _power_loss(soak: Soak, random: Random) -> str:
    # A timeline that ends at a segment boundary is a special case for the archive
    detail = f"after switching from {_switch_wal(soak, random)}" if random.random() < 0.5 else ""
    soak.faults.power_off(*(host.name for host in soak.ground.context.inventory.hosts))
    soak.faults.power_on()
    return detail


def _stop_repository(soak: Soak, random: Random) -> str:
    soak.faults.stop_repository()
    return ""


def _start_repository(soak: Soak, random: Random) -> str:
    soak.outage_end = soak.server_time_after_commits()
    soak.faults.start_repository()
    return ""


def _switchover(soak: Soak, random: Random) -> str:
    return f"to {soak.kbpg('switchover')['leader']}"


def _backup(soak: Soak, random: Random) -> str:
    return str(soak.kbpg("backup", *(["--full"] if random.random() < 0.25 else []))["backup"])


def _reinit_replica(soak: Soak, random: Random) -> str:
    primary = soak.ground.current_primary()
    replica = random.choice([name for name in soak.ground.context.db_names if name != primary])
    soak.kbpg("reinit", replica)
    return replica


def _reboot(soak: Soak, random: Random) -> str:
    host = random.choice(soak.ground.context.db_names)
    soak.kbpg("reboot", "--host", host)
    soak.ground.links.call_with_retries(host, BOOT_TIMEOUT, lambda again: again.run(["true"]))
    return host


def _update_images(soak: Soak, random: Random) -> str:
    soak.kbpg("images", "update", "--no-pull")
    cluster.await_healthy(soak.ground)
    soak.kbpg("images", "rollback")
    return "and rolled back"


def _rotate_passwords(soak: Soak, random: Random) -> str:
    kinds = ["app", *(kind for kind in SERVICE_PASSWORDS if random.random() < 0.5)]
    revoked = soak.server_time_after_commits(), soak.ground.context.credentials
    try:
        soak.kbpg("credentials", "rotate", *kinds)
    except Refused as error:
        soak.reload_credentials()
        if soak.ground.context.credentials.previous:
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


def _restore(soak: Soak, random: Random) -> str:
    """Restore the cluster to a point before the last password rotation."""
    if soak.cutovers:
        soak.kbpg("restore", "--discard")  # a long test would fill the disks
    checks.check_recovery_window(soak)
    until = soak.revoked[-1][0] if soak.revoked else soak.server_time_after_commits()
    target = soak.ledger().random_target(random, soak.start, until)
    _cut_over(soak, target)
    return f"to {format_timestamp(target)}"


def _undo_restore(soak: Soak, random: Random) -> str:
    detail = ""
    if soak.ground.current_primary() == soak.undo_host:  # `restore --undo` requires that host to be a replica
        detail = f"after a switchover {_switchover(soak, random)}"
        cluster.await_healthy(soak.ground)
    _cut_over(soak, None)
    return detail


def _cut_over(soak: Soak, target: float | None) -> None:
    before, primary = soak.clients.await_commits(), soak.ground.current_primary()
    result = soak.kbpg("restore", *(["--undo"] if target is None else ["--to", format_timestamp(target)]))
    for name, problem in result.get("problems", {}).items():
        soak.ground.say(f"the cutover reported: {name}: {problem}")
    checks.check_passwords(soak, soak.cutovers[-1].started if target is None else target)
    soak.cutovers.append(Cutover(before.at, before.timeline, target))
    soak.undo_host = primary
    checks.check_live_rows(soak)


def _upgrade_and_undo(soak: Soak, random: Random) -> str:
    if soak.cutovers:
        soak.kbpg("restore", "--discard")
    current = soak.ground.context.inventory.versions.postgresql
    major, since = (
        random.choice([each for each in SUPPORTED_POSTGRESQL if each > current]),
        soak.server_time_after_commits(),
    )
    soak.kbpg("upgrade", "--to", str(major))
    soak.clients.await_commits()
    soak.kbpg("upgrade", "--undo")
    soak.replayed.append((since, soak.server_time_after_commits()))
    checks.check_live_rows(soak)
    return f"to {major}, and undone"


def _skip_reason_without_upgrade(inventory: Inventory, lab: bool) -> str:
    if inventory.versions.postgresql == max(SUPPORTED_POSTGRESQL):
        return "there is no newer major version"
    return _skip_reason_without_logical_wal(inventory)


def _skip_reason_for_slots(inventory: Inventory, lab: bool) -> str:
    if not lab:
        return "it would change hot_standby_feedback, and create a slot in the application's database"
    return _skip_reason_without_logical_wal(inventory)


def _skip_reason_without_logical_wal(inventory: Inventory) -> str:
    logical = inventory.postgresql.parameters.get("wal_level") == "logical"
    return "" if logical else "the inventory does not set wal_level: logical"


def _skip_reason_without_power_control(inventory: Inventory, lab: bool) -> str:
    configured = lab or (inventory.drills.power_off and inventory.drills.power_on)
    return "" if configured else "the inventory does not set drills.power_off and drills.power_on"


def _skip_reason_without_repository_server(inventory: Inventory, lab: bool) -> str:
    return "" if repository_ports(inventory) else "the repository is a directory, which has no server to stop"


def _skip_reason_outside_a_lab(inventory: Inventory, lab: bool) -> str:
    return "" if lab else "it would replace the images that kbpg images rollback returns to"


def _skip_reason_with_external_certificates(inventory: Inventory, lab: bool) -> str:
    return "kbpg does not issue this cluster's certificates" if inventory.user_certificates_path else ""


EVENTS = (
    Event("wal-switch", _switch_wal, count=5),
    Event("failover", _failover, needs_healthy=True, unavailable=_skip_reason_without_power_control),
    Event("crash", _crash_primary),
    Event("switchover", _switchover, count=2),
    Event("power-loss", _power_loss, unavailable=_skip_reason_without_power_control),
    Event("repository-down", _stop_repository, unavailable=_skip_reason_without_repository_server),
    Event("repository-up", _start_repository, unavailable=_skip_reason_without_repository_server),
    Event("backup", _backup, count=2, needs_repository=True),
    Event("password-rotation", _rotate_passwords, count=2, needs_healthy=True),
    Event(
        "certificate-rotation",
        _rotate_certificates,
        needs_healthy=True,
        unavailable=_skip_reason_with_external_certificates,
    ),
    Event("reinit", _reinit_replica),
    Event("reboot", _reboot, needs_healthy=True, needs_repository=True),
    Event(
        "image-update",
        _update_images,
        needs_healthy=True,
        needs_repository=True,
        unavailable=_skip_reason_outside_a_lab,
    ),
    Event("restore", _restore, needs_healthy=True, needs_repository=True),
    Event("undo", _undo_restore, needs_healthy=True, needs_repository=True),
    Event(
        "upgrade",
        _upgrade_and_undo,
        needs_healthy=True,
        needs_repository=True,
        unavailable=_skip_reason_without_upgrade,
    ),
    Event(
        "consensus-migration",
        inventory_changes.migrate_consensus_and_back,
        needs_healthy=True,
        needs_repository=True,
        unavailable=inventory_changes.skip_reason_for_migration,
    ),
    Event(
        "shrink-and-grow",
        inventory_changes.shrink_and_grow,
        needs_healthy=True,
        needs_repository=True,
        unavailable=inventory_changes.skip_reason_for_shrinking,
    ),
    Event(
        "outdated-files",
        partial(outdated_files.apply_outdated_files, _rotate_passwords),
        needs_healthy=True,
        needs_repository=True,
        unavailable=outdated_files.skip_reason,
    ),
    Event(
        "store-loss",
        store_loss.lose_store,
        needs_healthy=True,
        needs_repository=True,
        unavailable=store_loss.skip_reason,
    ),
    Event(
        "logical-slot",
        logical_slot.use_slot_across_switchovers,
        needs_healthy=True,
        needs_repository=True,
        unavailable=_skip_reason_for_slots,
    ),
)
