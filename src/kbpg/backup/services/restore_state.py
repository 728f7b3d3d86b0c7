"""The note on the db hosts of a restore that has begun, for whoever comes next where kbpg is killed."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.services.files import FileFact
from kbpg.services.layout import layout

if TYPE_CHECKING:
    from kbpg.engine.context import Context


COPYING, CHANGING, SERVING = "copying", "changing", "serving"
"""How far a restore is: a copy is made beside the living data; clients change over; the restored data has led."""


@dataclass(frozen=True)
class Change:
    """A change-over: from which leader, to the data `name` on which host; `stamp` is in the names of what is kept.

    `timeline` is the leader's from before the copy was made, 0 where it is not known. `leaving` is "" if the cluster
    has no primary. `new_timeline` is the copy's, once it is ready for the cutover.
    """

    leaving: str
    to: str
    name: str
    stamp: str
    timeline: int = 0
    stage: str = CHANGING
    new_timeline: int = 0

    def text(self) -> str:
        """Return the note."""
        return json.dumps(self.__dict__) + "\n"


def restore_note(context: Context) -> FileFact:
    """Return the question for the note on a db host."""
    return FileFact(f"{layout(context).own}/restore.json")


def asked(context: Context) -> dict[str, list[Fact[object]]]:
    """Return what tells whether there is a note, and whom to ask."""
    return {name: [restore_note(context)] for name in context.db_names}


def is_noted(context: Context, facts: Facts) -> bool:
    """Return whether a db host has a note."""
    return any(facts.known(restore_note(context), name) for name in context.db_names)


def noted(context: Context, facts: Facts, names: Iterable[str]) -> dict[str, Change | None]:
    """Return what each of these db hosts that answers has noted."""
    found = dict[str, Change | None]()
    for name in names:
        with suppress(NotKnown):
            note = facts.get(restore_note(context), name)
            found[name] = _read(note.text if note else None)
    return found


def _read(text: str | None) -> Change | None:
    try:
        return Change(**json.loads(text or ""))
    except (ValueError, TypeError):
        return None


def broken_off(noted: dict[str, Change | None]) -> Change | None:
    """Return the restore that is not ended, as far as any host knows that it got; None without one.

    The host of the copy knows. Where it does not answer, all others have to agree: a single one may have been away
    when the restore ended.
    """
    for change in filter(None, noted.values()):
        same = {name: each for name, each in noted.items() if each and _same(each, change)}
        if len(same) == len(noted) or change.to in same:
            return max(same.values(), key=lambda each: (each.stage == SERVING, each.stage != COPYING))
    return None


def _same(one: Change, other: Change) -> bool:
    """Return whether these are notes of one restore, however far it was."""
    return replace(one, stage=other.stage, new_timeline=other.new_timeline) == other
