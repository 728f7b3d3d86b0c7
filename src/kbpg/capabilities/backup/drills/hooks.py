"""The backup drills and their undo steps."""

from kbpg.capabilities.backup.drills import backups, soak
from kbpg.drills import host_faults
from kbpg.drills.hooks import DrillHooks
from kbpg.drills.model import Drill, do_nothing, undo_on_target, uniform_goals
from kbpg.drills.observer import DrillCluster
from kbpg.drills.undo import RECONNECT_TIMEOUT, UndoAction, UndoHooks, UndoStep
from kbpg.inventory.model import Inventory
from kbpg.services.layout import repository_server_name

REVERT_RESTORE = "data-of-before"


def _needs_backups(inventory: Inventory) -> str:
    return "" if inventory.backup else "the inventory has no `backup:`"


def _needs_repository_server(inventory: Inventory) -> str:
    if inventory.backup and not backups.repository_ports(inventory):
        return "the repository is a directory on the db hosts, so there is no connection to block"
    return _needs_backups(inventory)


def _revert_restore(drill_cluster: DrillCluster, target: str) -> None:
    for name in drill_cluster.context.db_names:
        drill_cluster.reconnect(name, RECONNECT_TIMEOUT)
    backups.revert_restore_drill(drill_cluster.runtime, target)


DRILLS = (
    Drill(
        "repository-away",
        "the backup repository is unreachable",
        "packets from the db hosts to the backup repository are silently dropped for one minute, or for --minutes",
        DrillCluster.whole_cluster_target,
        do_nothing,
        lambda context, _: tuple(UndoStep(soak.REACH_REPOSITORY, name) for name in context.db_names),
        None,
        uniform_goals(2.0),
        needs_undo=True,
        hold=60.0,
        meanwhile=backups.inject_repository_outage,
        afterwards=backups.wait_until_wal_archived,
        unavailable=_needs_repository_server,
        before="disk-full",
        timed=True,
    ),
    Drill(
        "restore",
        "point-in-time recovery of the cluster, then undo",
        "restore to a recent point in time while clients write, then undo that and discard the kept data",
        backups.primary_if_no_restore_leftovers,
        do_nothing,
        undo_on_target(REVERT_RESTORE),
        None,
        {},
        planned=True,
        lab=True,
        prepare=backups.ensure_backup_exists,
        finish=_revert_restore,
        meanwhile=backups.restore_verify_and_undo,
        unavailable=_needs_backups,
    ),
)
UNDO_ACTIONS = {
    soak.REACH_REPOSITORY: UndoAction.on_host(
        "unblock connections from {host} to the backup repository",
        lambda _, host: host_faults.unblock_network(host),
    ),
    soak.START_REPOSITORY: UndoAction.on_host(
        "start the repository server on {host}",
        lambda context, host: host.run(["docker", "start", repository_server_name(context)]),
    ),
    REVERT_RESTORE: UndoAction(
        "return to the data that {host} had before the drill's restore", _revert_restore
    ),
}
UNDO = UndoHooks(UNDO_ACTIONS)
HOOKS = DrillHooks(DRILLS, soak.EVENTS, before_soak=backups.primary_if_no_restore_leftovers)
