"""All drills, in the order in which `kbpg drill all` runs them. Help, documentation and reports derive from this."""

from collections.abc import Callable
from functools import partial

from kbpg.cluster.replicas import list_switchover_candidates
from kbpg.cluster.switchover import switchover
from kbpg.common.errors import NotConverged, UsageError
from kbpg.common.wait import Poll
from kbpg.drills import host_faults, stalls, virtual_ip
from kbpg.drills.hooks import DrillHooks, with_additions
from kbpg.drills.model import Drill, undo_on_target, uniform_goals
from kbpg.drills.observer import DrillCluster, wait_until_healthy
from kbpg.drills.undo import UndoKind, UndoStep
from kbpg.engine.capability import Capabilities
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.inventory.model import Inventory
from kbpg.inventory.prediction import Fault
from kbpg.operations.restart import restart_nodes
from kbpg.services.layout import PATRONI, PGBOUNCER, host_paths

# --- Faults ---


STOP_TIMEOUT = "60"
"""Seconds for a clean shutdown of Patroni and PostgreSQL."""
# The log and snapshots are only moved aside; the undo step deletes them
_LOSE_RAFT_LOG_SCRIPT = 'docker stop --time "$2" "$3" >/dev/null && mv "$1" "$1.drill-aside"'


def _on_target(fault: Callable[[Writer], None]) -> Callable[[DrillCluster, str], None]:
    return lambda drill_cluster, target: drill_cluster.links.call_on_host(target, fault)


def inject_power_cut(drill_cluster: DrillCluster, target: str) -> None:
    """Power off the target or, without a target, all hosts at once."""
    names = (target,) if target else tuple(host.name for host in drill_cluster.context.inventory.hosts)
    host_faults.power_off_hosts(drill_cluster.context, drill_cluster.controller, *names)


def inject_power_cut_during_bulk_load(drill_cluster: DrillCluster, target: str) -> None:
    """Power off the primary while its replicas lag: the WAL that they have not received is lost."""
    inject_power_cut(drill_cluster, target)
    host_faults.resume_replica_wal_receivers(drill_cluster, target)


def inject_network_partition(drill_cluster: DrillCluster, target: str) -> None:
    peers = [str(host.address) for host in drill_cluster.context.inventory.hosts if host.name != target]
    drill_cluster.links.call_on_host(target, lambda host: host_faults.block_peer_traffic(host, peers))


def inject_raft_log_loss(drill_cluster: DrillCluster, target: str) -> None:
    words = (host_paths(drill_cluster.context).raft_dir, STOP_TIMEOUT, PATRONI)
    drill_cluster.links.call_on_host(
        target, lambda host: host.run(["sh", "-c", _LOSE_RAFT_LOG_SCRIPT, "kbpg-drill", *words], timeout=90)
    )


def run_planned_switchover(drill_cluster: DrillCluster, target: str) -> None:
    switchover(drill_cluster.runtime, leaving=target)


def run_rolling_restart(drill_cluster: DrillCluster, target: str) -> None:
    restart_nodes(drill_cluster.runtime, drill_cluster.context.db_names)


def inject_disk_full(drill_cluster: DrillCluster, target: str) -> None:
    drill_cluster.links.call_on_host(
        target, lambda host: host_faults.fill_data_disk(drill_cluster.context, host)
    )


# --- Undo steps ---


def undo_steps_for_power_cut(context: Context, target: str) -> tuple[UndoStep, ...]:
    """Power on the target or, without a target, every host."""
    names = (target,) if target else tuple(host.name for host in context.inventory.hosts)
    return tuple(UndoStep(UndoKind.POWER_ON, name) for name in names)


def undo_steps_for_bulk_load_power_cut(context: Context, target: str) -> tuple[UndoStep, ...]:
    """Power on the target, and resume the other nodes' WAL receivers in case the drill was killed before it did."""
    others = [name for name in context.topology.voters if name != target]
    return (
        *undo_steps_for_power_cut(context, target),
        *(UndoStep(UndoKind.RECEIVE, name) for name in others),
    )


# --- Setup and teardown ---


PROMOTABLE_TIMEOUT = 60.0
"""Seconds for a replica that has just started to become synchronous."""
POLL_INTERVAL = 0.5


def set_up_disk_full_drill(drill_cluster: DrillCluster, target: str) -> None:
    """Move the target's data to a small file system, and switch over to it. Raises `KbpgError`."""
    drill_cluster.report(f"moving {target} to a small file system and making it the primary")
    # The target's rewind waits until it has space for all WAL of the next primary
    read_wal_mib = partial(host_faults.read_wal_mib, drill_cluster.context)
    rewind_mib = max(
        drill_cluster.links.call_on_host(name, read_wal_mib)
        for name in drill_cluster.context.topology.promotable
    )
    drill_cluster.links.call_on_host(
        target, lambda host: host_faults.move_data_to_small_disk(drill_cluster.context, host, rewind_mib)
    )
    wait_until_healthy(drill_cluster)
    _wait_until_promotable(drill_cluster, target)
    switchover(drill_cluster.runtime, leaving=drill_cluster.current_primary(), to=target)
    wait_until_healthy(drill_cluster)


def _wait_until_promotable(drill_cluster: DrillCluster, target: str) -> None:
    """Wait until the target can be promoted. Raises `NotConverged` with the reason why it cannot."""
    for _ in Poll(PROMOTABLE_TIMEOUT, POLL_INTERVAL):
        reason = next(
            c.why_not
            for c in list_switchover_candidates(drill_cluster.runtime, drill_cluster.current_primary())
            if c.name == target
        )
        if not reason:
            return
    raise NotConverged(f"{target} cannot become the primary: {reason}", hint="kbpg diagnose")


def switch_over_if_target_is_primary(drill_cluster: DrillCluster, target: str) -> None:
    """Make sure that the target is a replica, so that it can return to its original data. Raises `KbpgError`."""
    if drill_cluster.current_primary() == target:
        switchover(drill_cluster.runtime, leaving=target)
        wait_until_healthy(drill_cluster)


# --- The drills ---


LOCK_EXPIRY_GOALS = {"instant": 12.5, "fast": 23.0}
"""Goals of drills in which the primary stops responding, so that its leader lock has to expire."""


def _needs_second_proxy(inventory: Inventory) -> str:
    return (
        "" if inventory.proxies[1:] else "there is only one proxy, so clients have no other to reconnect to"
    )


def _needs_virtual_ip(inventory: Inventory) -> str:
    movable = inventory.cluster.virtual_ip and len(inventory.proxies) > 1
    return "" if movable else "it needs cluster.virtual_ip and two proxies"


def _needs_raft_log(inventory: Inventory) -> str:
    return "" if "raft-member-loss" in inventory.store_profile.drills else "the consensus store is not Raft"


CORE_DRILLS = (
    Drill(
        "postmaster-crash",
        "PostgreSQL crashes on the primary",
        "the postmaster is killed with SIGKILL on the primary",
        DrillCluster.current_primary,
        _on_target(host_faults.crash_postmaster),
        undo_on_target(UndoKind.START),
        Fault.CRASH,
        uniform_goals(3.0),
    ),
    Drill(
        "patroni-crash",
        "Patroni crashes on the primary",
        "Patroni is killed with SIGKILL on the primary; PostgreSQL exits with the container, which Docker restarts",
        DrillCluster.current_primary,
        _on_target(host_faults.crash_patroni),
        undo_on_target(UndoKind.START),
        Fault.PATRONI,
        uniform_goals(3.0),
    ),
    Drill(
        "leader-poweroff",
        "the primary's host loses power",
        "the primary's host is powered off, and powered on again after a replica has been promoted",
        DrillCluster.current_primary,
        inject_power_cut,
        undo_steps_for_power_cut,
        Fault.POWER,
        LOCK_EXPIRY_GOALS,
        needs_undo=True,
        power=True,
    ),
    Drill(
        "load-poweroff",
        "the primary's host loses power during a bulk load",
        "the primary's host is powered off during a large transaction, while the replicas are 40 MB behind",
        DrillCluster.current_primary,
        inject_power_cut_during_bulk_load,
        undo_steps_for_bulk_load_power_cut,
        Fault.POWER,
        {},
        needs_undo=True,
        power=True,
        approach=host_faults.create_replication_lag,
    ),
    Drill(
        "leader-partition",
        "a network partition isolates the primary",
        "packets between the primary and all other hosts are silently dropped until a replica has been promoted",
        DrillCluster.current_primary,
        inject_network_partition,
        undo_on_target(UndoKind.REJOIN),
        Fault.NETWORK,
        LOCK_EXPIRY_GOALS,
        needs_undo=True,
        inside=True,
        hold=5.0,
    ),
    Drill(
        "patroni-frozen",
        "Patroni hangs on the primary",
        "Patroni is frozen with SIGSTOP on the primary for 30 s, while PostgreSQL keeps running",
        DrillCluster.current_primary,
        _on_target(host_faults.freeze_patroni),
        undo_on_target(UndoKind.CONTINUE),
        Fault.FROZEN,
        {},
        needs_undo=True,
        inside=True,
        hold=30.0,
    ),
    Drill(
        "primary-stall",
        "PostgreSQL hangs on the primary",
        "the postmaster and the WAL senders are frozen with SIGSTOP on the primary, while Patroni keeps running",
        DrillCluster.current_primary,
        stalls.freeze_primary,
        undo_on_target(UndoKind.STALL),
        Fault.STALL,
        uniform_goals(35.0),
        needs_undo=True,
        meanwhile=lambda drill: stalls.await_failover(drill.drill_cluster, drill.target),
        unavailable=stalls.needs_stall_timeout,
    ),
    Drill(
        "replica-stall",
        "WAL replay hangs on a replica",
        "a replica's startup process is frozen with SIGSTOP until the replica has left the read-only port",
        DrillCluster.best_replica,
        stalls.freeze_replay,
        undo_on_target(UndoKind.STALL),
        Fault.REPLICA,
        uniform_goals(2.0),
        needs_undo=True,
        meanwhile=lambda drill: stalls.await_no_reads(drill.drill_cluster, drill.target),
        unavailable=stalls.needs_max_delay,
    ),
    Drill(
        "replica-poweroff",
        "a replica's host loses power",
        "the host of the best failover candidate is powered off for a few seconds",
        DrillCluster.best_replica,
        inject_power_cut,
        undo_steps_for_power_cut,
        Fault.REPLICA,
        uniform_goals(2.0),
        needs_undo=True,
        power=True,
        hold=8.0,
    ),
    Drill(
        "proxy-poweroff",
        "a proxy loses power",
        "the first proxy is powered off for a few seconds; clients have the addresses of both proxies",
        DrillCluster.first_proxy,
        inject_power_cut,
        undo_steps_for_power_cut,
        Fault.PROXY,
        uniform_goals(2.5),
        needs_undo=True,
        power=True,
        hold=5.0,
        unavailable=_needs_second_proxy,
    ),
    Drill(
        "pgbouncer-crash",
        "PgBouncer crashes on a proxy",
        "PgBouncer is killed with SIGKILL on the first proxy; Docker restarts it",
        DrillCluster.first_proxy,
        _on_target(lambda host: host_faults.crash_container(host, PGBOUNCER)),
        undo_on_target(UndoKind.START),
        Fault.POOLER,
        uniform_goals(2.0),
    ),
    Drill(
        "virtual-ip",
        "the proxy with the virtual IP address loses PgBouncer",
        "PgBouncer is stopped for a few seconds on the proxy that has the virtual IP address, which must move",
        virtual_ip.current_holder,
        virtual_ip.stop_pgbouncer,
        undo_on_target(UndoKind.START),
        Fault.PROXY,
        uniform_goals(2.0),
        needs_undo=True,
        meanwhile=virtual_ip.await_move,
        unavailable=_needs_virtual_ip,
    ),
    Drill(
        "raft-member-loss",
        "a replica loses its Raft log",
        "Patroni is stopped on a replica, and restarted a few seconds later without its Raft log and snapshots",
        DrillCluster.best_replica,
        inject_raft_log_loss,
        undo_on_target(UndoKind.RAFT),
        Fault.REPLICA,
        uniform_goals(2.0),
        needs_undo=True,
        hold=5.0,
        unavailable=_needs_raft_log,
    ),
    Drill(
        "switchover",
        "planned switchover",
        "kbpg switchover, to the best replica",
        DrillCluster.current_primary,
        run_planned_switchover,
        undo_on_target(),
        Fault.SWITCHOVER,
        uniform_goals(2.5),
        planned=True,
    ),
    Drill(
        "rolling-restart",
        "PostgreSQL is restarted on every node",
        "kbpg restart: one node at a time, the primary last, after a switchover",
        DrillCluster.whole_cluster_target,
        run_rolling_restart,
        undo_on_target(),
        Fault.SWITCHOVER,
        uniform_goals(2.5),
        planned=True,
    ),
    Drill(
        "disk-full",
        "the primary's disk fills up",
        "the file system with the primary's data is filled completely, and the space is freed 15 s later",
        DrillCluster.best_replica,
        inject_disk_full,
        undo_on_target(UndoKind.DISK, UndoKind.LARGE),
        None,
        {},
        needs_undo=True,
        lab=True,
        hold=15.0,
        recovers=False,
        prepare=set_up_disk_full_drill,
        finish=switch_over_if_target_is_primary,
    ),
    Drill(
        "all-hosts-reboot",
        "every host loses power",
        "all hosts are powered off at the same time, then powered on again",
        DrillCluster.whole_cluster_target,
        inject_power_cut,
        undo_steps_for_power_cut,
        None,
        {},
        needs_undo=True,
        recovers=False,
        lab=True,
        power=True,
    ),
)

RANDOM = "random"
"""Not a drill: runs drills for some minutes, in a random order that a seed determines."""


def all_drills(capabilities: Capabilities) -> tuple[Drill, ...]:
    added = [drill for hooks in capabilities.hooks(DrillHooks) for drill in hooks.drills]
    return with_additions(CORE_DRILLS, added)


def find_drill_by_name(name: str, capabilities: Capabilities) -> Drill:
    """Return the drill of that name. Raises `UsageError`."""
    drills = all_drills(capabilities)
    for drill in drills:
        if drill.name == name:
            return drill
    raise UsageError(
        f"unknown drill: {name}", hint=f"available drills: {', '.join(drill.name for drill in drills)}"
    )
