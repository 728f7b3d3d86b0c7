"""The phases of a restore, and the state file on the db hosts from which it is resumed."""

import json
import shlex
from collections.abc import Collection
from dataclasses import asdict, dataclass, replace

from kbpg.common.errors import Refused
from kbpg.common.phases import Begins, Phase, RecordedProgress
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Runtime
from kbpg.on_host.codec import from_json
from kbpg.services.state_file import RESTORE_STATE, DamagedState, is_plain_name

COPY = "restored"
"""The name of the copy; there is only one at a time."""
COPYING, CUTTING_OVER, SERVING = "copying", "changing", "serving"
"""The stages of a restore: copying next to the live data; the cutover; the restored data has become the primary."""
ABANDONING, ABANDONED = "abandoning", "abandoned"
"""Before and after Patroni is resumed with the original data, although the copy's host still has the copy."""
_STAGE_RANKS = {COPYING: 0, CUTTING_OVER: 1, ABANDONING: 2, ABANDONED: 3, SERVING: 3}


class RestorePhase(Phase):
    """An interrupted cutover is rolled back before `RESUME_CLIENTS`, and finished from there on."""

    RESERVE_HOST = Begins(recorded=COPYING)
    RECOVER = Begins("{host}: restoring a copy from {source}")
    LOAD = Begins()  # a partial restore ends with this
    PREPARE_COPY = Begins()
    PAUSE_PATRONI = Begins(recorded=CUTTING_OVER)
    START_COPY = Begins("{host}: replacing its data directory with the restored data")
    PAUSE_CLIENTS = Begins()
    STOP_PRIMARY = Begins()
    RESUME_CLIENTS = Begins()
    UPDATE_LOGINS = Begins()
    KEEP_OLD_DATA = Begins(recorded=SERVING)
    RESUME_PATRONI = Begins()
    REJOIN_REPLICAS = Begins()
    CLEAN_UP = Begins()
    # After a failure
    ROLL_BACK = Begins()
    ABANDON = Begins(recorded=ABANDONING)


@dataclass(frozen=True)
class Cutover:
    """A cutover from the primary `leaving` to the copy `name` on host `to`. `stamp` is used to name the kept data.

    `timeline` is the primary's from before the copy was made, 0 if unknown. `leaving` is "" if the cluster has no
    primary. `new_timeline` is the copy's, once it is ready for the cutover.
    """

    leaving: str
    to: str
    name: str
    stamp: str
    timeline: int = 0
    stage: str = CUTTING_OVER
    new_timeline: int = 0

    @property
    def is_in_place(self) -> bool:
        """Whether the copy is on the primary's own host, which is the only db host."""
        return self.leaving == self.to


class DamagedRestoreState(Refused):
    """A state file cannot be read, so a cutover may be half done. The hint is a shell command."""


def cutovers_by_host(context: Context, facts: Facts, names: Collection[str]) -> dict[str, Cutover | None]:
    """Return the recorded cutover, or None, for each of these db hosts that responds.

    Raises `DamagedRestoreState`.
    """
    try:
        return RESTORE_STATE.copies(context, facts, names, _parse_cutover)
    except DamagedState as damaged:
        raise _damaged_state_error(context, damaged) from None


def _parse_cutover(text: str) -> Cutover:
    change = from_json(Cutover, json.loads(text))
    if not all(map(is_plain_name, (change.name, change.stamp, change.to, change.leaving or change.to))):
        raise ValueError("invalid name")
    return change


def _damaged_state_error(context: Context, damaged: DamagedState) -> DamagedRestoreState:
    def on_host(name: str, *argv: str) -> str:
        return context.ssh_command(name, shlex.join(argv))

    path = RESTORE_STATE.path(context)
    if change := find_unfinished_restore(damaged.intact):
        source = next(name for name, each in damaged.intact.items() if each == change)
        advice = f"{source} records an unfinished restore: copy its file"
        commands = [
            f"{on_host(source, 'cat', path)} | {on_host(name, 'tee', path)}" for name in damaged.hosts
        ]
    else:
        advice = (
            "no other db host records an unfinished restore: set the file aside; if kbpg status then shows "
            "that failover is paused, check that the primary has the data that you expect before you resume it"
        )
        commands = [on_host(name, "mv", path, f"{path}.damaged") for name in damaged.hosts]
    return DamagedRestoreState(damaged.message, detail=[advice], hint=" && ".join(commands))


def find_unfinished_restore(noted: dict[str, Cutover | None]) -> Cutover | None:
    """Return the unfinished restore at the furthest stage that any host has recorded; None if there is none.

    The host with the copy is authoritative. If it is not responding, all others must agree, since any one of them may
    have been down when the restore finished.
    """
    for change in filter(None, noted.values()):
        same = {name: each for name, each in noted.items() if each and _is_same_restore(each, change)}
        if len(same) == len(noted) or change.to in same:
            return max(same.values(), key=lambda each: _STAGE_RANKS.get(each.stage, 1))
    return None


def _is_same_restore(one: Cutover, other: Cutover) -> bool:
    """Return whether both records belong to the same restore, at whatever stage."""
    return replace(one, stage=other.stage, new_timeline=other.new_timeline) == other


def connected_db_hosts(runtime: Runtime, first: str = "") -> list[str]:
    names = [name for name in runtime.context.db_names if name in runtime.hosts]
    return sorted(names, key=lambda name: name != first)


def restore_progress(runtime: Runtime, change: Cutover) -> RecordedProgress[Cutover]:
    def save(state: Cutover) -> Cutover:
        names = connected_db_hosts(runtime, first=state.to)
        if live := {SERVING: state.to, ABANDONING: state.leaving, ABANDONED: state.leaving}.get(state.stage):
            # Patroni is paused, and must not stay so because of a host that does not have the live data
            RESTORE_STATE.save(runtime, names, asdict(state), optional=set(names) - {live})
        else:  # last on the copy's host, whose file decides
            RESTORE_STATE.save(runtime, reversed(names), asdict(state))
        return state

    return RecordedProgress(change, save, runtime.report, phase_field="stage")


def record_kept_copy(runtime: Runtime, change: Cutover, stamp: str) -> None:
    """Return to the stage `COPYING`. Raises `HostError` only for the copy's host.

    The new `stamp` makes it another restore, so the file of a host that is down now cannot revive the cutover.
    """
    kept = replace(change, stamp=stamp, stage=COPYING)
    names = connected_db_hosts(runtime, first=change.to)
    RESTORE_STATE.save(runtime, reversed(names), asdict(kept), optional=set(names) - {change.to})


def remove_state_files(runtime: Runtime, copy_on: str) -> None:
    """Raises `HostError` only for the copy's host: files left on other hosts are ignored."""
    names = connected_db_hosts(runtime, first=copy_on)
    RESTORE_STATE.clear(runtime, names, optional=set(names) - {copy_on})


def read_state_files(runtime: Runtime) -> dict[str, Cutover | None]:
    return cutovers_by_host(runtime.context, RESTORE_STATE.read_all(runtime), connected_db_hosts(runtime))


def pending_restore(runtime: Runtime) -> Cutover | None:
    """Return the restore that has begun and not finished, if any. Raises `Refused` if its record must be kept."""
    change = find_unfinished_restore(read_state_files(runtime))
    if change and change.stage in (ABANDONING, ABANDONED):
        raise Refused(
            f"{change.to} still has the copy of a failed restore",
            hint="repair that host or remove it from the inventory, then run kbpg apply-all",
        )
    return change
