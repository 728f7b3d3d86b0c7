"""Find out from its log why PostgreSQL does not start."""

import re
from collections.abc import Iterable

_FATAL = re.compile(r"(?:FATAL|PANIC):  .*|^postgres: .*")
"""The postmaster reports some contradictory settings without a severity (postmaster.c)."""
_SESSION_ERROR = re.compile(
    "the database system is|terminating |authentication failed|pg_hba.conf (entry|rejects)|connection to client"
    "|could not (connect to the primary|receive|send|start WAL streaming)|archive command"
)
"""FATAL messages that end one process, and not the server."""
_REJECTED_VALUE = re.compile(
    r"LOG:  .*(invalid value for|valid range for|unrecognized configuration|requires a|syntax error"
    r"|could not open configuration file|configuration file recursion).*"
)
"""What precedes the FATAL message that a configuration file contains errors."""
_EXPLANATION = re.compile(r"(?:DETAIL|HINT):  .*")
_STARTED = "database system is ready to accept"


def failed_starts(log: Iterable[str]) -> list[list[str]]:
    """Return, for each failed start since the last successful one, its FATAL line and those that explain it."""
    starts: list[list[str]] = []
    rejected: list[str] = []
    explained: list[str] = []
    for line in log:
        if _STARTED in line:
            starts, rejected = [], []
        elif found := _EXPLANATION.search(line):
            explained.append(found[0])
        elif found := _REJECTED_VALUE.search(line):
            rejected.append(found[0])
            explained = rejected
        elif (found := _FATAL.search(line)) and not _SESSION_ERROR.search(line):
            explained, rejected = [found[0], *dict.fromkeys(rejected)], []
            starts.append(explained)
        else:
            explained = []
    return starts


def startup_error(log: Iterable[str]) -> list[str]:
    """Return the last of the `failed_starts`; empty if there is none."""
    return next(reversed(failed_starts(log)), [])
