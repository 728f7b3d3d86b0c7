"""An upgrade's part in `consensus rebuild` and `site promote`.

If the cluster that served clients is lost, the other one takes over. As in a forced undo, that is first recorded as
`lossy`, so the same command completes it after an interruption.
"""

from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial

from kbpg.capabilities.migration.operations import cutover, routes
from kbpg.capabilities.migration.operations.sides import Sides, await_primary
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.state import (
    CUTTING_OVER,
    FINISHING,
    RUNNING,
    STANDBY,
    UNDOING,
    Side,
    Upgrade,
    read_upgrade,
)
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import KbpgError, Refused
from kbpg.common.local import format_kbpg_command
from kbpg.engine.model import Runtime
from kbpg.on_host.migration.messages import IsOpen, OpenCluster
from kbpg.operations.hooks import Recovery
from kbpg.services.state_file import UPGRADE_STATE
from kbpg.steps.resources.first_primary import allow_first_primary, choose_first_primary


def for_site_promotion(runtime: Runtime) -> Recovery | None:
    """The session has already taken the user's consent."""
    state = read_upgrade(runtime)
    if not (state and state.role == STANDBY and (state.may_have_cut_over or state.lossy)):
        return None
    return Recovery(
        runtime,
        loss=replace(state, serving=state.old.major).describe_takeover(),
        begin=partial(_record_takeover, runtime, state, state.old),
        finish=partial(_admit_clients, runtime),
        next_step=describe_separation(runtime, state),
    )


def describe_separation(promoted: Runtime, state: Upgrade) -> str:
    path = promoted.context.inventory.path
    edits = f"remove `site:` from {path}"
    if promoted.context.declared.versions.postgresql != state.old.major:
        edits += " and revert the changes that kbpg upgrade finish has made there"
    return (
        f"the other site cannot rejoin, so erase or delete its db hosts first; {edits}, "
        f"then run {format_kbpg_command(path, 'apply-all')}"
    )


def for_store_rebuild(runtime: Runtime) -> Recovery | None:
    """Raises `Refused` if a primary of the serving cluster would be the second one that accepts writes."""
    state = read_upgrade(runtime)
    if state is None or state.role == STANDBY:
        return None
    sides = Sides(runtime, state)
    if state.in_place:
        _require_no_other_primary(sides)
        return None
    if state.lossy:
        # After an interruption, the store may be rebuilt already, and the command will be refused
        if _has_primary(runtime) and not sides.call(state.serving, IsOpen(sides.server)):
            _admit_clients(runtime)
        return Recovery(runtime, finish=partial(_admit_clients, runtime))
    if state.phase not in (RUNNING, CUTTING_OVER):
        return None
    remaining = [side for side in (state.old, state.new) if sides.hosts.keys() & side.voters(sides.inventory)]
    if len(remaining) == 2:
        return Recovery(runtime, finish=partial(_resume_upgrade, sides))
    if remaining and (state.phase == CUTTING_OVER or remaining[0] == state.other_side):
        return _take_over(sides, remaining[0])
    return None


def _has_primary(runtime: Runtime) -> bool:
    with suppress(Refused):
        return bool(find_primary(runtime))
    return False


def _require_no_other_primary(sides: Sides) -> None:
    if _has_primary(sides.other):
        raise Refused(
            f"PostgreSQL {sides.state.other_side.major} has a primary, and the rebuild would add a second one",
            hint="run kbpg upgrade again, or kbpg upgrade undo --force",
        )


def _take_over(sides: Sides, survivor: Side) -> Recovery:
    runtime = sides.runtime(survivor.major)
    after = replace(sides.state, serving=survivor.major)
    end = format_kbpg_command(sides.inventory.path, "upgrade", after.ending_subcommand)
    return Recovery(
        runtime,
        loss=after.describe_takeover(),
        begin=partial(_record_takeover, runtime, sides.state, survivor),
        finish=partial(_admit_clients, runtime),
        next_step=f"replace {', '.join(after.other_side.hosts)} with empty servers, run kbpg step 01, then {end}",
    )


def _record_takeover(runtime: Runtime, state: Upgrade, survivor: Side) -> None:
    """The remaining hosts may be a minority, so each of them must have it."""
    phase = UNDOING if survivor == state.old else FINISHING
    state = replace(
        state, serving=survivor.major, phase=phase, lossy=True, rows_compared=None, serial=state.serial + 1
    )
    names = [host.name for host in runtime.context.inventory.db if host.name in runtime.hosts]
    UPGRADE_STATE.save(runtime, names, asdict(state))


def _admit_clients(runtime: Runtime) -> None:
    primary = runtime.hosts[await_primary(runtime)]
    server = agent.local_server(runtime.context)
    routes.route_to_own_version(runtime)
    if not agent.call_agent(primary, IsOpen(server)):
        agent.call_agent(primary, OpenCluster(server, skip_sequence_values=True))
    routes.require_writes_through_proxies(runtime)
    runtime.report(f"PostgreSQL {runtime.context.inventory.versions.postgresql} serves clients")


def _resume_upgrade(sides: Sides) -> None:
    try:
        ensure_other_primary(sides)
    except KbpgError as error:
        sides.report(f"warning: {error.message}; once that is fixed, run kbpg upgrade resync")
    cutover.settle(sides)


def ensure_other_primary(sides: Sides) -> None:
    """The cluster that follows loses its keys with the store too. Its catalogs keep it closed to clients."""
    other = sides.other
    if not _has_primary(other):
        # The node ignores and removes this permission if the store has its keys
        with suppress(Refused):
            allow_first_primary(other, choose_first_primary(other))
    await_primary(other)
