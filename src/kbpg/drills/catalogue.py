"""All drills, in the order in which `kbpg drill all` runs them. Help, documentation and reports derive from this."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from kbpg.backup.drills import backups
from kbpg.cluster.replicas import candidates
from kbpg.cluster.switchover import switchover
from kbpg.drills import host_faults
from kbpg.drills.observer import Ground, Scene, await_whole
from kbpg.drills.undo import Undo, UndoKind
from kbpg.engine.context import Context
from kbpg.errors import NotConverged, UsageError
from kbpg.inventory.prediction import Fault
from kbpg.local import poll
from kbpg.operations.restart import restart_nodes
from kbpg.services.layout import PATRONI, PGBOUNCER, layout

# --- Faults ---


STOP = "60"
"""Seconds for a clean shutdown of Patroni and PostgreSQL."""
# The log and snapshots are only moved aside; the undo step deletes them
_LOSE_RAFT = 'docker stop --time "$2" "$3" >/dev/null && mv "$1" "$1.drill-aside"'


def postmaster_crash(ground: Ground, target: str) -> None:
    ground.links.ask(target, host_faults.crash_postmaster)


def patroni_crash(ground: Ground, target: str) -> None:
    """Kill Patroni on the primary; its container exits and Docker restarts it."""
    ground.links.ask(target, host_faults.crash_patroni)


def patroni_frozen(ground: Ground, target: str) -> None:
    """Freeze Patroni on the primary, while PostgreSQL keeps running."""
    ground.links.ask(target, host_faults.freeze_patroni)


def pgbouncer_crash(ground: Ground, target: str) -> None:
    ground.links.ask(target, lambda host: host_faults.crash_container(host, PGBOUNCER))


def power_cut(ground: Ground, target: str) -> None:
    """Power off the target or, without a target, all hosts at once."""
    names = (target,) if target else tuple(host.name for host in ground.context.inventory.hosts)
    host_faults.off(ground.context, ground.controller, *names)


def power_cut_in_a_load(ground: Ground, target: str) -> None:
    """Power off the primary while its replicas lag: the WAL that they have not received is lost."""
    power_cut(ground, target)
    host_faults.go_on_receiving(ground, target)


def partition(ground: Ground, target: str) -> None:
    """Cut the target off from every other host."""
    peers = [str(host.address) for host in ground.context.inventory.hosts if host.name != target]
    ground.links.ask(target, lambda host: host_faults.cut(host, peers))


def raft_member_loss(ground: Ground, target: str) -> None:
    """Stop Patroni on a replica and take away its Raft log."""
    words = (layout(ground.context).raft, STOP, PATRONI)
    ground.links.ask(
        target, lambda host: host.run(["sh", "-c", _LOSE_RAFT, "kbpg-drill", *words], timeout=90)
    )


def planned_switchover(ground: Ground, target: str) -> None:
    switchover(ground.site, leaving=target)


def rolling_restart(ground: Ground, target: str) -> None:
    """Restart PostgreSQL on one node at a time, the primary last."""
    restart_nodes(ground.site, ground.context.db_names)


def disk_full(ground: Ground, target: str) -> None:
    """Fill the disk that holds the primary's data."""
    ground.links.ask(target, lambda host: host_faults.fill(ground.context, host))


def no_fault(ground: Ground, target: str) -> None:
    """Do nothing: for drills that have no fault, or inject it in `meanwhile`."""


# --- Undo steps ---


def nothing(context: Context, target: str) -> tuple[Undo, ...]:
    return ()


def start_again(context: Context, target: str) -> tuple[Undo, ...]:
    """Start the target's containers, in case Docker has not."""
    return (Undo(UndoKind.START, target),)


def go_on(context: Context, target: str) -> tuple[Undo, ...]:
    return (Undo(UndoKind.CONTINUE, target),)


def switch_on(context: Context, target: str) -> tuple[Undo, ...]:
    """Power on the target or, without a target, every host."""
    names = (target,) if target else tuple(host.name for host in context.inventory.hosts)
    return tuple(Undo(UndoKind.POWER_ON, name) for name in names)


def end_the_load(context: Context, target: str) -> tuple[Undo, ...]:
    """Power on the target, and resume the other nodes' WAL receivers in case the drill was killed before it did."""
    others = [name for name in context.db_names if name != target]
    return (*switch_on(context, target), *(Undo(UndoKind.RECEIVE, name) for name in others))


def rejoin(context: Context, target: str) -> tuple[Undo, ...]:
    return (Undo(UndoKind.REJOIN, target),)


def start_without_raft(context: Context, target: str) -> tuple[Undo, ...]:
    """Start Patroni with an empty Raft log, which the other members fill."""
    return (Undo(UndoKind.RAFT, target),)


def reach_repository(context: Context, target: str) -> tuple[Undo, ...]:
    return tuple(Undo(UndoKind.REPOSITORY, name) for name in context.db_names)


def serve_data_of_before(context: Context, target: str) -> tuple[Undo, ...]:
    """Return to the target's pre-restore data, and remove everything else that the drill created."""
    return (Undo(UndoKind.BEFORE, target),)


def make_room(context: Context, target: str) -> tuple[Undo, ...]:
    """Free the disk space, then return the node to its original data directory."""
    return (Undo(UndoKind.DISK, target), Undo(UndoKind.LARGE, target))


# --- Setup and teardown ---


FIT = 60.0
"""Seconds for a replica that has just started to become synchronous."""
INTERVAL = 0.5


def begin(ground: Ground, target: str) -> None:
    """Move the target's data to a small file system, and switch over to it. Raises `KbpgError`."""
    ground.say(f"moving {target} to a small file system and making it the primary")
    ground.links.ask(target, lambda host: host_faults.make_small(ground.context, host))
    await_whole(ground)
    _await_fit(ground, target)
    switchover(ground.site, leaving=ground.leader(), to=target)
    await_whole(ground)


def _await_fit(ground: Ground, target: str) -> None:
    """Wait until the target can be promoted. Raises `NotConverged` with the reason why it cannot."""
    for _ in poll(FIT, INTERVAL):
        reason = next(c.why_not for c in candidates(ground.site, ground.leader()) if c.name == target)
        if not reason:
            return
    raise NotConverged(f"{target} cannot become the primary: {reason}", hint="kbpg diagnose")


def discard_restored(ground: Ground, target: str) -> None:
    """Make sure that the target's original data is live, and remove what the restores left. Raises `KbpgError`."""
    backups.bring_back(ground.site, target)


def end(ground: Ground, target: str) -> None:
    """Make sure that the target is a replica, so that it can return to its original data. Raises `KbpgError`."""
    if ground.leader() == target:
        switchover(ground.site, leaving=target)
        await_whole(ground)


# --- The drills ---


def _no_preparation(ground: Ground, target: str) -> None:
    pass


def _nothing_more(scene: Scene) -> None:
    pass


@dataclass(frozen=True)
class Drill:
    """A fault, its target, and how to undo it.

    `aim` chooses the target ("" for the whole cluster), and `strike` injects the fault. `undo` returns the undo
    steps. If `mends` is set, the drill runs them after the fault has lasted `hold` seconds and, with `recovers`,
    clients have resumed. Otherwise the cluster must recover by itself, and the steps only serve a killed drill.

    `approach` runs before the fault while clients are active, `meanwhile` after the fault, and `afterwards` after
    the repair. `goals` is the longest time without an acknowledged write, in seconds, by failover preset.

    Flags: `lab`, runs only on lab hosts; `power`, powers hosts off; `inside`, one client connects directly to the
    target's PostgreSQL; `planned`, an operation that is complete when `strike` returns; `backups`, needs `backup:`
    in the inventory; `timed`, `--minutes` overrides `hold`.
    """

    name: str
    title: str
    summary: str
    aim: Callable[[Ground], str]
    strike: Callable[[Ground, str], None]
    undo: Callable[[Context, str], tuple[Undo, ...]]
    predicted: Fault | None
    goals: Mapping[str, float]
    mends: bool = False
    recovers: bool = True
    hold: float = 2.0
    lab: bool = False
    power: bool = False
    inside: bool = False
    planned: bool = False
    prepare: Callable[[Ground, str], None] = _no_preparation
    finish: Callable[[Ground, str], None] = _no_preparation
    approach: Callable[[Ground, str], None] = _no_preparation
    meanwhile: Callable[[Scene], None] = _nothing_more
    afterwards: Callable[[Scene], None] = _nothing_more
    backups: bool = False
    timed: bool = False


def _within(seconds: float) -> Mapping[str, float]:
    """Return the goals of a drill in which the leader lock does not have to expire."""
    return {"instant": seconds, "fast": seconds}


SILENT = {"instant": 12.5, "fast": 23.0}
"""Goals of drills in which the primary stops responding, so that its leader lock has to expire."""


ALL = (
    Drill(
        "postmaster-crash",
        "PostgreSQL crashes on the primary",
        "the postmaster is killed with SIGKILL on the primary",
        Ground.leader,
        postmaster_crash,
        start_again,
        Fault.CRASH,
        _within(3.0),
    ),
    Drill(
        "patroni-crash",
        "Patroni crashes on the primary",
        "Patroni is killed with SIGKILL on the primary; PostgreSQL exits with the container, which Docker restarts",
        Ground.leader,
        patroni_crash,
        start_again,
        Fault.PATRONI,
        _within(3.0),
    ),
    Drill(
        "leader-poweroff",
        "the primary's host loses power",
        "the primary's host is powered off, and powered on again after a replica has been promoted",
        Ground.leader,
        power_cut,
        switch_on,
        Fault.POWER,
        SILENT,
        mends=True,
        power=True,
    ),
    Drill(
        "load-poweroff",
        "the primary's host loses power during a bulk load",
        "the primary's host is powered off during a large transaction, while the replicas are 40 MB behind",
        Ground.leader,
        power_cut_in_a_load,
        end_the_load,
        Fault.POWER,
        {},
        mends=True,
        power=True,
        approach=host_faults.fall_behind,
    ),
    Drill(
        "leader-partition",
        "a network partition isolates the primary",
        "packets between the primary and all other hosts are silently dropped until a replica has been promoted",
        Ground.leader,
        partition,
        rejoin,
        Fault.NETWORK,
        SILENT,
        mends=True,
        inside=True,
        hold=5.0,
    ),
    Drill(
        "patroni-frozen",
        "Patroni hangs on the primary",
        "Patroni is frozen with SIGSTOP on the primary for 30 s, while PostgreSQL keeps running",
        Ground.leader,
        patroni_frozen,
        go_on,
        Fault.FROZEN,
        {},
        mends=True,
        inside=True,
        hold=30.0,
    ),
    Drill(
        "replica-poweroff",
        "a replica's host loses power",
        "the host of the best failover candidate is powered off for a few seconds",
        Ground.replica,
        power_cut,
        switch_on,
        Fault.REPLICA,
        _within(2.0),
        mends=True,
        power=True,
        hold=8.0,
    ),
    Drill(
        "proxy-poweroff",
        "a proxy loses power",
        "the first proxy is powered off for a few seconds; clients have the addresses of both proxies",
        Ground.proxy,
        power_cut,
        switch_on,
        Fault.PROXY,
        _within(2.5),
        mends=True,
        power=True,
        hold=5.0,
    ),
    Drill(
        "pgbouncer-crash",
        "PgBouncer crashes on a proxy",
        "PgBouncer is killed with SIGKILL on the first proxy; Docker restarts it",
        Ground.proxy,
        pgbouncer_crash,
        start_again,
        Fault.POOLER,
        _within(2.0),
    ),
    Drill(
        "raft-member-loss",
        "a replica loses its Raft log",
        "Patroni is stopped on a replica, and restarted a few seconds later without its Raft log and snapshots",
        Ground.replica,
        raft_member_loss,
        start_without_raft,
        Fault.REPLICA,
        _within(2.0),
        mends=True,
        hold=5.0,
    ),
    Drill(
        "switchover",
        "planned switchover",
        "kbpg switchover, to the best replica",
        Ground.leader,
        planned_switchover,
        nothing,
        Fault.SWITCHOVER,
        _within(2.5),
        planned=True,
    ),
    Drill(
        "rolling-restart",
        "PostgreSQL is restarted on every node",
        "kbpg restart: one node at a time, the primary last, after a switchover",
        Ground.everything,
        rolling_restart,
        nothing,
        Fault.SWITCHOVER,
        _within(2.5),
        planned=True,
    ),
    Drill(
        "repository-away",
        "the backup repository is unreachable",
        "packets from the db hosts to the backup repository are silently dropped for one minute, or for --minutes",
        Ground.everything,
        no_fault,
        reach_repository,
        None,
        _within(2.0),
        mends=True,
        hold=60.0,
        meanwhile=backups.cut_off_repository,
        afterwards=backups.await_archive,
        backups=True,
        timed=True,
    ),
    Drill(
        "disk-full",
        "the primary's disk fills up",
        "the file system with the primary's data is filled completely, and the space is freed 15 s later",
        Ground.replica,
        disk_full,
        make_room,
        None,
        {},
        mends=True,
        lab=True,
        hold=15.0,
        recovers=False,
        prepare=begin,
        finish=end,
    ),
    Drill(
        "all-hosts-reboot",
        "every host loses power",
        "all hosts are powered off at the same time, then powered on again",
        Ground.everything,
        power_cut,
        switch_on,
        None,
        {},
        mends=True,
        recovers=False,
        lab=True,
        power=True,
    ),
    Drill(
        "restore",
        "point-in-time recovery of the cluster, then undo",
        "kbpg restore --to a recent point in time while clients write, then --undo and --discard",
        backups.restorable,
        no_fault,
        serve_data_of_before,
        None,
        {},
        planned=True,
        lab=True,
        prepare=backups.have_backup,
        finish=discard_restored,
        meanwhile=backups.there_and_back,
        backups=True,
    ),
)

RANDOM = "random"
"""Not a drill: runs drills for some minutes, in a random order that a seed determines."""


def named(name: str) -> Drill:
    """Return the drill of that name. Raises `UsageError`."""
    for drill in ALL:
        if drill.name == name:
            return drill
    raise UsageError(
        f"unknown drill: {name}", hint=f"available drills: {', '.join(drill.name for drill in ALL)}"
    )
