"""Find the file of the data directory that a message of the restart probe, or of PostgreSQL's start, is about."""

import re

BASE_CONF = "postgresql.base.conf"
CONTROL_FILE = "global/pg_control"
ORIGINS_FILE = "pg_logical/replorigin_checkpoint"

_SLOT_STATE = r"pg_replslot/([a-z0-9_]{1,63})/state"
_DAMAGED_FILE = (
    rf'({re.escape(BASE_CONF)})"',
    # on_host/node/start_check.py
    rf"^({_SLOT_STATE}|{CONTROL_FILE}|{ORIGINS_FILE}) is damaged",
    rf"No such file or directory: '[^']*/({_SLOT_STATE})'",
    # RestoreSlotFromDisk in PostgreSQL's slot.c
    rf'replication slot file "({_SLOT_STATE})"',
    rf'could not (?:open|read) file "({_SLOT_STATE})": (?:No such file|read \d+ of)',
)
_OTHER_CAUSE = re.compile(
    "Permission denied|No space left|Input/output error|Read-only file|Too many open files"
)
"""The file may be intact, and a new one would not help."""
_DATA_PATH = re.compile(r"\b(?:PG_VERSION|base/|global/|pg_[a-z]+)[\w/.]*")


def find_repairable_file(message: str) -> str | None:
    """Return the path, relative to the data directory, of a damaged file that can be replaced by itself."""
    if _OTHER_CAUSE.search(message):
        return None
    matches = (re.search(pattern, message) for pattern in _DAMAGED_FILE)
    return next((match[1] for match in matches if match), None)


def slot_of(file: str) -> str | None:
    """Return the replication slot whose state file this is."""
    match = re.fullmatch(_SLOT_STATE, file)
    return match[1] if match else None


def is_missing_checkpoint(probe_fault: str) -> bool:
    """Return whether the restart probe could not read the last checkpoint's record (on_host/node/start_check.py)."""
    return probe_fault.startswith("the WAL with the last checkpoint")


def is_same_damage(probe_fault: str, start_error: str) -> bool:
    """Return whether PostgreSQL has failed on the path in which the restart probe has found a fault."""
    path = _DATA_PATH.search(probe_fault)
    return path is not None and f'"{path[0]}' in start_error and not _OTHER_CAUSE.search(start_error)
