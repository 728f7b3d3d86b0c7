"""Every drill, in the order in which `kbpg drill all` runs them. Help, documentation and report derive from it."""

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

# --- The faults, each a function of the ground and its target: what breaks, or what is done while clients work ---


STOP = "60"
"""Seconds for a clean end of Patroni and PostgreSQL."""
# Its log and snapshots are put aside, not removed, until it is back in the consensus
_LOSE_RAFT = 'docker stop --time "$2" "$3" >/dev/null && mv "$1" "$1.drill-aside"'


def postmaster_crash(ground: Ground, target: str) -> None:
    """PostgreSQL's first process is killed on the leader."""
    ground.links.ask(target, host_faults.crash_postmaster)


def patroni_crash(ground: Ground, target: str) -> None:
    """Patroni is killed on the leader; its container ends and Docker starts it again."""
    ground.links.ask(target, host_faults.crash_patroni)


def patroni_frozen(ground: Ground, target: str) -> None:
    """Patroni stands still on the leader, while PostgreSQL there goes on."""
    ground.links.ask(target, host_faults.freeze_patroni)


def pgbouncer_crash(ground: Ground, target: str) -> None:
    """PgBouncer is killed on one proxy."""
    ground.links.ask(target, lambda host: host_faults.crash_container(host, PGBOUNCER))


def power_cut(ground: Ground, target: str) -> None:
    """The target loses its power; without a target every host does, all at once."""
    names = (target,) if target else tuple(host.name for host in ground.context.inventory.hosts)
    host_faults.off(ground.context, ground.controller, *names)


def power_cut_in_a_load(ground: Ground, target: str) -> None:
    """The leader loses its power while its replicas are behind: what they lack is gone."""
    power_cut(ground, target)
    host_faults.go_on_receiving(ground, target)


def partition(ground: Ground, target: str) -> None:
    """The target is cut off from every other host."""
    peers = [str(host.address) for host in ground.context.inventory.hosts if host.name != target]
    ground.links.ask(target, lambda host: host_faults.cut(host, peers))


def raft_member_loss(ground: Ground, target: str) -> None:
    """A replica's Patroni ends, and its Raft log is lost."""
    words = (layout(ground.context).raft, STOP, PATRONI)
    ground.links.ask(
        target, lambda host: host.run(["sh", "-c", _LOSE_RAFT, "kbpg-drill", *words], timeout=90)
    )


def planned_switchover(ground: Ground, target: str) -> None:
    """The leader hands over."""
    switchover(ground.site, leaving=target)


def rolling_restart(ground: Ground, target: str) -> None:
    """PostgreSQL is restarted on one node after the other, the leader last."""
    restart_nodes(ground.site, ground.context.db_names)


def disk_full(ground: Ground, target: str) -> None:
    """The disk that the leader's data is on fills up."""
    ground.links.ask(target, lambda host: host_faults.fill(ground.context, host))


def no_fault(ground: Ground, target: str) -> None:
    """Nothing breaks, or all of it belongs to what is done `meanwhile`."""


# --- what takes them back ----------------------------------------------------------------------------------


def nothing(context: Context, target: str) -> tuple[Undo, ...]:
    """Nothing is left to be taken back."""
    return ()


def start_again(context: Context, target: str) -> tuple[Undo, ...]:
    """Start the target's containers, should Docker not have done it."""
    return (Undo(UndoKind.START, target),)


def go_on(context: Context, target: str) -> tuple[Undo, ...]:
    """Let the stopped program go on."""
    return (Undo(UndoKind.CONTINUE, target),)


def switch_on(context: Context, target: str) -> tuple[Undo, ...]:
    """Switch the target on, or every host."""
    names = (target,) if target else tuple(host.name for host in context.inventory.hosts)
    return tuple(Undo(UndoKind.POWER_ON, name) for name in names)


def end_the_load(context: Context, target: str) -> tuple[Undo, ...]:
    """Switch the target on; the others receive again, should the drill have been killed before."""
    others = [name for name in context.db_names if name != target]
    return (*switch_on(context, target), *(Undo(UndoKind.RECEIVE, name) for name in others))


def rejoin(context: Context, target: str) -> tuple[Undo, ...]:
    """Give the target its network back."""
    return (Undo(UndoKind.REJOIN, target),)


def start_without_raft(context: Context, target: str) -> tuple[Undo, ...]:
    """Start Patroni with an empty Raft log: its partners send it what it needs."""
    return (Undo(UndoKind.RAFT, target),)


def reach_repository(context: Context, target: str) -> tuple[Undo, ...]:
    """Let every db host reach the repository again."""
    return tuple(Undo(UndoKind.REPOSITORY, name) for name in context.db_names)


def serve_data_of_before(context: Context, target: str) -> tuple[Undo, ...]:
    """Let the data serve that the target led with, and remove what else the drill made."""
    return (Undo(UndoKind.BEFORE, target),)


def make_room(context: Context, target: str) -> tuple[Undo, ...]:
    """Give the disk its space back, and the node its own disk."""
    return (Undo(UndoKind.DISK, target), Undo(UndoKind.LARGE, target))


# --- Before and after the drill with the full disk: a replica on a small file system leads for a while ---


FIT = 60.0
"""Seconds for a replica that has just started to be synchronous."""
INTERVAL = 0.5
"""Seconds between two looks."""


def begin(ground: Ground, target: str) -> None:
    """Put the target's data on a small file system, and let it lead. Raises `KbpgError`."""
    ground.say(f"{target} gets a small file system, and leads")
    ground.links.ask(target, lambda host: host_faults.make_small(ground.context, host))
    await_whole(ground)
    _await_fit(ground, target)
    switchover(ground.site, leaving=ground.leader(), to=target)
    await_whole(ground)


def _await_fit(ground: Ground, target: str) -> None:
    """Wait until the target may take over. Raises `NotConverged` with what it lacks."""
    for _ in poll(FIT, INTERVAL):
        lack = next(c.why_not for c in candidates(ground.site, ground.leader()) if c.name == target)
        if not lack:
            return
    raise NotConverged(f"{target} cannot take over: {lack}", hint="kbpg diagnose")


def discard_restored(ground: Ground, target: str) -> None:
    """Remove what the restores left, once the target's data serves. Raises `KbpgError`."""
    backups.bring_back(ground.site, target)


def end(ground: Ground, target: str) -> None:
    """See that the target is a replica, so that it may run on its own data again. Raises `KbpgError`."""
    if ground.leader() == target:
        switchover(ground.site, leaving=target)
        await_whole(ground)


# --- Every drill: its fault, what it is made on, and what takes it back ---


def _no_preparation(ground: Ground, target: str) -> None:
    pass


def _nothing_more(scene: Scene) -> None:
    pass


@dataclass(frozen=True)
class Drill:
    """A fault, what it is made on, and what takes it back.

    `aim` chooses the target ("" for the whole cluster). `undo` are the acts that take the fault back. They belong to
    the drill where it `mends`, `hold` seconds after clients go on, or after the fault where nobody `recovers` before.
    Else the cluster has to recover by itself, and they are for a drill that is killed. `goals` is the longest time
    without an acknowledged write, in seconds, by failover preset. `lab`: only on lab hosts. `power`: hosts are
    switched off. `inside`: a client is connected to the target's PostgreSQL itself. `planned`: it is over when
    `strike` is. `approach` is done before the fault, while clients work; `meanwhile` after it, and `afterwards` once
    it is mended. `backups`: the inventory has to have some. `timed`: a person may say how long it `hold`s.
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
    """Return the goal of a drill in which no lock has to expire."""
    return {"instant": seconds, "fast": seconds}


SILENT = {"instant": 12.5, "fast": 23.0}
"""Goals where the leader falls silent: its lock has to expire."""


ALL = (
    Drill(
        "postmaster-crash",
        "PostgreSQL crashes on the leader",
        "PostgreSQL's first process is killed with -9 on the leader",
        Ground.leader,
        postmaster_crash,
        start_again,
        Fault.CRASH,
        _within(3.0),
    ),
    Drill(
        "patroni-crash",
        "Patroni crashes on the leader",
        "Patroni is killed with -9 on the leader; its container ends, PostgreSQL with it, and Docker starts it",
        Ground.leader,
        patroni_crash,
        start_again,
        Fault.PATRONI,
        _within(3.0),
    ),
    Drill(
        "leader-poweroff",
        "the leader's host loses power",
        "the leader's host is switched off, and on again after a replica leads",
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
        "the leader's host loses power during a bulk load",
        "the leader's host is switched off while one transaction writes, and the replicas are 40 MB behind",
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
        "the leader's host is cut off the network",
        "packets between the leader's host and every other host are dropped, in silence, until a replica leads",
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
        "Patroni stands still on the leader",
        "Patroni is stopped (SIGSTOP) on the leader for 30 s, while PostgreSQL there goes on",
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
        "the host of the replica that is next in line is switched off for some seconds",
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
        "the first proxy is switched off for some seconds; clients know both addresses",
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
        "PgBouncer is killed with -9 on the first proxy; Docker starts it again",
        Ground.proxy,
        pgbouncer_crash,
        start_again,
        Fault.POOLER,
        _within(2.0),
    ),
    Drill(
        "raft-member-loss",
        "a replica loses its Raft log",
        "Patroni on a replica ends, and comes back some seconds later without its Raft log and snapshots",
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
        "kbpg restart: one node after the other, the leader last, after a switchover",
        Ground.everything,
        rolling_restart,
        nothing,
        Fault.SWITCHOVER,
        _within(2.5),
        planned=True,
    ),
    Drill(
        "repository-away",
        "the repository of backups cannot be reached",
        "what db hosts send to the repository of backups is dropped, in silence, for a minute or for --minutes",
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
        "the leader's disk fills up",
        "the file system of the leader's data is filled to the last byte, and has room again 15 s later",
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
        "all hosts are switched off at one moment, and on again",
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
        "the cluster is restored to a moment, and goes back",
        "kbpg restore --to a moment of just before, while clients write, then --undo and --discard",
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
"""No drill but an order: for some minutes one after the other, as a seed decides."""


def named(name: str) -> Drill:
    """Return the drill of that name. Raises `UsageError`."""
    for drill in ALL:
        if drill.name == name:
            return drill
    raise UsageError(f"no drill {name}", hint=f"drills: {', '.join(drill.name for drill in ALL)}")
