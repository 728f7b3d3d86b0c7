"""The soak event that upgrades the cluster to a newer major version, and undoes that."""

from random import Random

from kbpg.drills.hooks import DrillHooks
from kbpg.drills.soak import checks
from kbpg.drills.soak.state import Event, Soak, skip_reason_without_logical_wal
from kbpg.drills.workloads.impact import Impact
from kbpg.inventory.majors import MAJOR_VERSIONS
from kbpg.inventory.model import Inventory

UPGRADE_TARGETS = [each.number for each in MAJOR_VERSIONS.values() if each.is_soak_upgrade_target]


def _upgrade_and_undo(soak: Soak, random: Random) -> str:
    if soak.cutovers:
        soak.kbpg("restore", "discard")
    current = soak.drill_cluster.context.inventory.versions.postgresql
    major = random.choice([each for each in UPGRADE_TARGETS if each > current])
    since = soak.server_time_after_commits()
    soak.kbpg("upgrade", "--to", str(major))
    soak.clients.await_commits()
    soak.kbpg("upgrade", "resync")
    soak.kbpg("upgrade", "undo")
    soak.replayed.append((since, soak.server_time_after_commits()))
    checks.check_live_rows(soak)
    return f"to {major}, and undone"


def _skip_reason_without_upgrade(inventory: Inventory, lab: bool) -> str:
    if inventory.versions.postgresql >= max(UPGRADE_TARGETS):
        return f"the drill upgrades to PostgreSQL {max(UPGRADE_TARGETS)} at most"
    if inventory.topology.replica_only:
        return "the cluster has replica-only hosts"
    return skip_reason_without_logical_wal(inventory)


UPGRADE = Event.without_faults(
    "upgrade",
    _upgrade_and_undo,
    _skip_reason_without_upgrade,
    before="consensus-migration",
    impact=Impact.SESSIONS,
)
HOOKS = DrillHooks(soak_events=[UPGRADE])
