"""Print log entries: in columns, as the service wrote them, or as JSON."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable, Sequence

from kbpg.cli.console import Console, Line, Style
from kbpg.engine.options import Options
from kbpg.inventory.document import escape_unprintable
from kbpg.log_parsing.entries import POSTGRESQL
from kbpg.log_parsing.formats import Level, without_time
from kbpg.operations.logs.reader import SourcedEntry
from kbpg.operations.logs.sources import Source

_STYLES = {
    Level.DEBUG: Style.QUIET,
    Level.INFO: Style.PLAIN,
    Level.WARNING: Style.WARNING,
    Level.ERROR: Style.BAD,
    Level.CRITICAL: Style.BAD,
}
_NOT_PLAIN_ASCII = re.compile(r"[^\t\n -~]+")
_INDENT = "    "


class LogPrinter:
    def __init__(self, options: Options, sources: Sequence[Source], *, has_columns: bool) -> None:
        self._options = options
        self._has_columns = has_columns
        self._host_width = max(len(source.host) for source in sources)
        self._console = Console(mask=str, color=options.color)  # `Entry.masked_text` has masked the text

    def print(self, entries: Iterable[SourcedEntry]) -> None:
        for each in entries:
            text = each.entry.masked_text(self._options.mask).rstrip()
            if self._options.json:
                sys.stdout.write(f"{_format_json(each, text)}\n")
                continue
            text = _NOT_PLAIN_ASCII.sub(lambda found: escape_unprintable(found[0]), text)
            if self._has_columns:
                text = self._format_columns(each, text)
            if sys.stdout.isatty():
                self._console.print_result([Line(text, _STYLES[each.entry.heading.level])])
            else:
                sys.stdout.write(f"{text}\n")
        sys.stdout.flush()

    def _format_columns(self, each: SourcedEntry, text: str) -> str:
        time = each.entry.time[: len("2026-11-23T15:00:00.000")].replace("T", " ")
        host = each.source.host.ljust(self._host_width)
        service = each.entry.service(each.source.container).ljust(len(POSTGRESQL))
        level = str(each.entry.heading.level).ljust(len("warning"))
        message = without_time(text).replace("\n", f"\n{_INDENT}")
        return f"{time} {host} {service} {level} {message}"


def _format_json(each: SourcedEntry, text: str) -> str:
    document = {
        "time": each.entry.time,
        "host": each.source.host,
        "service": each.entry.service(each.source.container),
        "level": str(each.entry.heading.level),
        "message": without_time(text),
    }
    return json.dumps(document)
