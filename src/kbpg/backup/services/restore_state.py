"""The state file on the db hosts that allows an interrupted restore to be resumed."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from kbpg.engine.facts import Facts, NotKnown
from kbpg.services.state_file import RESTORE_STATE

if TYPE_CHECKING:
    from kbpg.engine.context import Context


COPYING, CUTTING_OVER, SERVING = "copying", "changing", "serving"
"""The stages of a restore: copying next to the live data; the cutover; the restored data has become the primary."""
ABANDONED = "abandoned"
"""Patroni was resumed with the original data, although the copy's host could not be given its own data back."""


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

    def to_json_text(self) -> str:
        """Return the contents of the state file."""
        return json.dumps(self.__dict__) + "\n"


def cutovers_by_host(context: Context, facts: Facts, names: Iterable[str]) -> dict[str, Cutover | None]:
    """Return the recorded cutover, or None, for each of these db hosts that responds."""
    found = dict[str, Cutover | None]()
    for name in names:
        with suppress(NotKnown):
            note = facts.get(RESTORE_STATE.fact(context), name)
            found[name] = _parse_cutover(note.text if note else None)
    return found


def _parse_cutover(text: str | None) -> Cutover | None:
    try:
        return Cutover(**json.loads(text or ""))
    except (ValueError, TypeError):
        return None


def find_unfinished_restore(noted: dict[str, Cutover | None]) -> Cutover | None:
    """Return the unfinished restore at the furthest stage that any host has recorded; None if there is none.

    The host with the copy is authoritative. If it is not responding, all others must agree, since any one of them may
    have been down when the restore finished.
    """
    for change in filter(None, noted.values()):
        same = {name: each for name, each in noted.items() if each and _is_same_restore(each, change)}
        if len(same) == len(noted) or change.to in same:
            return max(
                same.values(), key=lambda each: (each.stage in (SERVING, ABANDONED), each.stage != COPYING)
            )
    return None


def _is_same_restore(one: Cutover, other: Cutover) -> bool:
    """Return whether both records belong to the same restore, at whatever stage."""
    return replace(one, stage=other.stage, new_timeline=other.new_timeline) == other
