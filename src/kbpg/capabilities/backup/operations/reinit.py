"""`kbpg reinit --from-backup`. `on_host/backup/replica_restore.py` is the part that runs on the replica."""

from kbpg.capabilities.backup.operations.backups import require_backups
from kbpg.capabilities.backup.services.agent import call_agent
from kbpg.cluster.clone_size import require_disk_space
from kbpg.cluster.replicas import ReplicaInspector
from kbpg.common.errors import NotConverged
from kbpg.common.meter import Meter
from kbpg.engine.model import Runtime
from kbpg.on_host.backup.messages import (
    DONE,
    REQUESTED,
    ReplicaRestore,
    RequestReplicaRestore,
    WaitForReplicaRestore,
)
from kbpg.operations.reinit import (
    await_streaming,
    reinitialize,
    request_reinitialization,
    require_data_replaceable,
)
from kbpg.services.layout import PATRONI

IDLE_TIMEOUT = 75.0
"""Seconds for Patroni to finish another task. It waits 60 s for a replica that does not start."""


def reinitialize_from_backup(runtime: Runtime, host: str) -> str:
    """Restore the files of the replica `host` that differ from the newest backup, or else clone the primary.

    Returns and raises like `reinitialize`.
    """
    require_backups(runtime)
    inspector = ReplicaInspector(runtime.context, host)
    replica = require_data_replaceable(runtime, inspector, host)
    node = runtime.facts.get_or_none(inspector.node, host)
    if node is None:
        return _clone_instead(runtime, host, "Patroni is not responding")
    if runtime.facts.get(inspector.node, replica.single_primary).is_standby_leader:
        return _clone_instead(runtime, host, "this is a standby site")
    require_disk_space(runtime, replica, keep=False, then=f"kbpg reinit --host {host} --from-backup")

    restore = call_agent(runtime.hosts[host], RequestReplicaRestore(), PATRONI)
    if restore.status != REQUESTED:
        runtime.report(f"{host}: waiting for the restore that is already running")
    elif not request_reinitialization(runtime, inspector, host, IDLE_TIMEOUT):
        return _clone_instead(runtime, host, "Patroni is busy with another task")
    restore = _await_restore(runtime, host, restore)

    if restore.status == DONE:
        runtime.report(f"{host}: restored backup {restore.backup}; replaying the WAL since then")
        source = f"backup {restore.backup}"
    else:  # Patroni has turned to its next method
        _report_fallback(runtime, host, restore.error)
        source = replica.single_primary
    try:
        await_streaming(runtime, host, former=node.started)
    except NotConverged as error:
        return _clone_instead(runtime, host, error.message)
    return f"{host} was reinitialized from {source} and is streaming"


def _await_restore(runtime: Runtime, host: str, restore: ReplicaRestore) -> ReplicaRestore:
    """There is no deadline: pgBackRest fails by itself if the repository stops responding."""
    meter = Meter(f"{host} is comparing and restoring files", runtime.report)
    while not restore.has_ended:
        restore = call_agent(runtime.hosts[host], WaitForReplicaRestore(), PATRONI)
        if restore.remaining is not None:
            meter.update(restore.remaining)
    return restore


def _report_fallback(runtime: Runtime, host: str, reason: str | None) -> None:
    runtime.report(f"{host}: cloning the primary instead of restoring a backup: {reason}")


def _clone_instead(runtime: Runtime, host: str, reason: str) -> str:
    _report_fallback(runtime, host, reason)
    return reinitialize(runtime, host)
