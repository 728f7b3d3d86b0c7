"""The report of `kbpg advise`, as text and as JSON."""

import re
import shlex
import textwrap
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from psycopg.conninfo import make_conninfo

from kbpg.capabilities.advice.health.model import Item, Note, Report
from kbpg.cli.console import WIDTH, Line, Style
from kbpg.cli.output import format_count
from kbpg.common.local import format_kbpg_command
from kbpg.common.text import escape_unprintable
from kbpg.services.invalid_indexes import BUILD_SETTINGS

ITEMS_PER_KIND = 10
"""Shown for each database without -v."""
DATABASES_PER_NOTE = 3

_NO_LIMITS = "; ".join(BUILD_SETTINGS)


def report_to_json(report: Report, inventory: Path) -> dict[str, Any]:
    items = [
        {**asdict(item), "command": " ".join(_command_parts(item, inventory)) if item.sql else None}
        for item in report.items
    ]
    return {**asdict(report), "items": items}


def format_report(report: Report, inventory: Path, *, whole: bool) -> list[Line]:
    groups = defaultdict(list)
    for item in report.items:
        groups[item.database, item.kind].append(item)
    lines: list[Line] = []
    for items in groups.values():
        shown = items if whole else items[:ITEMS_PER_KIND]
        for item in shown:
            lines += [*format_item(item, inventory), Line()]
        if hidden := len(items) - len(shown):
            lines += [Line(f"and {hidden} more of this kind; -v shows all", Style.QUIET), Line()]
    if report.notes:
        lines += [Line("Not checked", Style.TITLE), *format_notes(report.notes), Line()]
    return [*lines, _format_summary(report)]


def format_item(item: Item, inventory: Path) -> Iterator[Line]:
    yield Line(escape_unprintable(f"{item.kind}: {item.object} in {item.database}"), Style.TITLE)
    yield from _wrap(f"  {item.summary}")
    for text in item.evidence:
        yield from _wrap(f"    {text}")
    if item.sql:
        command = "  " + " \\\n    ".join(_command_parts(item, inventory))
        yield from (Line(text, Style.HINT) for text in command.split("\n"))


def format_notes(notes: Sequence[Note]) -> Iterator[Line]:
    """Print a note that several databases share only once."""
    databases: dict[Note, list[str]] = {}
    for note in notes:
        names = databases.setdefault(replace(note, database=None), [])
        if note.database is not None:
            names.append(note.database)
    for note, names in databases.items():
        place = ", ".join(names) if len(names) <= DATABASES_PER_NOTE else f"{len(names)} databases"
        yield from _wrap(f"  {place}: {note.text}" if names else f"  {note.text}", Style.WARNING)
        if note.example:
            yield from _wrap(f"    such as: {note.example}", Style.QUIET)


def _format_summary(report: Report) -> Line:
    found = format_count(len(report.items), "recommendation") if report.items else "no recommendations"
    return Line(
        f"{found} for {format_count(len(report.databases), 'database')}; "
        f"planned {report.planned_statements} of {format_count(report.statements, 'statement')}; "
        "nothing was changed",
        Style.PLAIN if report.items or report.notes else Style.GOOD,
    )


def _wrap(text: str, style: Style = Style.PLAIN) -> list[Line]:
    indent = " " * (len(text) - len(text.lstrip(" ")) + 2)
    parts = textwrap.wrap(
        escape_unprintable(text),
        WIDTH,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [Line(part, style) for part in parts]


def _command_parts(item: Item, inventory: Path) -> list[str]:
    """Return the shell command that runs the item's SQL, in parts of one line each."""
    # psql would take a name with an equals sign for a connection string
    is_plain = re.fullmatch(r"[\w-]+", item.database)
    database = item.database if is_plain else make_conninfo(dbname=item.database)
    psql = format_kbpg_command(inventory, "psql", "--")
    commands = list(item.sql)
    if item.program:
        commands.append(f"\\! {shlex.join(item.program)}")
    stop_on_error = " -v ON_ERROR_STOP=1" if len(commands) > 1 else ""
    start = f"{psql} -d {_quote(database)}{stop_on_error}"
    return [start, *(f"-c {_quote(command)}" for command in (_NO_LIMITS, *commands))]


def _quote(word: str) -> str:
    """Quote a word for the shell, legibly and without control characters."""
    if not word.isprintable():
        escaped = re.sub(rb"[^ -~]|['\\!]", lambda match: rb"\%03o" % ord(match[0]), word.encode())
        return f"$'{escaped.decode()}'"
    if "'" in word and not re.search(r'["$`\\!]', word):
        return f'"{word}"'
    return shlex.quote(word)
