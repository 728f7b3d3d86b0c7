"""Join the lines that belong together, such as an error and its DETAIL, or a traceback."""

from __future__ import annotations

import re
from dataclasses import dataclass

from kbpg.common.secret import Mask
from kbpg.on_host.log_parsing.formats import Heading, Level, parse_heading
from kbpg.on_host.log_parsing.lines import LogLine, Timestamp
from kbpg.on_host.log_parsing.masking import mask_passwords

POSTGRESQL = "postgresql"
"""The service of PostgreSQL's own entries in the log of Patroni's container."""
MAX_ENTRY_LENGTH = 1 << 18
"""Characters after which an entry is truncated."""
_MAX_SECRET_LENGTH = 1024
_MAX_INTERRUPTIONS = 20
"""Lines of other programs that may appear inside one entry."""
_TRACEBACK = "Traceback (most recent call last):"
_TRACEBACK_LINE = re.compile(
    r"(\w+\.[\w.]+|[A-Z]+[a-z]\w*)(: |$)|During handling of the above|The above exception was"
)


@dataclass(slots=True)
class Entry:
    """One message of a service. `text` has all its lines, and may contain passwords."""

    time: Timestamp
    heading: Heading
    text: str

    def service(self, container: str) -> str:
        return POSTGRESQL if self.heading.is_postgresql and container == "patroni" else container

    def masked_text(self, mask_known_secrets: Mask = str) -> str:
        text = mask_known_secrets(mask_passwords(self.text))
        if len(self.text) < MAX_ENTRY_LENGTH:
            return text
        # The truncation may have left the start of a secret, which cannot be recognized
        return f"{text[: max(len(text) - _MAX_SECRET_LENGTH, self.heading.message_start)]} … (truncated)"


class _OpenEntry:
    """An entry that may get more lines. Adding one does not read or copy the earlier ones."""

    def __init__(self, line: LogLine, heading: Heading) -> None:
        self.heading = heading
        self.has_traceback = _TRACEBACK in line.text
        self._time = line.time
        self._lines = [line.text]
        self._length = len(line.text)

    def append(self, line: str) -> None:
        if self._length < MAX_ENTRY_LENGTH:
            self._lines.append(line)
            self._length += len(line) + 1
            self.has_traceback |= _TRACEBACK in line

    def to_entry(self) -> Entry:
        return Entry(self._time, self.heading, "\n".join(self._lines)[:MAX_ENTRY_LENGTH])


class EntryAssembler:
    """Turns the lines of one container into entries.

    Lines whose beginning was not read are dropped, because a password in them could not be recognized.
    """

    def __init__(self) -> None:
        self._pending: list[_OpenEntry] = []
        self._last: _OpenEntry | None = None
        self._last_labelled: _OpenEntry | None = None

    def add(self, line: LogLine) -> list[Entry]:
        """Return the entries that are now complete."""
        text = line.text
        if text.startswith("\t"):
            self._extend(self._owner_of_indented_line(), text)
            return []
        if not text or text.startswith(" ") or self._continues_traceback(text):
            self._extend(self._last, text)
            return []
        heading = parse_heading(text)
        if heading.is_supplement:
            self._extend(self._last_labelled, text)
            return []
        return self._begin(_OpenEntry(line, heading))

    def flush(self) -> list[Entry]:
        """Return the remaining entries. One that is continued after all will be returned again, in full."""
        entries = [entry.to_entry() for entry in self._pending]
        self._pending = []
        return entries

    def _begin(self, entry: _OpenEntry) -> list[Entry]:
        complete = []
        if entry.heading.label or len(self._pending) > _MAX_INTERRUPTIONS:
            complete = self.flush()
            self._last_labelled = entry if entry.heading.label else None
        self._pending.append(entry)
        self._last = entry
        return complete

    def _extend(self, entry: _OpenEntry | None, text: str) -> None:
        if entry is None:
            return
        entry.append(text)
        if entry not in self._pending:
            self._pending.insert(0, entry)

    def _owner_of_indented_line(self) -> _OpenEntry | None:
        """Docker may put a line of standard output inside PostgreSQL's message. A tool's error has its own lines."""
        if self._last and self._last.heading.level >= Level.WARNING:
            return self._last
        return self._last_labelled or self._last

    def _continues_traceback(self, text: str) -> bool:
        last = self._last
        if last is None or last.heading.level < Level.WARNING or last.heading.is_postgresql:
            return False
        return text == _TRACEBACK or (last.has_traceback and bool(_TRACEBACK_LINE.match(text)))
