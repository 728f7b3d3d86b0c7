"""Decide whether an interrupted restore is finished or rolled back, and do that."""

from __future__ import annotations

from contextlib import suppress

from kbpg.backup.agent.messages import DiscardData, HoldsLeaderLock, RevertSwap
from kbpg.backup.operations.restore_copy import (
    COPY_START_TIMEOUT,
    ELECTION_TIMEOUT,
    discard_copy,
)
from kbpg.backup.operations.restore_finish import finish_cutover, reported_only
from kbpg.backup.operations.restore_placement import (
    run_agent_with_patroni_stopped,
)
from kbpg.backup.operations.restore_replicas import await_replicas
from kbpg.backup.operations.restore_rollback import (
    abandon_copy,
    read_copy_location,
    resumed_if_rollback_fails,
    roll_back_cutover,
)
from kbpg.backup.operations.restore_stop import (
    is_old_data_set_aside,
)
from kbpg.backup.services.agent import call_agent
from kbpg.backup.services.restore_state import (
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
from kbpg.engine.context import Context
from kbpg.engine.model import Site
from kbpg.engine.options import Options
from kbpg.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.resources.ownership import repair_service_file_owners
from kbpg.services.layout import PATRONI, PGBACKREST
from kbpg.services.patroni import NodeFact
from kbpg.services.state_file import RESTORE_STATE
from kbpg.workflow import UnfinishedWork

ROLLED_BACK = "an interrupted restore was rolled back: the original data is live, and nothing was restored"


def unfinished(context: Context, options: Options) -> UnfinishedWork:
    return UnfinishedWork(finish=lambda opening: resolve_interrupted_restore(opening.make_site()))


def resolve_interrupted_restore(site: Site) -> None:
    """Finish or roll back an interrupted restore, if there is one, and report which. Raises `KbpgError`."""
    found = read_state_files(site)
    change = find_unfinished_restore(found)
    if change is None:
        if any(found.values()):
            remove_state_files(site, "")
        return
    try:
        _finish_or_roll_back(site, change)
    except KbpgError as error:
        path = RESTORE_STATE.path(site.context)
        given_up = f"a restore on {change.to} was interrupted; to abandon it, remove {path} on the db hosts"
        error.detail = (*error.detail, given_up)
        raise


def _finish_or_roll_back(site: Site, change: Cutover) -> None:
    if change.stage == COPYING:  # the copy stays, for the same command or kbpg restore discard
        return
    # This runs before the command that would repair the hosts
    repair_service_file_owners(site)
    for name in connected_db_hosts(site, first=change.to):
        with suppress(HostError):
            site.hosts[name].run(["docker", "start", PGBACKREST], check=False)
    if change.stage in (ABANDONING, ABANDONED):
        with reported_only(site):
            if change.stage == ABANDONING:
                abandon_copy(site, change)
            _clean_up_abandoned_copy(site, change)
        return
    with resumed_if_rollback_fails(site, change):
        host = site.hosts.get(change.to)
        if host is None:
            raise HostError(change.to, "is unreachable, and a restore on it was interrupted")
        rolled_back = not _copy_may_have_been_primary(site, change) and roll_back_cutover(site, change)
    if rolled_back:
        remove_state_files(site, change.to)
        site.say(ROLLED_BACK)
        call_agent(host, HoldsLeaderLock())  # waits until there is a primary
        with reported_only(site):
            await_replicas(site)
    else:
        serving = _ensure_restored_primary(site, change)
        site.say(f"finishing an interrupted restore: the restored data is live on {serving}")
        finish_cutover(site, change)


def _copy_may_have_been_primary(site: Site, change: Cutover) -> bool:
    """Return whether there is no primary, and only the copy could have been one since the old primary stopped.

    It may have been the primary briefly, until its host failed. Promoting it loses nothing, because the old primary's
    data is kept. Raises `HostError`.
    """
    if (
        change.leaving not in site.hosts
        or read_copy_location(site, change) != "instead"
        or not (change.is_in_place or is_old_data_set_aside(site, change))
    ):
        return False
    try:
        find_primary(site)
    except Refused:
        return True
    return False


def _ensure_restored_primary(site: Site, change: Cutover) -> str:
    """Return the primary that serves the restored data. Raises `HostError`, `NotConverged`.

    Without a primary, a paused Patroni starts no PostgreSQL, and once resumed it might choose the old data. So the
    copy is started first and takes the leader lock.
    """
    host, node = site.hosts[change.to], NodeFact(site.context.inventory.ports.patroni)
    for _ in site.poll(ELECTION_TIMEOUT, each=[change.to]):
        if call_agent(host, HoldsLeaderLock()):
            return change.to
        with suppress(Refused):
            if (leading := find_primary(site)) != change.to:
                return leading
        found = site.facts.get_or_none(node, change.to)
        if found and found.paused and not found.is_primary:
            request_restart(site.for_place(change.to), COPY_START_TIMEOUT)
    raise NotConverged("there is no primary for the restored data", hint="kbpg status")


def _clean_up_abandoned_copy(site: Site, change: Cutover) -> None:
    """Make the copy's host a replica again, once it is back. Raises `KbpgError`."""
    if host := site.hosts.get(change.to):
        location = read_copy_location(site, change)
        if location == "led":  # Patroni has rewound the copy, which follows the original data now
            call_agent(host, DiscardData("pgdata.replica"))
        elif location != "beside":
            if location == "instead" and change.name == COPY:
                # Patroni hangs if it is stopped while it starts, and this data needs no clean shutdown
                host.run(["docker", "stop", "--time", "5", PATRONI], check=False)
            run_agent_with_patroni_stopped(site, change.to, RevertSwap(change.name, change.stamp))
        host.run(["docker", "start", PATRONI])
        if change.name == COPY:
            discard_copy(site, change.to)
    elif change.to in site.context.db_names:
        return
    remove_state_files(site, change.to)
    site.say(ROLLED_BACK)
    await_replicas(site)
