"""What shows, without a replica's log, whether its WAL can be continued from the primary's."""

import shlex
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.common.wal import History, history_name, parse_lsn
from kbpg.engine.facts import NotKnown, ShellFact, SqlFact
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.sql import Login
from kbpg.services.layout import CONTAINER_DATA_PATH, PATRONI
from kbpg.services.patroni import NodeStatus

WAL_PAGE_SIZE = 8192
RECORD_START = struct.Struct("<IIQ")
"""xl_tot_len, xl_xid and xl_prev (PostgreSQL's xlogrecord.h), on x86-64 and ARM64."""
MAX_RECORD_SPAN = 2 << 30
"""More than the largest record with its page headers."""


@dataclass(frozen=True)
class Position:
    """A node has replayed the WAL before `lsn`."""

    timeline: int
    lsn: int


def reported_position(node: NodeStatus) -> Position | None:
    """Return None unless PostgreSQL accepts connections."""
    is_known = node.is_running and node.timeline and node.current_lsn
    return Position(node.timeline, node.current_lsn) if is_known else None


@dataclass(frozen=True)
class ControlPositionFact(ShellFact[Position]):
    """How far a node has replayed at least, according to pg_control."""

    asks_docker = True
    live = True
    script = shlex.join(
        ["docker", "exec", PATRONI, "env", "LC_ALL=C", "pg_controldata", f"{CONTAINER_DATA_PATH}/pgdata"]
    )

    def parse(self, output: Output) -> Position:
        if not output.ok or "warning" in (output.stdout + output.stderr).lower():
            raise NotKnown("pg_controldata could not read pg_control")
        lines = (line.partition(":") for line in output.stdout.splitlines())
        fields = {name: value.strip() for name, _, value in lines}
        # This location is the start of a record, which the node has too
        checkpoint = parse_lsn(fields["Latest checkpoint location"]) + 1
        recovered = parse_lsn(fields["Minimum recovery ending location"])
        if recovered > checkpoint:
            return Position(int(fields["Min recovery ending loc's timeline"]), recovered)
        return Position(int(fields["Latest checkpoint's TimeLineID"]), checkpoint)


@dataclass(frozen=True)
class WalFiles:
    """The contents of a node's pg_wal. `history_files` has their text, by name."""

    segment_size: int
    segments: frozenset[str]
    history_files: Mapping[str, str]

    def history(self, timeline: int) -> History | None:
        """Return None if its file is missing."""
        text = self.history_files.get(history_name(timeline))
        return History.parse(timeline, text or "") if text or timeline == 1 else None


@dataclass(frozen=True)
class WalFilesFact(SqlFact[WalFiles]):
    """Unlike `BranchFact`, it also works on a standby leader."""

    login: Login
    live = True
    query = """
select pg_size_bytes(current_setting('wal_segment_size')),
       array_agg(name) filter (where name ~ '^[0-9A-F]{24}$'),
       json_object_agg(name, pg_read_file('pg_wal/' || name)) filter (where name ~ '^[0-9A-F]{8}[.]history$')
  from pg_ls_dir('pg_wal') as name
"""

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> WalFiles:
        segment_size, segments, history_files = rows[0]
        return WalFiles(int(segment_size), frozenset(segments or ()), history_files or {})


@dataclass(frozen=True)
class RecordStartFact(SqlFact[bool | None]):
    """Whether a WAL record may begin at `lsn`; None if the segment is missing, or a page header is in the way.

    Comparing two nodes' segments would show nothing: a standby overwrites its last one with what it receives.
    """

    login: Login
    timeline: int
    lsn: int
    live = True

    @property
    def query(self) -> str:
        high, low = divmod(self.lsn, 1 << 32)
        return f"""
select pg_read_binary_file('pg_wal/{self.timeline:08X}{high:08X}' || upper(lpad(to_hex({low} / size), 8, '0')),
                           mod({low}, size), {RECORD_START.size}, true)
  from pg_size_bytes(current_setting('wal_segment_size')) as size
"""  # noqa: S608 (integers)

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> bool | None:
        header = rows[0][0]
        if not header or not 0 < self.lsn % WAL_PAGE_SIZE <= WAL_PAGE_SIZE - RECORD_START.size:
            return None
        length, _, previous_lsn = RECORD_START.unpack(header)
        has_previous = max(WAL_PAGE_SIZE, self.lsn - MAX_RECORD_SPAN) < previous_lsn < self.lsn
        return bool(RECORD_START.size < length < MAX_RECORD_SPAN and has_previous)
