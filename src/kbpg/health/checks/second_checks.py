"""Confirm why a replica cannot follow, without its log. Each check returns None if it disagrees or lacks a fact."""

from collections.abc import Callable, Mapping

from kbpg.common.wal import format_lsn
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.cdc import member_slot_name
from kbpg.services.damaged_files import is_missing_checkpoint
from kbpg.services.host_probes import DataProbeFact
from kbpg.services.replica_wal import (
    ControlPositionFact,
    Position,
    RecordStartFact,
    WalFiles,
    WalFilesFact,
    reported_position,
)


def _confirm_no_checkpoint(snapshot: Snapshot, host: str, primary: str) -> str | None:
    probe = snapshot.if_queried(DataProbeFact(), host)
    return probe.detail if probe and is_missing_checkpoint(probe.detail) else None


def _confirm_wal_removed(snapshot: Snapshot, host: str, primary: str) -> str | None:
    slot = member_slot_name(host)
    slots = snapshot.on_primary(snapshot.ask.views.slots) or ()
    if any(name == slot and status == "lost" for name, _, _, status, _ in slots):
        return f'{primary} reports that slot "{slot}" is lost'
    replica = snapshot.patroni_status(host)
    position = _position(snapshot, host)
    end = _position(snapshot, primary)
    files = snapshot.if_queried(WalFilesFact(snapshot.context.superuser_login()), primary)
    if not (replica and position and end and files):
        return None
    history = files.history(end.timeline)
    needed_lsn = max(position.lsn, replica.received_lsn)
    if history is None or needed_lsn >= end.lsn:
        return None
    segment = history.segment(needed_lsn // files.segment_size, files.segment_size)
    if segment in files.segments:
        return None
    return f"it needs the WAL from {format_lsn(needed_lsn)}, but {primary} has no segment {segment}"


def _confirm_divergence(snapshot: Snapshot, host: str, primary: str) -> str | None:
    login = snapshot.context.superuser_login()
    position = _position(snapshot, host)
    end = _position(snapshot, primary)
    files = snapshot.if_queried(WalFilesFact(login), primary)
    if not (position and end and files):
        return None
    history = files.history(end.timeline)
    if history is None:
        return None
    place = f"{format_lsn(position.lsn)} on timeline {position.timeline}"
    is_ahead = position.timeline == end.timeline and position.lsn > end.lsn
    if is_ahead or not history.contains(position.timeline, position.lsn):
        return f"it has replayed up to {place}, which is not in the history of {primary}"
    # Two nodes may have been promoted to the same timeline number
    own_files = snapshot.if_queried(WalFilesFact(login), host)
    own_forks = _forks(own_files, position.timeline) if own_files else None
    forks = _forks(files, position.timeline)
    if own_forks and forks and own_forks != forks:
        return f"its timeline {position.timeline} has another history than that of {primary}"
    has_later_wal = position.lsn < end.lsn and history.contains(position.timeline, position.lsn + 1)
    is_record = snapshot.if_queried(RecordStartFact(login, position.timeline, position.lsn), primary)
    if has_later_wal and is_record is False:
        return f"it has replayed up to {place}, where no record begins in the WAL of {primary}"
    return None


def _forks(files: WalFiles, timeline: int) -> list[Position] | None:
    history = files.history(timeline)
    return [Position(fork.timeline, fork.lsn) for fork in history.forks] if history else None


def _position(snapshot: Snapshot, host: str) -> Position | None:
    node = snapshot.patroni_status(host)
    reported = reported_position(node) if node else None
    return reported or snapshot.if_queried(ControlPositionFact(), host)


SECOND_CHECKS: Mapping[str, Callable[[Snapshot, str, str], str | None]] = {
    "replica-no-checkpoint": _confirm_no_checkpoint,
    "replica-wal-removed": _confirm_wal_removed,
    "replica-diverged": _confirm_divergence,
}
"""By finding. The arguments are the snapshot, the replica and the primary."""
