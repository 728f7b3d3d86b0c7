"""Stand between pg_rewind and its source, and leave files out of the source's file list.

pg_rewind has no option to exclude a file. It connects to a private socket here, and its queries are repeated on a
libpq connection, which does TLS and authentication. See "Message Formats" in PostgreSQL's manual.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import struct
import tempfile
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from io import BytesIO
from pathlib import Path
from typing import Any

from psycopg import Connection
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult

from kbpg.on_host.node.rewind_files import FileSizes

PORT = 5432
"""Only a part of the socket's name."""
FILE_LIST_COLUMNS = [b"size", b"isdir", b"link_target"]
"""They follow the path, in `libpq_traverse_files`."""
NULL_LENGTH = -1
_SUCCESS = (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK, ExecStatus.SINGLE_TUPLE)

Row = Sequence[bytes | None]
FileFilter = Callable[[FileSizes], Collection[str]]
"""Returns the paths to leave out. It may use the connection to the source."""

logger = logging.getLogger("kbpg")


class RelayError(Exception):
    pass


@contextmanager
def relay_to(source: Connection[Any], exclude: FileFilter, parent: Path) -> Iterator[dict[str, object]]:
    """Yield the parameters for one connection. Any error closes it, so that pg_rewind fails.

    `source` is unusable afterwards.
    """
    with (
        tempfile.TemporaryDirectory(dir=parent) as directory,
        socket.socket(socket.AF_UNIX) as listener,
        socket.socket(fileno=os.dup(source.fileno())) as to_source,
    ):
        listener.bind(f"{directory}/.s.PGSQL.{PORT}")
        listener.listen()
        thread = threading.Thread(target=_serve, args=(listener, source, exclude), daemon=True)
        thread.start()
        try:
            yield {"host": directory, "port": PORT, "user": source.info.user}
        finally:
            for each in (listener, to_source):  # the thread may be waiting for either
                with suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)
            thread.join()


def _serve(listener: socket.socket, source: Connection[Any], exclude: FileFilter) -> None:
    try:
        with listener.accept()[0] as client:
            _Session(client, source, exclude).run()
    except EOFError:  # pg_rewind has exited, and has reported why
        pass
    except Exception as error:  # noqa: BLE001 (pg_rewind only sees that its connection is closed)
        logger.warning("could not relay a query of pg_rewind: %s", error)


class _Fields(BytesIO):
    """The body of a message."""

    def integer(self, size: int) -> int:
        return int.from_bytes(self.read(size), "big", signed=True)

    def integers(self, size: int) -> list[int]:
        return [self.integer(size) for _ in range(self.integer(2))]

    def string(self) -> bytes:
        length = self.getvalue().index(0, self.tell()) - self.tell()
        return self.read(length + 1)[:-1]

    def value(self) -> bytes | None:
        length = self.integer(4)
        return None if length == NULL_LENGTH else self.read(length)


class _Session:
    def __init__(self, client: socket.socket, source: Connection[Any], exclude: FileFilter) -> None:
        self._client = client
        self._source = source.pgconn
        self._exclude = exclude

    def run(self) -> None:
        self._start()
        while True:
            kind = self._receive(1)
            fields = self._receive_fields()
            match kind:
                case b"Q":
                    self._query(fields)
                case b"P":
                    self._parse(fields)
                case b"B":
                    self._bind(fields)
                case b"D":  # libpq sends Execute next, which describes the rows
                    pass
                case b"E":
                    self._execute()
                case b"S":
                    self._send_ready()
                case b"X":
                    return
                case _:
                    raise RelayError(f"unexpected message {kind!r}")

    def _start(self) -> None:
        self._receive_fields()
        self._send(b"R", bytes(4))  # AuthenticationOk
        for name in (b"server_version", b"client_encoding", b"standard_conforming_strings"):
            self._send(b"S", b"%s\0%s\0" % (name, self._source.parameter_status(name) or b""))
        self._send_ready()

    def _query(self, fields: _Fields) -> None:
        self._source.send_query(fields.string())
        [result] = self._results()
        rows = _rows(result)
        if [result.fname(column) for column in range(1, result.nfields)] == FILE_LIST_COLUMNS:
            rows = self._filter_files(rows)
        self._send_description(result)
        self._send_rows(result, rows)
        self._send_ready()

    def _filter_files(self, rows: list[Row]) -> list[Row]:
        sizes = {os.fsdecode(path): int(size) for path, size, *_ in rows if path and size}
        excluded = set(map(os.fsencode, self._exclude(sizes)))
        return [row for row in rows if row[0] not in excluded]

    def _parse(self, fields: _Fields) -> None:
        self._source.send_prepare(fields.string(), fields.string(), fields.integers(4))
        list(self._results())
        self._send(b"1")  # ParseComplete

    def _bind(self, fields: _Fields) -> None:
        _portal = fields.string()
        statement = fields.string()
        formats = fields.integers(2)
        values = [fields.value() for _ in range(fields.integer(2))]
        [result_format] = fields.integers(2)
        self._source.send_query_prepared(statement, values, formats or None, result_format)
        self._source.set_single_row_mode()  # one query fetches up to 1 GB
        self._send(b"2")  # BindComplete

    def _execute(self) -> None:
        for index, result in enumerate(self._results()):
            if index == 0:
                self._send_description(result)
            self._send_rows(result, _rows(result))

    # --- The source ---

    def _results(self) -> Iterator[PGresult]:
        """Never block in libpq, which would hold the interpreter's lock, and stop Patroni."""
        while self._source.flush():
            self._await_source(select.POLLIN | select.POLLOUT)
        while True:
            while self._source.is_busy():
                self._await_source(select.POLLIN)
            result = self._source.get_result()
            if result is None:
                return
            if result.status not in _SUCCESS:
                raise RelayError(result.error_message.decode(errors="replace").strip())
            yield result

    def _await_source(self, events: int) -> None:
        sockets = select.poll()
        sockets.register(self._source.socket, events)
        sockets.poll()
        self._source.consume_input()

    # --- pg_rewind ---

    def _receive(self, size: int) -> bytes:
        received = b""
        while len(received) < size:
            more = self._client.recv(size - len(received))
            if not more:
                raise EOFError
            received += more
        return received

    def _receive_fields(self) -> _Fields:
        [length] = struct.unpack("!i", self._receive(4))
        return _Fields(self._receive(length - 4))

    def _send(self, kind: bytes, *parts: bytes) -> None:
        header = struct.pack("!ci", kind, 4 + sum(map(len, parts)))
        self._client.sendall(b"".join((header, *parts)))

    def _send_ready(self) -> None:
        self._send(b"Z", b"I")

    def _send_description(self, result: PGresult) -> None:
        if columns := [_describe(result, column) for column in range(result.nfields)]:
            self._send(b"T", struct.pack("!h", len(columns)), *columns)

    def _send_rows(self, result: PGresult, rows: list[Row]) -> None:
        for row in rows:
            self._send(b"D", struct.pack("!h", len(row)), *_encode_values(row))
        if result.status != ExecStatus.SINGLE_TUPLE:
            self._send(b"C", result.command_status or b"", b"\0")  # CommandComplete


def _rows(result: PGresult) -> list[Row]:
    columns = range(result.nfields)
    return [[result.get_value(row, column) for column in columns] for row in range(result.ntuples)]


def _describe(result: PGresult, column: int) -> bytes:
    attributes = (result.ftable, result.ftablecol, result.ftype, result.fsize, result.fmod, result.fformat)
    name = result.fname(column) or b""
    return name + b"\0" + struct.pack("!IhIhih", *(attribute(column) for attribute in attributes))


def _encode_values(row: Row) -> Iterator[bytes]:
    for value in row:
        yield struct.pack("!i", NULL_LENGTH if value is None else len(value))
        yield value or b""
