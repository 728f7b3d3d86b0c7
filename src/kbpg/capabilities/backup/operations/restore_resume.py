"""Decide whether an interrupted restore is finished or rolled back, and do that."""

from contextlib import suppress

from kbpg.capabilities.backup.operations.restore_copy import (
    COPY_START_TIMEOUT,
    ELECTION_TIMEOUT,
)
from kbpg.capabilities.backup.operations.restore_finish import finish_cutover, reported_only
from kbpg.capabilities.backup.operations.restore_placement import (
    run_agent_with_patroni_stopped,
)
from kbpg.capabilities.backup.operations.restore_replicas import await_replicas
from kbpg.capabilities.backup.operations.restore_rollback import (
    abandon_copy,
    describe_kept_copy,
    end_failed_cutover,
    read_copy_location,
    resumed_if_rollback_fails,
    roll_back_cutover,
)
from kbpg.capabilities.backup.operations.restore_stop import (
    is_old_data_set_aside,
)
from kbpg.capabilities.backup.services.agent import call_agent
from kbpg.capabilities.backup.services.restore_state import (
    ABANDONED,
    ABANDONING,
    COPY,
    COPYING,
    Cutover,
    connected_db_hosts,
    find_unfinished_restore,
    read_state_files,
    remove_state_files,
)
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.restart import request_restart
from kbpg.cluster.workflow import UnfinishedWork
from kbpg.common.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.options import Options
from kbpg.on_host.backup.messages import DiscardData, HoldsLeaderLock, RemoveCopy, RevertSwap
from kbpg.services.layout import PATRONI, PGBACKREST
from kbpg.services.missing_data import require_volumes_mounted
from kbpg.services.patroni import NodeFact
from kbpg.services.state_file import RESTORE_STATE
from kbpg.steps.resources.ownership import repair_service_file_owners

ROLLED_BACK = "an interrupted restore was rolled back: the original data is live, and nothing was restored"


def unfinished(context: Context, options: Options) -> UnfinishedWork:
    return UnfinishedWork(finish=lambda opening: resolve_interrupted_restore(opening.make_runtime()))


def resolve_interrupted_restore(runtime: Runtime) -> None:
    """Finish or roll back an interrupted restore, if there is one, and report which. Raises `KbpgError`."""
    found = read_state_files(runtime)
    change = find_unfinished_restore(found)
    if change is None:
        if any(found.values()):
            remove_state_files(runtime, "")
        return
    try:
        _finish_or_roll_back(runtime, change)
    except KbpgError as error:
        path = RESTORE_STATE.path(runtime.context)
        given_up = f"a restore on {change.to} was interrupted; to abandon it, remove {path} on the db hosts"
        error.detail = (*error.detail, given_up)
        raise


def _finish_or_roll_back(runtime: Runtime, change: Cutover) -> None:
    if change.stage == COPYING:  # the copy stays, for the same command or kbpg restore discard
        return
    # This runs before the command that would repair the hosts
    repair_service_file_owners(runtime)
    for name in connected_db_hosts(runtime, first=change.to):
        with suppress(HostError):
            runtime.hosts[name].run(["docker", "start", PGBACKREST], check=False)
    if change.stage in (ABANDONING, ABANDONED):
        with reported_only(runtime):
            if change.stage == ABANDONING:
                abandon_copy(runtime, change)
            _clean_up_abandoned_copy(runtime, change)
        return
    with resumed_if_rollback_fails(runtime, change):
        host = runtime.hosts.get(change.to)
        if host is None:
            raise HostError(change.to, "is unreachable, and a restore on it was interrupted")
        require_volumes_mounted(
            runtime, [change.to], "resolve the interrupted restore", "restored data that has served clients"
        )
        rolled_back = not _copy_may_have_been_primary(runtime, change) and roll_back_cutover(runtime, change)
    if rolled_back:
        end_failed_cutover(runtime, change)
        runtime.report(ROLLED_BACK)
        call_agent(host, HoldsLeaderLock())  # waits until there is a primary
        _report_kept_copy(runtime)
        with reported_only(runtime):
            await_replicas(runtime)
    else:
        serving = _ensure_restored_primary(runtime, change)
        runtime.report(f"finishing an interrupted restore: the restored data is live on {serving}")
        finish_cutover(runtime, change)


def _report_kept_copy(runtime: Runtime) -> None:
    for line in describe_kept_copy(runtime):
        runtime.report(line)


def _copy_may_have_been_primary(runtime: Runtime, change: Cutover) -> bool:
    """Return whether there is no primary, and only the copy could have been one since the old primary stopped.

    It may have been the primary briefly, until its host failed. Promoting it loses nothing, because the old primary's
    data is kept. Raises `HostError`.
    """
    if (
        change.leaving not in runtime.hosts
        or read_copy_location(runtime, change) != "instead"
        or not (change.is_in_place or is_old_data_set_aside(runtime, change))
    ):
        return False
    try:
        find_primary(runtime)
    except Refused:
        return True
    return False


def _ensure_restored_primary(runtime: Runtime, change: Cutover) -> str:
    """Return the primary that serves the restored data. Raises `HostError`, `NotConverged`.

    Without a primary, a paused Patroni starts no PostgreSQL, and once resumed it might choose the old data. So the
    copy is started first and takes the leader lock.
    """
    host = runtime.hosts[change.to]
    node = NodeFact(runtime.context.inventory.ports.patroni)
    for _ in runtime.poll(ELECTION_TIMEOUT, each=[change.to]):
        if call_agent(host, HoldsLeaderLock()):
            return change.to
        with suppress(Refused):
            if (primary := find_primary(runtime)) != change.to:
                return primary
        found = runtime.facts.get_or_none(node, change.to)
        if found and found.paused and not found.is_primary:
            request_restart(runtime.for_place(change.to), COPY_START_TIMEOUT)
    raise NotConverged("there is no primary for the restored data", hint="kbpg status")


def _clean_up_abandoned_copy(runtime: Runtime, change: Cutover) -> None:
    """Make the copy's host a replica again, once it is back. Raises `KbpgError`."""
    if host := runtime.hosts.get(change.to):
        require_volumes_mounted(runtime, [change.to], "resolve the interrupted restore", "the restored copy")
        location = read_copy_location(runtime, change)
        if location == "led":  # Patroni has rewound the copy, which follows the original data now
            if change.name == COPY:  # or has cloned over the tablespaces of a copy that was being moved
                call_agent(host, RemoveCopy(COPY))
            call_agent(host, DiscardData("pgdata.replica"))
        elif location != "beside":
            if location == "instead" and change.name == COPY:
                # Patroni hangs if it is stopped while it starts, and this data needs no clean shutdown
                host.run(["docker", "stop", "--time", "5", PATRONI], check=False)
            run_agent_with_patroni_stopped(runtime, change.to, RevertSwap(change.name, change.stamp))
        host.run(["docker", "start", PATRONI])
        end_failed_cutover(runtime, change)
    elif change.to in runtime.context.db_names:
        return
    else:
        remove_state_files(runtime, change.to)
    runtime.report(ROLLED_BACK)
    _report_kept_copy(runtime)
    await_replicas(runtime)
