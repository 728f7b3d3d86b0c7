"""Mask passwords in the standard error of Patroni and PostgreSQL, before Docker stores it.

PostgreSQL cannot log the DDL of tables without that of roles. The relay is a thread of the supervisor, whose exit
stops the container anyway, and it outlives any error: the pipe always has a reader.
"""

from __future__ import annotations

import fcntl
import os
import re
import select
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

from kbpg.on_host.log_parsing.entries import MAX_ENTRY_LENGTH, Entry
from kbpg.on_host.log_parsing.formats import parse_heading
from kbpg.on_host.log_parsing.lines import EPOCH
from kbpg.on_host.log_parsing.masking import ROLE_COMMAND

PIPE_SIZE = 1 << 20
"""The most that Linux grants by default."""
FULL_PIPE = 1 << 15
"""Bytes. A read of this size may have emptied a full pipe, whose writer is in the middle of a message."""
MAX_BATCH = 1 << 24
CONTINUATION_TIMEOUT = 0.1
"""Seconds to wait for the rest of a message."""
MASKING_TIMEOUT = 1.0
"""Seconds for one batch, after which entries are omitted, not masked: PostgreSQL waits while the pipe is full."""
EXIT_TIMEOUT = 1.0
"""Seconds that the last messages may delay the container's exit."""
OMITTED = "kbpg supervisor: omitted a log entry whose passwords could not be masked"
_PASSWORD_SIGNS = ("password", "://", "scram-sha-256$", "md5")
_LINE_WITHOUT_INDENT = re.compile(r"\n(?=[^\t])")


class LogRelay:
    """Copies what is written to the descriptor `input` to `output`."""

    def __init__(self, output: int) -> None:
        self._output = output
        self._pipe, self.input = os.pipe()
        self._exit_requested, self._request_exit = os.pipe()
        with suppress(OSError):
            fcntl.fcntl(self.input, fcntl.F_SETPIPE_SZ, PIPE_SIZE)
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def finish(self) -> None:
        """Copy what has been written so far. Backends may outlive Patroni, so the pipe is not read to its end."""
        os.close(self._request_exit)
        self._thread.join(EXIT_TIMEOUT)

    def _run(self) -> None:
        while self._pipe in select.select([self._pipe, self._exit_requested], [], [])[0]:
            with suppress(
                Exception
            ):  # there is nowhere to report it, and an unread pipe would block PostgreSQL
                self._write(mask_log(self._read_messages()))

    def _read_messages(self) -> bytes:
        """PostgreSQL writes an error and its statement at once, so only a full pipe separates them."""
        batch = bytearray()
        while True:
            chunk = os.read(self._pipe, PIPE_SIZE)
            batch += chunk
            is_complete = len(chunk) < FULL_PIPE and chunk.endswith(b"\n")
            if is_complete or len(batch) >= MAX_BATCH:
                return bytes(batch)
            if not select.select([self._pipe], [], [], CONTINUATION_TIMEOUT)[0]:
                return bytes(batch)

    def _write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(self._output, rest) :]


def mask_log(data: bytes) -> bytes:
    """Entries without a password are unchanged, in any encoding."""
    text = data.decode(errors="surrogateescape")
    if not _may_have_password(text):
        return data
    deadline = time.monotonic() + MASKING_TIMEOUT
    entries = (_mask_entry(entry, deadline) for entry in _split_entries(text.removesuffix("\n")))
    line_end = "\n" if text.endswith("\n") else ""
    return ("\n".join(entries) + line_end).encode(errors="surrogateescape")


def _may_have_password(text: str) -> bool:
    lowered = text.lower()
    return any(sign in lowered for sign in _PASSWORD_SIGNS) or bool(ROLE_COMMAND.search(text))


def _split_entries(text: str) -> Iterator[str]:
    first, *others = _LINE_WITHOUT_INDENT.split(text)
    parts = [first]
    for part in others:
        if not parse_heading(part).is_supplement:
            yield "\n".join(parts)
            parts = []
        parts.append(part)
    yield "\n".join(parts)


def _mask_entry(text: str, deadline: float) -> str:
    """A long entry is truncated, which limits the time that masking takes."""
    if not _may_have_password(text):
        return text
    if time.monotonic() > deadline:
        return OMITTED
    try:
        return Entry(EPOCH, parse_heading(text), text[:MAX_ENTRY_LENGTH]).masked_text()
    except Exception:  # noqa: BLE001 (the other entries must still be logged)
        return OMITTED
