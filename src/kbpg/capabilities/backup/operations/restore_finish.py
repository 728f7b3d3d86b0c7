"""Finish a restore whose copy has become the primary: keep the replaced data, and bring the replicas back."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress

from kbpg.capabilities.backup.operations.restore_placement import (
    add_placeholder_if_disk_full,
)
from kbpg.capabilities.backup.operations.restore_replicas import (
    await_replicas,
    clone_delayed_replicas,
    restart_pending_replicas,
)
from kbpg.capabilities.backup.operations.restore_stop import (
    is_old_data_set_aside,
    move_data_aside_command,
    stop_patroni,
    stop_postgres,
)
from kbpg.capabilities.backup.services.agent import call_agent
from kbpg.capabilities.backup.services.restore_state import (
    Cutover,
    RestorePhase,
    connected_db_hosts,
    remove_state_files,
    restore_progress,
)
from kbpg.common.errors import HostError, KbpgError
from kbpg.common.parallel import parallel_map
from kbpg.engine.model import Runtime
from kbpg.on_host.backup.messages import DiscardData, KeepForUndo, RecordCutover, ResumeArchiving
from kbpg.operations import patroni_pause
from kbpg.services.layout import PATRONI, host_paths


def finish_cutover(runtime: Runtime, change: Cutover, *, set_aside: bool = False) -> None:
    """Finish after the copy became the primary: make the other nodes follow it, and clean up. Idempotent.

    `set_aside` is whether this command has made the cutover, and so has moved the old primary's data aside. After a
    failure Patroni stays paused only if it would otherwise overwrite that data.
    """
    progress = restore_progress(runtime, change)
    progress.begin(RestorePhase.KEEP_OLD_DATA)
    has_old_primary = change.leaving and not change.is_in_place
    try:
        call_agent(runtime.hosts[change.to], ResumeArchiving())
        if has_old_primary:
            _retire_old_primary(runtime, change)
        else:
            _keep_old_data_for_undo(runtime, change, change.to)
    except KbpgError as error:
        error.detail = (*error.detail, f"the restored data is live on {change.to}")
        if not has_old_primary or _protect_old_data(runtime, change, set_aside=set_aside):
            patroni_pause.resume(runtime)
            error.detail = (*error.detail, "Patroni was resumed")
        error.hint = error.hint or "repair that host, then run kbpg apply-all to finish the restore"
        raise
    progress.begin(RestorePhase.RESUME_PATRONI)
    patroni_pause.resume(runtime)
    progress.begin(RestorePhase.REJOIN_REPLICAS)
    with nullcontext() if set_aside else reported_only(runtime):
        await_replicas(runtime)
        clone_delayed_replicas(runtime)
    call_agent(runtime.hosts[change.to], DiscardData("pgdata.replica"))
    progress.begin(RestorePhase.CLEAN_UP)
    remove_state_files(runtime, change.to)
    restart_pending_replicas(runtime)


@contextmanager
def reported_only(runtime: Runtime) -> Iterator[None]:
    """Do not let a replica's trouble stop the command, which may be the one that repairs it."""
    try:
        yield
    except KbpgError as error:
        runtime.report(f"warning: {error.message}")


def _protect_old_data(runtime: Runtime, change: Cutover, *, set_aside: bool) -> bool:
    """Return whether Patroni can be resumed without harm to the old primary's data; stop it there if necessary."""
    if change.leaving in runtime.hosts:
        with suppress(HostError):
            if _has_new_clone(runtime, change):
                return True
            set_aside = is_old_data_set_aside(runtime, change)
    # The agent moves the tablespaces, which a clone would overwrite
    return (set_aside and not runtime.context.inventory.postgresql.mounts) or stop_patroni(
        runtime, change.leaving
    )


def _has_new_clone(runtime: Runtime, change: Cutover) -> bool:
    """Return whether an earlier run resumed Patroni: the old primary's host has the restored data now."""
    pgdata = host_paths(runtime.context).pgdata
    both = f"[ -e {pgdata}.before-{change.stamp} ] && [ -e {pgdata}/PG_VERSION ]"
    return runtime.hosts[change.leaving].run(["sh", "-c", both], check=False).ok


def _keep_old_data_for_undo(runtime: Runtime, change: Cutover, name: str) -> None:
    """Finish setting the replaced data on `name` aside, and record where it ended. Raises `HostError`."""
    if not change.new_timeline:  # begun by an older version, whose agent is still installed
        return
    request = KeepForUndo(change.stamp, change.new_timeline, no_primary=not change.leaving)
    marker = call_agent(runtime.hosts[name], request)
    if marker is None:
        return

    def record(host: str) -> None:
        with nullcontext() if host == change.to else reported_only(runtime):
            call_agent(runtime.hosts[host], RecordCutover(marker))

    # On every host: the next restore needs it even if the repository is read-only
    parallel_map(record, connected_db_hosts(runtime, first=change.to))


def _retire_old_primary(runtime: Runtime, change: Cutover) -> None:
    leaving = runtime.hosts.get(change.leaving)
    if leaving is None:
        raise HostError(
            change.leaving,
            "is unreachable, and holds the data from before the restore",
            hint="bring it back, then run kbpg resume; resuming Patroni earlier could destroy that data",
        )
    pgdata = host_paths(runtime.context).pgdata
    if _has_new_clone(runtime, change):
        # This may have failed in that run. With tablespaces it must not be repeated: they are the clone's now
        if not runtime.context.inventory.postgresql.mounts:
            with reported_only(runtime):
                _keep_old_data_for_undo(runtime, change, change.leaving)
    else:
        stop_postgres(leaving, "fast")
        leaving.run(move_data_aside_command(pgdata, change.stamp))
        _keep_old_data_for_undo(runtime, change, change.leaving)
        if add_placeholder_if_disk_full(runtime, change.leaving, change.to):
            runtime.report(
                f"{change.leaving} has no disk space for a clone next to the old data, so it is not a replica"
            )
        leaving.run(["docker", "start", PATRONI], check=False)
