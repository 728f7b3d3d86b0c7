"""Move the nodes' data to another volume, and leave a symbolic link at its path.

Without the volume the link dangles, and Docker does not start the node. Every move has a directory of another name,
so mounting an earlier volume does not start it either. The consensus store's data stays where it is.
"""

import hashlib
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import PurePosixPath

from kbpg.cluster.assessment.host_promises import Service
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.replicas import DirectorySpaceFact
from kbpg.cluster.restart import restart_primary_in_place
from kbpg.cluster.shutdown import try_checkpoint
from kbpg.common.errors import LockLost, Refused
from kbpg.common.local import detached_script, load_host_script
from kbpg.common.meter import StallTimer, format_bytes
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.engine.facts import Fact
from kbpg.engine.lock import HostLocks
from kbpg.engine.model import Impact, Runtime
from kbpg.engine.transport.host import DEFAULT_TIMEOUT
from kbpg.operations.data_copy import copy_data, link_data, remove_copier
from kbpg.operations.reboot import require_not_paused
from kbpg.services.checkpointer import stop_patroni_container
from kbpg.services.docker import ContainersFact
from kbpg.services.host_probes import MOUNTS_PROBE
from kbpg.services.layout import (
    DATA_COPIER,
    PATRONI,
    PGBACKREST,
    PGBACKREST_BACKUP,
    SHUTDOWN_UNIT_DROP_INS,
    host_paths,
)
from kbpg.services.machine import DiskFact
from kbpg.services.patroni import read_node, read_nodes
from kbpg.services.volumes import Mounts, MountsFact
from kbpg.steps.resources.files import ListingFact
from kbpg.steps.resources.preflight.hardware import IN_MEMORY_FILE_SYSTEMS
from kbpg.steps.resources.rolling import OneNodeAtATime

JOURNAL = ".kbpg-move"  # also in templates/host/move_data.py
"""This file is in the new directory until the move has finished."""
SPACE_FACTOR = 1.2
"""The data grows during the copy."""
OTHER_NODE_GRACE = 5.0
"""Seconds for which another node may fail its check during the last copy, because it may only be slow."""
AGENTS = ContainersFact((PGBACKREST, PGBACKREST_BACKUP))


class MoveDataPhase(Phase):
    COPY = Begins("{host}: copying {size} to {target}")
    CATCH_UP = Begins("{host}: copying what has changed meanwhile")
    LAST_COPY = Begins("{host}: PostgreSQL is stopped; copying the last changes")
    LINK = Begins()
    START = Begins("{host}: starting PostgreSQL on the new volume")
    FINISH = Begins()


@dataclass(frozen=True)
class Move:
    """`old` is what the data's path is renamed to. If that is a link, the old data is `kept` where it points."""

    volume: str
    target: str
    old: str
    kept: str
    size: int


def plan_moves(runtime: Runtime, hosts: Sequence[str], volume: str) -> dict[str, Move]:
    """Return the moves of the hosts whose data is not on `volume` yet. Raises `Refused`."""
    require_not_paused(runtime)
    return {name: move for name in hosts if (move := _plan_move(runtime.for_place(name), volume))}


def _plan_move(runtime: Runtime, volume: str) -> Move | None:
    host = runtime.place
    paths = host_paths(runtime.context)
    mounts = _read(runtime, MountsFact((paths.data_mount, paths.postgres_dir)))
    source, parent = mounts.resolved
    is_linked = source != parent / "data"
    _require_data_not_hidden(runtime)
    _require_usable_volume(runtime, mounts, volume)
    if "pgdata" not in _read(runtime, ListingFact(paths.data_mount)):
        raise Refused(f"{host} has no data in {source}", hint="kbpg diagnose")
    if mounts.volume_of(source) == PurePosixPath(volume):
        return None
    for point in mounts.mounted:
        if source in point.parents or (point == source and not is_linked):
            raise Refused(
                f"cannot move the data of {host}: {point} is a mount point",
                hint="enlarge that volume, or replace it: see docs/storage.md",
            )
    identity = f"{runtime.context.inventory.cluster.name} {host} {source}"
    name = hashlib.sha256(identity.encode()).hexdigest()[:8]
    target = str(PurePosixPath(volume, f"kbpg-data-{name}"))
    entries = _read(runtime, ListingFact(target))
    if entries and JOURNAL not in entries:
        raise Refused(
            f"{target} on {host} has the data of an earlier installation", hint="rename or remove it"
        )
    size, _ = _read(runtime, DirectorySpaceFact(paths.data_mount, paths.data_mount))
    copied, free = _read(runtime, DirectorySpaceFact(volume, target))
    needed = int(SPACE_FACTOR * size) - copied
    if free < needed:
        raise Refused(
            f"{volume} on {host} has {format_bytes(free)} free, but {format_bytes(needed)} are needed",
            hint="use a larger volume",
        )
    old = f"{paths.data_mount}.old-{name}"
    return Move(volume, target, old, str(source) if is_linked else old, size)


def _require_data_not_hidden(runtime: Runtime) -> None:
    node = Service(runtime.place, PATRONI)
    facts = runtime.refresh_facts({node.host: (node.new_probes(runtime.context, ()),)})
    for result in node.verifications(runtime.context, facts, None):
        if result.probe == MOUNTS_PROBE:
            raise Refused(f"cannot move the data of {node.host}: {result.detail}", hint=result.remedy)


def _require_usable_volume(runtime: Runtime, mounts: Mounts, volume: str) -> None:
    subject = f"{volume} on {runtime.place}"
    if PurePosixPath(volume) not in mounts.mounted:
        raise Refused(f"{subject} is not a mount point", hint="mount the volume there")
    if PurePosixPath(volume) not in mounts.at_boot:
        raise Refused(f"{subject} would not be mounted at boot", hint="list it in /etc/fstab, without noauto")
    disk = _read(runtime, DiskFact(volume))
    if disk.read_only or disk.kind in IN_MEMORY_FILE_SYSTEMS:
        raise Refused(f"{subject} is read-only or in memory", hint="mount a writable disk there")


def start_interrupted_node(runtime: Runtime, move: Move | None) -> None:
    """Start a node that an earlier run may have left stopped. Its data is complete, wherever its path leads."""
    directory = move.target if move else host_paths(runtime.context).data_mount
    if JOURNAL in _read(runtime, ListingFact(directory)):
        runtime.report(f"{runtime.place}: resuming an interrupted move")
        remove_copier(runtime.host)
        _start_node(runtime)
        if not move:
            _finish(runtime)


def move_nodes(runtime: Runtime, moves: dict[str, Move], locks: HostLocks) -> None:
    """Move the replicas, then the primary after a switchover. Raises `KbpgError`."""
    remaining = list(moves)
    while remaining:
        name = _next_host(runtime, remaining)
        _move_node(runtime.for_place(name), moves[name], locks)
        runtime.report(f"{name}: moved; the old data is kept in {moves[name].kept}")
        remaining.remove(name)


def _next_host(runtime: Runtime, remaining: Sequence[str]) -> str:
    rollout = OneNodeAtATime(runtime.context)
    facts = runtime.refresh_facts(dict.fromkeys(runtime.context.db_names, rollout.facts))
    return rollout.plan_batches(dict.fromkeys(remaining, Impact.RESTART), facts)[0][0]


def _move_node(runtime: Runtime, move: Move, locks: HostLocks) -> None:
    progress = Progress(runtime.report)
    rollout = OneNodeAtATime(runtime.context)
    words = (move.volume, move.target, JOURNAL, SHUTDOWN_UNIT_DROP_INS)
    rollout.before_change(runtime, Impact.RESTART)  # so that the copy does not slow a primary down
    runtime.host.run(["sh", "-c", load_host_script("prepare-volume.sh"), "prepare-volume", *words])
    with locks.yielding() as heed:
        for phase in (MoveDataPhase.COPY, MoveDataPhase.CATCH_UP):
            progress.begin(phase, host=runtime.place, size=format_bytes(move.size), target=move.target)
            copy_data(replace(runtime, heed=heed), move.target, move.size)
    require_not_paused(runtime)
    rollout.before_change(runtime, Impact.RESTART)  # hours may have passed
    status = read_node(runtime, runtime.place)
    if status and status.is_primary and not runtime.context.inventory.has_failover:
        restart_primary_in_place(runtime, partial(_cut_over, runtime, move, progress, locks))
    else:
        try_checkpoint(runtime, runtime.place)
        with draining_replica(runtime, runtime.place):
            _cut_over(runtime, move, progress, locks)
    progress.begin(MoveDataPhase.FINISH)
    with locks.yielding() as heed:
        _finish(replace(runtime, heed=heed))


def _cut_over(runtime: Runtime, move: Move, progress: Progress, locks: HostLocks) -> None:
    """After a failure, the node starts on its old data, unless the link could still replace that."""
    try:
        stop_patroni_container(runtime, runtime.place)
        for name in _read(runtime, AGENTS):
            runtime.host.run(["docker", "stop", name])
        _require_unused(runtime)
        with _start_guard(runtime):
            with locks.yielding() as heed_locks:
                progress.begin(MoveDataPhase.LAST_COPY, host=runtime.place)
                copy_data(_watching_other_nodes(runtime, heed_locks), move.target, move.size)
            _require_unused(runtime)
        progress.begin(MoveDataPhase.LINK)
    except BaseException:
        with suppress(LockLost):
            _start_node(runtime)
        raise
    try:
        link_data(runtime, move.target, move.old)
    except Refused:
        _start_node(runtime)
        raise
    progress.begin(MoveDataPhase.START, host=runtime.place)
    _start_node(runtime)


@contextmanager
def _start_guard(runtime: Runtime) -> Iterator[None]:
    """Unless the block succeeds, the host starts the node itself.

    Enter it before the lock yields, so that a command that takes the lock waits until the node has been started.
    """
    containers = (DATA_COPIER, PATRONI, *_read(runtime, AGENTS))
    argv = detached_script(load_host_script("move-guard.sh"), "kbpg-guard", *containers)
    guard = runtime.host.start_background(
        argv, shown="run the move guard", marker="kbpg-move:guarded", timeout=DEFAULT_TIMEOUT, guarded=True
    )
    try:
        yield
        guard.send(b"done\n")
    finally:
        answer = guard.release(DEFAULT_TIMEOUT)
    if "dismissed" not in answer:
        raise Refused(f"PostgreSQL on {runtime.place} may have started again, so the data was not moved")


def _watching_other_nodes(runtime: Runtime, heed_locks: Callable[[], None]) -> Runtime:
    """Return a runtime that stops when the lock is taken, or another node fails: the cluster then needs this one."""
    others = [name for name in runtime.context.topology.promotable if name != runtime.place]
    timer = StallTimer(OTHER_NODE_GRACE)

    def heed() -> None:
        heed_locks()
        statuses = read_nodes(runtime, others)
        working = [name for name, status in statuses.items() if status.is_primary or status.receiving]
        failed = [name for name in others if name not in working]
        if not failed:
            timer.observe(time.monotonic())
        elif timer.expired():
            raise Refused(
                f"stopped moving the data of {runtime.place}, because {failed[0]} is down or not streaming",
                hint="repair the cluster with kbpg diagnose, then run the same command again",
            )

    return replace(runtime, heed=heed)


def _require_unused(runtime: Runtime) -> None:
    data = host_paths(runtime.context).data_mount
    listing = ["docker", "ps", "--filter", f"volume={data}", "--format", "{{.Names}}"]
    if names := runtime.host.run(listing).stdout.split():
        raise Refused(
            f"the container {names[0]} on {runtime.place} is using {data}, so the data was not moved"
        )


def _start_node(runtime: Runtime) -> None:
    runtime.host.run(["docker", "start", PATRONI, *_read(runtime, AGENTS)])


def _finish(runtime: Runtime) -> None:
    runtime.host.run(["rm", "-f", f"{host_paths(runtime.context).data_mount}/{JOURNAL}"])
    OneNodeAtATime(runtime.context).after_change(runtime, Impact.RESTART)


def _read[T](runtime: Runtime, fact: Fact[T]) -> T:
    """Raises `NotKnown`."""
    return runtime.refresh_facts({runtime.place: (fact,)}).get(fact)
