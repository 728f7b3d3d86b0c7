"""Split the script of `pg_dump --verbose` into its entries. It is in the database's encoding."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from dataclasses import dataclass

from kbpg.on_host.backup.dependencies import PG_CLASS, Address

HEADER = re.compile(rb"-- TOC entry (?P<id>\d+) \((?P<key>class (?P<catalog>\d+) OID (?P<oid>\d+))\)")
_DEPENDENCY = re.compile(rb"-- Dependencies: (\d+)")
_STORAGE = re.compile(rb"SET (default_table\w+) = (.*);", re.DOTALL)
_QUOTE = re.compile(rb"""['"]|\$(?:[A-Za-z_]\w*)?\$""")


@dataclass(frozen=True)
class Entry:
    """The definition of `subject`, or else something about it, such as its comment.

    `storage` are the statements that set its tablespace and access method for one transaction.
    """

    subject: Address
    sql: bytes
    is_definition: bool
    storage: bytes = b""

    @property
    def is_privilege(self) -> bool:
        return self.sql.startswith((b"GRANT ", b"REVOKE ", b"SET SESSION AUTHORIZATION "))

    @property
    def is_refresh(self) -> bool:
        return self.sql.startswith(b"REFRESH ")


def entry_key(address: Address) -> bytes:
    return b"class %d OID %d" % address


def read_entries(dump: bytes) -> list[Entry]:
    """Return the entries of a dump without rows."""
    entries = []
    subjects: dict[bytes, Address] = {}
    settings: dict[bytes, bytes] = {}
    for header, lines in _split(dump):
        storage = b"\n".join(b"set local %s = %s;" % each for each in settings.items())
        catalog, oid = int(header["catalog"]), int(header["oid"])
        # A relation's contents have only its OID, and a comment or privilege only a dependency
        subject = (catalog or PG_CLASS, oid)
        definition = []
        for line in lines:
            if (dependency := _DEPENDENCY.match(line)) and not oid:
                subject = subjects.get(dependency[1], subject)
            elif setting := _STORAGE.match(line):  # for the following entries
                settings[setting[1]] = setting[2]
            elif line.strip() and not line.startswith((b"--", b"\\")):
                definition.append(line)
        subjects[header["id"]] = subject
        # Its owner may not be allowed to run this
        later = [line for line in definition if line.startswith(b"ALTER STATISTICS ")]
        if sql := b"".join(line for line in definition if line not in later).strip():
            entries.append(Entry(subject, sql, bool(catalog), storage if catalog == PG_CLASS else b""))
        entries += [Entry(subject, line.strip(), is_definition=False) for line in later]
    return entries


def _split(dump: bytes) -> list[tuple[re.Match[bytes], list[bytes]]]:
    entries: list[tuple[re.Match[bytes], list[bytes]]] = []
    for line in join_quoted_lines(io.BytesIO(dump)):
        if header := HEADER.match(line):
            entries.append((header, []))
        elif entries:
            entries[-1][1].append(line)
    return entries


def join_quoted_lines(dump: Iterator[bytes]) -> Iterator[bytes]:
    """Yield lines that begin and end outside quotes, so that no name or function body can pose as a header."""
    closing = None
    lines = []
    for line in dump:
        lines.append(line)
        position = len(line) if closing is None and line.startswith(b"--") else 0
        while found := (closing or _QUOTE).search(line, position):
            closing = None if closing else re.compile(re.escape(found[0]))
            position = found.end()
        if closing is None:
            yield b"".join(lines)
            lines = []
    yield b"".join(lines)
