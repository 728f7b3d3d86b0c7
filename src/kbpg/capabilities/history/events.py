"""Events that may explain a change in load. They come from the hosts, and so include what teammates did."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from itertools import pairwise

from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.capabilities.history.reader import History
from kbpg.cluster.records.applied import APPLIED_STATE, newest_copy, read_copies
from kbpg.cluster.records.snapshot import changed_keys
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.transport.host import Reader
from kbpg.health.batch import query_hosts
from kbpg.on_host.history.model import TimeRange

MAX_NAMED_KEYS = 3


class EventKind(StrEnum):
    PRIMARY = "primary"
    BACKUP = "backup"
    CHANGE = "change"


@dataclass(frozen=True, order=True)
class Event:
    """Only a backup ends later than it starts."""

    start: int
    end: int
    kind: EventKind
    text: str


def read_events(
    context: Context, hosts: Mapping[str, Reader], history: History, time_range: TimeRange
) -> list[Event]:
    """Return the events that the responding hosts know of, oldest first."""
    backup_state = BackupStateFact(context.inventory.cluster.base_dir)
    names = [name for name in context.db_names if name in hosts]
    facts = query_hosts(hosts, dict.fromkeys(names, (APPLIED_STATE.fact(context), backup_state)))
    events = {
        *primary_changes(history),
        *_backups(facts, backup_state, names),
        *_applied_changes(context, facts),
    }
    return sorted(event for event in events if event.start < time_range.end and event.end >= time_range.start)


def primary_changes(history: History) -> Iterator[Event]:
    for previous, current in pairwise(history.primaries):
        if current.node != previous.node:
            text = f"{current.node} replaced {previous.node} as the primary"
            yield Event(current.at, current.at, EventKind.PRIMARY, text)


def _backups(facts: Facts, backup_state: BackupStateFact, names: list[str]) -> Iterator[Event]:
    for name in names:
        state = facts.get_or_none(backup_state, name)
        if state is None:
            continue
        for backup in state.own_stanza.backups:
            start = int(backup.started.timestamp())
            end = int(backup.ended.timestamp())
            yield Event(start, end, EventKind.BACKUP, f"{backup.kind} backup")


def _applied_changes(context: Context, facts: Facts) -> Iterator[Event]:
    record = newest_copy(context, read_copies(context, facts))
    for previous, revision in pairwise(record.revisions):
        keys = changed_keys(previous.settings, revision.settings)
        text = f"{revision.origin.who} changed {', '.join(keys[:MAX_NAMED_KEYS])}"
        if len(keys) > MAX_NAMED_KEYS:
            text += f" and {len(keys) - MAX_NAMED_KEYS} more"
        if revision.result != "applied":
            text += f" ({revision.result})"
        at = int(datetime.fromisoformat(revision.origin.at).timestamp())
        yield Event(at, at, EventKind.CHANGE, text)
