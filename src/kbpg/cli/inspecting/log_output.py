"""Print log entries: in columns, as the service wrote them, or as JSON."""

import json
import re
import sys
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from datetime import datetime

from kbpg.cli.console import Console, Line, Style
from kbpg.common.text import escape_unprintable
from kbpg.engine.options import Options
from kbpg.on_host.log_parsing.entries import POSTGRESQL
from kbpg.on_host.log_parsing.formats import Level, without_time
from kbpg.operations.logs.reader import SourcedEntry
from kbpg.operations.logs.repeats import Repeats, Series
from kbpg.operations.logs.sources import Source

_STYLES = {
    Level.DEBUG: Style.QUIET,
    Level.INFO: Style.PLAIN,
    Level.WARNING: Style.WARNING,
    Level.ERROR: Style.BAD,
    Level.CRITICAL: Style.BAD,
}
_NOT_PLAIN_ASCII = re.compile(r"[^\t\n -~]+")
_SUMMARY_LENGTH = 80
_INDENT = "    "


class LogPrinter(AbstractContextManager["LogPrinter"]):
    def __init__(
        self, options: Options, sources: Sequence[Source], *, has_columns: bool, shows_all: bool
    ) -> None:
        self._is_terminal = sys.stdout.isatty() and not options.json
        self._folds_repeats = self._is_terminal and has_columns and not shows_all
        self._repeats = Repeats()
        self._options = options
        self._has_columns = has_columns
        self._host_width = max(len(source.host) for source in sources)
        self._console = Console(mask=str, color=options.color)  # `Entry.masked_text` has masked the text

    def __exit__(self, *exc: object) -> None:
        self._print_summaries(self._repeats.take_finished())

    def print(self, entries: Iterable[SourcedEntry]) -> None:
        for each in entries:
            if self._folds_repeats:
                self._print_summaries(self._repeats.take_finished(before=each))
                if self._repeats.hides(each):
                    continue
            self._write(self._format(each), _STYLES[each.entry.heading.level])
        sys.stdout.flush()

    def _print_summaries(self, finished: list[Series]) -> None:
        for series in finished:
            entry = series.last.entry
            message = entry.masked_text(self._options.mask_secrets)[entry.heading.message_start :]
            beginning = message.partition("\n")[0][:_SUMMARY_LENGTH]
            until = f"{datetime.fromisoformat(entry.time):%H:%M:%S}"
            self._write(
                f"… {series.hidden} more on {series.last.source.host} until {until}: {beginning}", Style.QUIET
            )

    def _write(self, text: str, style: Style) -> None:
        printable = _NOT_PLAIN_ASCII.sub(lambda found: escape_unprintable(found[0]), text)
        if self._is_terminal:
            self._console.print_result([Line(printable, style)])
        else:
            sys.stdout.write(f"{printable}\n")

    def _format(self, each: SourcedEntry) -> str:
        text = each.entry.masked_text(self._options.mask_secrets).rstrip()
        if self._options.json:
            return _format_json(each, text)
        return self._format_columns(each, text) if self._has_columns else text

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
