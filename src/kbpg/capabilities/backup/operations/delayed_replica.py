"""Pause a delayed replica for a partial restore, and resume it.

Replay stays paused until the restore has succeeded or is discarded: otherwise the replica could apply the mistake
between two attempts. These statements use the socket, because the replica gets kbpg's password late.
"""

import shlex

from kbpg.common.errors import HostError, Refused, UsageError
from kbpg.common.parallel import run_in_background
from kbpg.engine.model import Runtime
from kbpg.inventory.model import Inventory
from kbpg.operations.attach import superuser_psql_command
from kbpg.services.checkpointer import NO_DEADLINE, CheckpointerWatch
from kbpg.services.layout import PATRONI
from kbpg.services.patroni import read_node

MARKER = "/run/postgresql/paused-for-restore"
"""The LSN at which a restore has paused replay. Any other pause is the user's own."""
STALL_TIMEOUT = 3600.0
RESUME = "select pg_wal_replay_resume()"
_RECORD_PAUSE = f"copy (select pg_last_wal_replay_lsn()) to '{MARKER}'"
_END_OWN_PAUSE = f"{RESUME} where pg_read_file('{MARKER}', true) = pg_last_wal_replay_lsn()::text || chr(10)"


def require_delayed(inventory: Inventory, name: str) -> None:
    """Raises `UsageError`."""
    if not inventory.topology.delay_of(name):
        names = ", ".join(inventory.topology.delayed)
        raise UsageError(
            f"--from-replica: {name} is not a delayed replica",
            hint=f"delayed replicas: {names}" if names else "omit the option to restore from a backup",
        )


def _execute(runtime: Runtime, name: str, statement: str, timeout: float = STALL_TIMEOUT) -> None:
    argv = superuser_psql_command(runtime.context, ["-X", "-d", "postgres", "-c", statement], terminal=None)
    runtime.hosts[name].run(argv, timeout=timeout)


def _create_restartpoint(runtime: Runtime, name: str) -> None:
    running = run_in_background(_execute, runtime, name, "checkpoint", NO_DEADLINE)
    if not CheckpointerWatch(runtime, name, "restartpoint").wait_for(running, STALL_TIMEOUT):
        reason = f"the restartpoint has made no progress for {STALL_TIMEOUT:g} s"
        raise HostError(name, reason, hint="kbpg diagnose")
    running.result()


def pause_replay(runtime: Runtime, name: str) -> None:
    """Raises `Refused`, `HostError`."""
    status = read_node(runtime, name)
    if not (status and status.is_running and status.progress.apply_delay):
        raise Refused(
            f"{name} is not running as a delayed replica",
            hint="kbpg diagnose; or omit --from-replica to restore from a backup",
        )
    if not status.replay_paused:
        _execute(runtime, name, "select pg_wal_replay_pause()")
        runtime.report(f"{name}: WAL replay is paused until this restore succeeds, or kbpg restore discard")
        _execute(runtime, name, _RECORD_PAUSE)
    _create_restartpoint(runtime, name)


def resume_replay(runtime: Runtime) -> None:
    """End the pauses that restores began, and report any that remain."""

    def is_paused(name: str) -> bool:
        status = read_node(runtime, name)
        return bool(status and status.replay_paused)

    for name in filter(is_paused, runtime.context.topology.delayed):
        try:
            _execute(runtime, name, _END_OWN_PAUSE)
            runtime.hosts[name].run(["docker", "exec", PATRONI, "rm", "-f", MARKER])
        except HostError as error:
            runtime.report(f"warning: could not resume WAL replay on {name}: {error.reason}")
            continue
        command = shlex.join(["kbpg", "psql", "--host", name, "-c", RESUME])
        runtime.report(
            f"{name}: WAL replay "
            + (f"stays paused; to resume it: {command}" if is_paused(name) else "is resumed")
        )
