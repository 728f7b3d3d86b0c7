"""A site's role, and the changes that the other site has missed."""

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass

from kbpg.common.errors import HostError
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Runtime
from kbpg.services.data_directory import parse_json_object
from kbpg.services.state_file import StateFile

PENDING_STATE = StateFile("pending.json")
"""JSON: `changes` lists what this site has, and the other may lack."""
APPLY_TO_ALL_SITES = ("apply-all", "--all-sites")
_CURRENT_SPELLINGS: dict[tuple[str, ...], tuple[str, ...]] = {
    ("credentials", "replace-ca", "--finish"): ("credentials", "replace-ca", "finish")
}
"""By the spelling that releases up to kbpg 0.8 have stored."""
_FINISHING_COMMAND = re.compile(
    r"credentials (renew-tls|replace-ca finish)|access revoke \w+( --disconnect)?"
)
"""Users run the command as printed, so a host's file can name only these instead of `APPLY_TO_ALL_SITES`."""


@dataclass(frozen=True)
class SharedChange:
    """A change that both sites need. `command` has the arguments with which kbpg finishes it."""

    description: str
    command: tuple[str, ...] = APPLY_TO_ALL_SITES
    revokes_access: bool = False

    def is_included_in(self, other: SharedChange) -> bool:
        """Return whether finishing `other` also finishes this change."""
        is_same = self.description == other.description or other == WHOLE_INVENTORY
        return is_same and set(self.command) <= set(other.command)


WHOLE_INVENTORY = SharedChange("the inventory's changes")


def pending_changes(context: Context, facts: Facts) -> list[SharedChange]:
    """Return those that any db host lists: another may have been down when they were recorded."""
    found: list[SharedChange] = []
    for name in context.db_names:
        file = facts.get_or_none(PENDING_STATE.fact(context), name)
        with suppress(KeyError, TypeError):
            for each in parse_json_object((file and file.text) or "")["changes"]:
                stored = tuple(map(str, each["command"]))
                command = _CURRENT_SPELLINGS.get(stored, stored)
                if not _FINISHING_COMMAND.fullmatch(" ".join(command)):
                    command = APPLY_TO_ALL_SITES
                found.append(SharedChange(str(each["description"]), command, bool(each["revokes_access"])))
    return list(dict.fromkeys(found))


def read_pending_changes(runtime: Runtime) -> list[SharedChange]:
    return pending_changes(runtime.context, PENDING_STATE.read_all(runtime))


def record_pending(runtime: Runtime, change: SharedChange) -> list[HostError]:
    """Add it on the connected db hosts, and return the errors of those that could not store it."""
    return _save(runtime, dict.fromkeys((*read_pending_changes(runtime), change)))


def clear_pending(runtime: Runtime, finished: SharedChange) -> list[HostError]:
    found = read_pending_changes(runtime)
    left = [each for each in found if not each.is_included_in(finished)]
    return _save(runtime, left) if left != found else []


def _save(runtime: Runtime, changes: Iterable[SharedChange]) -> list[HostError]:
    names = [name for name in runtime.context.db_names if name in runtime.hosts]
    return PENDING_STATE.save(runtime, names, {"changes": [asdict(each) for each in changes]}, optional=names)
