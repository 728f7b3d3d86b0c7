"""The data that restores have replaced: list it, return to it, or remove it."""

import re

from kbpg.capabilities.backup.operations.delayed_replica import resume_replay
from kbpg.capabilities.backup.operations.restore_copy import (
    current_primary,
    discard_pending_copy,
)
from kbpg.capabilities.backup.operations.restore_placement import (
    hosts_with_placeholder,
    remove_placeholder,
)
from kbpg.capabilities.backup.operations.restore_replicas import await_replicas
from kbpg.capabilities.backup.services.agent import call_agent
from kbpg.capabilities.backup.services.restore_state import (
    COPY,
    Cutover,
    connected_db_hosts,
)
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import Refused
from kbpg.engine.model import Runtime
from kbpg.on_host.backup.messages import DiscardData
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import host_paths
from kbpg.services.missing_data import read_unmounted_volumes, require_volumes_mounted


def list_pre_restore_data(runtime: Runtime) -> dict[str, list[str]]:
    """Return, by host, the timestamps of the data directories kept from before restores, oldest first."""
    found = {}
    for name in connected_db_hosts(runtime):
        listed = runtime.hosts[name].run(["ls", "-1", host_paths(runtime.context).data_mount]).stdout.split()
        stamps = sorted(
            each.rpartition("-")[2] for each in listed if re.fullmatch(r"pgdata\.before-\w+", each)
        )
        if stamps:
            found[name] = stamps
    return found


def discard_pre_restore_data(runtime: Runtime) -> dict[str, list[str]]:
    """Remove all kept data and return what was removed, by host. Hosts that lacked space become replicas again.

    Raises `Refused` if there is no primary, `HostError` and `NotConverged`.
    """
    removed = {host: [f"copy-{COPY}"]} if (host := discard_pending_copy(runtime)) else {}
    resume_replay(runtime)
    for name, why in read_unmounted_volumes(runtime, connected_db_hosts(runtime)).items():
        runtime.report(f"warning: any data that {name} has kept is not removed: {why}")
    for name in list_pre_restore_data(runtime):
        find_primary(runtime)
        discarded = call_agent(runtime.hosts[name], DiscardData("pgdata.before"))
        removed.setdefault(name, []).extend(discarded)
    if idle := hosts_with_placeholder(runtime):
        for name in idle:
            remove_placeholder(runtime, name)
        await_replicas(runtime)
    return removed


def prepare_undo(runtime: Runtime) -> Cutover:
    """Return the cutover to the data that the last restore replaced.

    Raises `Refused` if there is none, if a volume may hide it, or if its host is the primary.
    """
    require_volumes_mounted(
        runtime, connected_db_hosts(runtime), "undo the restore", "the data from before the last restore"
    )
    found = list_pre_restore_data(runtime)
    if not found:
        raise Refused(
            "there is no data from before a restore to return to",
            hint="kbpg restore --to recovers to any point in time",
        )
    host = max(found, key=lambda name: found[name][-1])
    runtime.context.inventory.topology.require_promotable(host)
    primary, timeline = current_primary(runtime)
    if primary == host and runtime.context.inventory.has_failover:
        raise Refused(
            f"the data from before the restore is on {host}, which is now the primary",
            hint="run kbpg switchover, then try again",
        )
    discard_pending_copy(runtime)
    return Cutover(primary, host, f"before-{found[host][-1]}", directory_timestamp(), timeline)
