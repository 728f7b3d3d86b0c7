"""Files and records as the backup agent finds them on a db host."""

import json
import struct
from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta

from kbpg.common.wal import DEFAULT_SEGMENT_SIZE, Fork, History, segment_name, segment_number
from kbpg.on_host.backup import host
from kbpg.on_host.backup.catalog import SeenBackup

NOON = datetime(2026, 12, 24, 12, tzinfo=UTC)
SIZE = DEFAULT_SEGMENT_SIZE
STANZA = "kb-77"
STAMP = "20261224T120000Z"
SETTINGS = host.AgentSettings(
    cluster="kb",
    superuser="admin",
    port=5432,
    tls=False,
    at=("02:00", "14:30"),
    full_every=7 * 86400,
    prove_every=7 * 86400,
    repositories=1,
    streamed=1,
    configuration="",
    postgresql=16,
    keep=14 * 86400,
    disk_reserve=0,
    mounts=(),
)


def configure(**changes):
    (host.CONFIG / "backup.json").write_text(json.dumps(asdict(replace(SETTINGS, **changes))))


def at(minutes):
    return NOON + timedelta(minutes=minutes)


def segment(number, timeline=1):
    return segment_name(timeline, number, SIZE)


def history(timeline, *forks):
    return History(timeline, tuple(Fork(*each) for each in forks))


def backup(minutes, lsn=100, timeline=1, kind="full", **more):
    """Return the backup `bMINUTES`, which ended that long after noon at `lsn`."""
    time, start = at(minutes), {"start_lsn": lsn - 1, "start_segment": segment((lsn - 1) // SIZE, timeline)}
    return SeenBackup(f"b{minutes:g}", kind, time, time, timeline, lsn, 1, 1, **start, **more)


def data(directory, identifier=77, **files):
    """Create a data directory with this system identifier."""
    for name in ("global", "pg_tblspc", "pg_wal/archive_status"):
        (directory / name).mkdir(parents=True)
    (directory / "global/pg_control").write_bytes(struct.pack("=Q", identifier) + bytes(60))
    for name, text in {
        "PG_VERSION": "16",
        "postgresql.conf": "",
        "postgresql.auto.conf": "",
        **files,
    }.items():
        (directory / name).write_text(text)
    return directory


def write_wal(path, records=b"", name=""):
    """Write a sparse WAL segment with a valid first page header."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.write(
            struct.pack("=8xQ8xQI4x", segment_number(name or path.name, SIZE) * SIZE, 77, SIZE) + records
        )
        file.truncate(SIZE)
    return path


def records_in(path):
    with path.open("rb") as file:
        return file.read(200)[40:].rstrip(b"\0")
