"""Recognize the level and the message in a line of any service."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import IntEnum


class Level(IntEnum):
    DEBUG = 0
    INFO = 1
    WARNING = 2
    ERROR = 3
    CRITICAL = 4

    def __str__(self) -> str:
        return self.name.lower()


_LEVELS = {
    **dict.fromkeys(("DEBUG", "NOISE", "TRACE"), Level.DEBUG),
    **dict.fromkeys(("WARN", "WARNING"), Level.WARNING),
    **dict.fromkeys(("ERROR", "FATAL", "ALERT"), Level.ERROR),
    **dict.fromkeys(("PANIC", "CRITICAL", "EMERG"), Level.CRITICAL),
}
"""By the services' own labels. Any other label is `INFO`."""

_TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(?:[.,]\d+)?"
_ZONE = r"(?:[A-Z]{3,5}|[+-]\d+)"
_SUPPLEMENTS = ("DETAIL", "HINT", "QUERY", "CONTEXT", "LOCATION", "STATEMENT", "BACKTRACE")
_POSTGRESQL_LABELS = ("LOG", "ERROR", "FATAL", "PANIC", "WARNING", "NOTICE", "INFO", "DEBUG", *_SUPPLEMENTS)

LOG_LINE_PREFIX = "%m [%p] (%b) %a\t"
"""An application's name cannot contain a tab. No delimiter would do for %u and %d: PostgreSQL prints them as
the client sent them, before authentication and with their line breaks."""
OWN_PREFIX = re.compile(rf"{_TIME} \S+ \[\d+\] \((?P<process>[^)\t]*)\) (?P<application>[^\t]*)\t")
_SERVER_PROCESSES = {
    *("postmaster", "startup", "walreceiver", "walwriter", "archiver", "checkpointer", "background writer"),
    *("standalone backend", "not initialized"),
}
"""These run no user's code. Parallel workers and autovacuum do."""
_CRASHED_STATEMENT = "Failed process was running: "
_POOLED_CONNECTION = ("C-0x", "S-0x")

_PATRONI = re.compile(rf"{_TIME} (?P<label>[A-Z]+): (?! )")
_PGBOUNCER = re.compile(rf"{_TIME} {_ZONE} \[\d+\] (?P<label>LOG|WARNING|ERROR|FATAL|DEBUG|NOISE) ")
_POSTGRESQL = re.compile(rf"(?P<label>{'|'.join(_POSTGRESQL_LABELS)}):  ")
"""Follows `log_line_prefix`, which users may change."""
_MAX_PREFIX_LENGTH = 400
_HAPROXY = re.compile(r"\[(?P<label>[A-Za-z]+)\] +\(\d+\) : ")
_PGBACKREST = re.compile(rf"(?:{_TIME} )?P\d+ +(?P<label>[A-Z]+): ")
_ETCD = re.compile(r'(?=\{"level":"(?P<label>\w+)")')
_PROMETHEUS = re.compile(r"(?:ts|time)=\S+ (?:caller=\S+ )?level=(?P<label>\w+) ")
_FORMATS = (_PATRONI, _PGBOUNCER, _HAPROXY, _PGBACKREST, _ETCD, _PROMETHEUS)
"""Each matches up to the start of the message."""
_LEADING_TIME = re.compile(rf"{_TIME} (?:{_ZONE} )?|\w{{3}} \w{{3}} [ \d]\d [\d:]{{8}} \d{{4}}: ")

_POSTGRESQL_FAILURE = re.compile(
    r"[\w \"]+ \(PID \d+\) was terminated by |archive command (failed|was terminated)"
)
"""PostgreSQL reports these as LOG."""
_OWN_WARNING = re.compile(r"WARN(ING)?: |\w+: warning: ")
_ERROR_WORDS = re.compile(r"(?i)error\b|\b(fatal|panic|traceback|failed|could not|cannot|killed|killing)\b")
_WARNING_WORDS = re.compile(
    r"(?i)\b(warning|fault|down|discarded|limit reached)\b|^kbpg (watchdog|supervisor)"
)


@dataclass(slots=True)
class Heading:
    """What the start of a line says. `label` is the service's own word for the level, if it prints one.

    `has_client_text` is whether a client may have chosen words in the line.
    """

    level: Level
    label: str | None
    message_start: int
    is_postgresql: bool = False
    has_client_text: bool = False

    @property
    def is_supplement(self) -> bool:
        """Whether it adds to PostgreSQL's previous message, as DETAIL does."""
        return self.is_postgresql and self.label in _SUPPLEMENTS


def parse_heading(line: str) -> Heading:
    for pattern in _FORMATS:
        if found := pattern.match(line):
            label = found["label"].upper()
            is_connection = line.startswith(_POOLED_CONNECTION, found.end())
            return Heading(_LEVELS.get(label, Level.INFO), label, found.end(), has_client_text=is_connection)
    return _parse_postgresql_heading(line) or Heading(_guess_level(line), None, _time_length(line))


def _parse_postgresql_heading(line: str) -> Heading | None:
    prefix = OWN_PREFIX.match(line)
    if prefix and (found := _POSTGRESQL.match(line, prefix.end())):
        is_session = bool(prefix["application"]) or prefix["process"] not in _SERVER_PROCESSES
    elif found := _POSTGRESQL.search(line, 0, _MAX_PREFIX_LENGTH):
        is_session = "@" in line[: found.start()]  # as in %u@%d
    else:
        return None
    is_failure = not is_session and _POSTGRESQL_FAILURE.match(line, found.end())
    level = Level.ERROR if is_failure else _LEVELS.get(found["label"], Level.INFO)
    has_client_text = is_session or line.startswith(_CRASHED_STATEMENT, found.end())
    return Heading(level, found["label"], found.end(), is_postgresql=True, has_client_text=has_client_text)


def lines_without_client_text(log: str) -> list[str]:
    """Return the lines from which conclusions about the service may be drawn.

    Only a line feed ends a line, and both PostgreSQL and PgBouncer add a tab to each one inside a message.
    """
    lines = []
    for line in log.split("\n"):
        if not line or line.startswith("\t"):
            continue
        heading = parse_heading(line)
        if not heading.has_client_text:
            lines.append(line.replace(" \t", " "))
        elif heading.label == "PANIC":  # which no client can raise
            lines.append(f"PANIC:  {line[heading.message_start :]}")
    return lines


def without_time(text: str) -> str:
    """Return an entry's text without the service's own timestamps. PostgreSQL's session is named only once."""
    first, *others = text.split("\n")
    heading = parse_heading(first)
    if not heading.is_postgresql:
        return text[heading.message_start :]
    prefix = first[: heading.message_start].removesuffix(f"{heading.label}:  ")
    return "\n".join([first[_time_length(first) :], *(line.removeprefix(prefix) for line in others)])


def _time_length(line: str) -> int:
    found = _LEADING_TIME.match(line)
    return found.end() if found else 0


def _guess_level(line: str) -> Level:
    """keepalived, PostgreSQL's tools and kbpg's scripts print no level."""
    if _OWN_WARNING.match(line):
        return Level.WARNING
    if _ERROR_WORDS.search(line):
        return Level.ERROR
    return Level.WARNING if _WARNING_WORDS.search(line) else Level.INFO
