"""Return to the original data when a cutover fails, as long as the copy has never been the primary."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from kbpg.capabilities.backup.operations.restore_copy import (
    current_primary,
    discard_copy,
)
from kbpg.capabilities.backup.operations.restore_placement import (
    has_placeholder,
    run_agent_with_patroni_stopped,
)
from kbpg.capabilities.backup.operations.restore_stop import (
    stop_patroni,
    stop_postgres,
)
from kbpg.capabilities.backup.services.agent import call_agent
from kbpg.capabilities.backup.services.restore_state import (
    ABANDONED,
    COPY,
    COPYING,
    SERVING,
    Cutover,
    RestorePhase,
    pending_restore,
    record_kept_copy,
    remove_state_files,
    restore_progress,
)
from kbpg.common.errors import HostError, KbpgError
from kbpg.common.local import detached_script, load_host_script
from kbpg.common.parallel import run_in_background
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import BackgroundProcess
from kbpg.on_host.backup.messages import HoldsLeaderLock, ReinstateOldData, RevertSwap
from kbpg.operations import patroni_pause
from kbpg.services.checkpointer import restart_patroni_container
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import host_paths
from kbpg.services.patroni import ClusterFact, NodeFact, read_node

HEARTBEAT_TIMEOUT = 5
"""Seconds without a heartbeat from kbpg before the guard acts."""
HEARTBEAT_INTERVAL = 1.0
GUARD_REPLY_TIMEOUT = 10.0
GUARD_ROLLBACK_TIMEOUT = 180.0
"""Seconds for the guard to stop the copy, put its host's own data back, and resume Patroni."""
_GUARD_SCRIPT = load_host_script("cutover-guard.sh")
_INTACT_SCRIPT = load_host_script("copy-intact.sh")
COPY_KEPT = (
    "the restored copy is kept: a restore with the same --to reuses it, kbpg restore discard removes it"
)
COPY_OUTDATED = (
    "the restored copy is kept, but after a change of primary or timeline only a partial restore can use it: "
    "a restore of the whole cluster replaces it, kbpg restore discard removes it"
)
COPY_LOST = "the restored copy is lost, because Patroni has begun to make it a replica"


class CutoverGuard:
    def __init__(self, host: str, process: BackgroundProcess) -> None:
        self._host = host
        self._process = process
        self._is_lost = False

    def require_confirmation(self) -> None:
        """Raise `HostError` if it may have begun to roll back. After a suspension, its channel still seems open."""
        if self._process.send(b"?") and self._process.await_output(
            "kbpg-copy:confirmed", GUARD_REPLY_TIMEOUT
        ):
            return
        self._is_lost = True
        raise HostError(
            self._host,
            "lost contact with the cutover guard, so the primary was not stopped",
            detail=[
                f"it rolls the cutover back if kbpg is suspended or unreachable for {HEARTBEAT_TIMEOUT} s"
            ],
            hint="run the same command again",
        )

    def await_rollback(self) -> None:
        """Let a guard that has not confirmed finish, so that kbpg does not move the same directories meanwhile."""
        if self._is_lost:
            self._process.release(GUARD_ROLLBACK_TIMEOUT)

    def dismiss(self) -> None:
        self._process.send(b"d")


@contextmanager
def run_cutover_guard(runtime: Runtime, change: Cutover) -> Iterator[CutoverGuard]:
    """Run a guard on the copy's host, which rolls the cutover back if kbpg's heartbeats stop."""
    rounds = runtime.context.inventory.timers.loop_wait + 1
    location = copy_location_command(runtime, change)
    words = detached_script(
        _GUARD_SCRIPT, "kbpg-guard", HEARTBEAT_TIMEOUT, change.name, change.stamp, rounds, location
    )
    guard = runtime.hosts[change.to].start_background(
        words,
        shown="run the cutover guard",
        marker="kbpg-copy:guarded",
        timeout=GUARD_REPLY_TIMEOUT,
        guarded=True,
    )
    ended = threading.Event()

    def send_heartbeats() -> None:
        while not ended.wait(HEARTBEAT_INTERVAL):
            guard.send(b".")

    run_in_background(send_heartbeats, unattended=True)
    try:
        yield CutoverGuard(change.to, guard)
    finally:
        ended.set()
        guard.release()


def copy_location_command(runtime: Runtime, change: Cutover) -> str:
    """Return a shell command, for the copy's host, that prints where the copy is.

    `beside`: next to the host's own data. `instead`: in its place. `led`: it has held the leader lock, for which
    `archive.hold` was removed (`ARCHIVE_HOLD_FILE`). Nothing is printed while it is being moved.
    """
    paths = host_paths(runtime.context)
    beside = f"{paths.data_mount}/copy-{COPY}" if change.name == COPY else f"{paths.pgdata}.{change.name}"
    return (
        f"if [ ! -e {paths.pgdata}.replica-{change.stamp} ]; then [ ! -e {beside} ] || echo beside; "
        f"elif [ -e {paths.pgdata}/archive.hold ]; then echo instead; "
        f"elif [ -e {paths.pgdata}/PG_VERSION ]; then echo led; fi"
    )


def read_copy_location(runtime: Runtime, change: Cutover) -> str:
    return runtime.hosts[change.to].run(["sh", "-c", copy_location_command(runtime, change)]).stdout.strip()


def roll_back_cutover(runtime: Runtime, change: Cutover) -> bool:
    """Give the copy's host its own data back, and return whether that was done.

    It is not done if the copy is or has been the primary, because it may have commits that no other node has. Patroni
    then decides on the primary. Raises `HostError`.
    """
    host = runtime.hosts[change.to]
    if change.stage == SERVING or (place := read_copy_location(runtime, change)) == "led":
        return False
    if place != "beside":
        if call_agent(host, HoldsLeaderLock()):
            return False
        if not stop_postgres(host, "fast"):
            stop_postgres(host, "immediate")
    call_agent(host, RevertSwap(change.name, change.stamp))
    restore_progress(runtime, change).begin(RestorePhase.ROLL_BACK)
    with suppress(HostError):  # it may have lost power; it then gets a clone, and its old data is kept
        _put_back_old_primary_data(runtime, change)
    if has_placeholder(runtime, change.to):  # Patroni ignores one only if it has seen no other data
        restart_patroni_container(runtime, change.to)
    patroni_pause.resume(runtime)
    return True


def end_failed_cutover(runtime: Runtime, change: Cutover) -> None:
    """Keep the copy, which is next to its host's own data, for another cutover. Raises `HostError`."""
    if change.name == COPY:
        check = ["sh", "-c", _INTACT_SCRIPT, "copy-intact", host_paths(runtime.context).restored_copy_dir]
        if runtime.hosts[change.to].run(check).stdout.strip() == "intact":
            record_kept_copy(runtime, change, directory_timestamp())
            return
        runtime.report(f"{change.to}: {COPY_LOST}")
        discard_copy(runtime, change.to)
    remove_state_files(runtime, change.to)


def describe_kept_copy(runtime: Runtime) -> Iterator[str]:
    """Yield what the next restore does with the copy; nothing if there is none, or if that is not known."""
    with suppress(KbpgError):
        change = pending_restore(runtime)
        if change and change.stage == COPYING:
            has_same_primary = current_primary(runtime) == (change.leaving, change.timeline)
            yield COPY_KEPT if has_same_primary else COPY_OUTDATED
            if has_placeholder(runtime, change.to):
                yield f"until then {change.to} is not a replica, because its data was removed for the copy"


def _put_back_old_primary_data(runtime: Runtime, change: Cutover) -> None:
    """Put the stopped primary's data back, if it was set aside. Raises `HostError`."""
    leaving = runtime.hosts.get(change.leaving)
    paths = host_paths(runtime.context)
    aside = f"test -e {paths.data_mount}/pgdata.before-{change.stamp} && test ! -e {paths.pgdata}/global/pg_control"
    if leaving is None or not leaving.run(["sh", "-c", aside], check=False).ok:
        return
    found = read_node(runtime, change.leaving)
    if found and found.paused:
        call_agent(leaving, ReinstateOldData(change.stamp))
    else:  # Patroni may be cloning, and removes the data directory if that fails
        run_agent_with_patroni_stopped(runtime, change.leaving, ReinstateOldData(change.stamp))


@contextmanager
def resumed_if_rollback_fails(runtime: Runtime, change: Cutover) -> Iterator[None]:
    """If the block fails with Patroni paused and the old primary still serving, continue without the copy's host."""
    try:
        yield
    except KbpgError as error:
        if _old_primary_serves_paused(runtime, change) and _isolate_copy(runtime, change):
            abandon_copy(runtime, change)
            error.detail = (
                *error.detail,
                "nothing was restored: the original data is live, and Patroni was resumed",
                f"the restored data stays on {change.to}, unless Patroni starts there and rewinds it",
            )
            error.hint = f"repair {change.to}, then run kbpg apply-all"
        raise


def abandon_copy(runtime: Runtime, change: Cutover) -> None:
    """Resume Patroni, and record that: any later pause is the user's."""
    progress = restore_progress(runtime, change)
    progress.begin(RestorePhase.ABANDON)
    patroni_pause.resume(runtime)
    progress.record(stage=ABANDONED)


def _isolate_copy(runtime: Runtime, change: Cutover) -> bool:
    """Keep Patroni away from the copy, and return whether it can be resumed."""
    with suppress(HostError):
        if change.to in runtime.hosts and read_copy_location(runtime, change) == "beside":
            return True
    # When an unreachable host returns, Patroni rewinds the copy. The data that an undo returns to must be kept
    return stop_patroni(runtime, change.to) or change.name == COPY


def _old_primary_serves_paused(runtime: Runtime, change: Cutover) -> bool:
    if change.is_in_place or change.leaving not in runtime.hosts:
        return False
    port = runtime.context.inventory.ports.patroni
    node = NodeFact(port)
    cluster = ClusterFact(port)
    facts = runtime.refresh_facts({change.leaving: (node, cluster)}).for_place(change.leaving)
    status = facts.get_or_none(node)
    members = facts.get_or_none(cluster) or ()
    if not (status and status.paused and status.is_primary and status.timeline == change.timeline):
        return False
    return any(each.name == status.name and each.holds_leader_lock for each in members)
