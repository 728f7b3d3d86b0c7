"""Prepare a copy to become the primary: current passwords, no premature jobs, and a record of the cutover."""

from __future__ import annotations

import json
import os
import struct
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from kbpg.common.wal import is_segment, timeline_of
from kbpg.on_host.backup import cluster, host
from kbpg.on_host.backup.catalog import EPOCH, Cutover, Position
from kbpg.on_host.backup.instance import Instance, quote_ident, quote_literal
from kbpg.on_host.backup.messages import LoginRole
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.backup.spool import Spool, contains_named_segment, ready_files
from kbpg.on_host.protocol import AgentError

SUSPENDED_JOBS_FILE = "kbpg-suspended.json"
"""In a data directory: the statements, by database, that re-enable its subscriptions and pg_cron jobs."""
UPGRADE_SUBSCRIPTION = "kbpg_upgrade"
"""That of `kbpg upgrade`, which has no use in restored data and is dropped at the cutover."""
_SUBSCRIPTIONS = """
select subname from pg_subscription
 where subenabled and subdbid = (select oid from pg_database where datname = current_database())
"""


def set_passwords(copy: Instance, roles: Mapping[str, LoginRole]) -> None:
    """Give each role its `verifier` and `attributes`, creating it if it is newer than the recovery target."""
    existing = copy.query_column("select rolname from pg_roles")
    expired = copy.query_column("select rolname from pg_roles where rolvaliduntil < now()")
    statements = []
    for name, role in roles.items():
        verb = "alter" if name in existing else "create"
        validity = "valid until 'infinity'" if name in expired else ""
        password = quote_literal(role.verifier)
        statements.append(
            f"{verb} role {quote_ident(name)} {role.attributes} password {password} {validity};"
        )
    copy.execute("\n".join(statements))


def suspend_subscriptions_and_cron(copy: Instance) -> None:
    """Disable subscriptions and pg_cron jobs until after the cutover: Patroni starts the copy before it."""
    file = copy.path / SUSPENDED_JOBS_FILE
    resume = json.loads(file.read_text(encoding="utf-8")) if file.exists() else []
    suspend = []
    for database in copy.databases():
        for name in map(quote_ident, copy.query_column(_SUBSCRIPTIONS, database)):
            suspend.append((database, f"alter subscription {name} disable"))
            if name != quote_ident(UPGRADE_SUBSCRIPTION):
                resume.append((database, f"alter subscription {name} enable"))
        if copy.execute("select 1 from pg_extension where extname = 'pg_cron'", database):
            for job in copy.query_column("select jobid from cron.job where active", database):
                suspend.append((database, f"update cron.job set active = false where jobid = {job:d}"))  # noqa: S608
                resume.append((database, f"update cron.job set active = true where jobid = {job:d}"))  # noqa: S608
    if resume:
        host.write_durably(file, json.dumps(resume).encode())
    for database, statement in suspend:
        copy.execute(statement, database)


def resume_archiving_and_jobs() -> None:
    """After the cutover: start archiving, subscriptions and scheduled jobs."""
    host.remove_durably(host.DATA / host.ARCHIVE_HOLD_FILE)
    with suppress(FileNotFoundError):
        for database, statement in json.loads((host.DATA / SUSPENDED_JOBS_FILE).read_text(encoding="utf-8")):
            with cluster.connect(database=database) as connection:
                connection.execute(statement)
        host.remove_durably(host.DATA / SUSPENDED_JOBS_FILE)


def restore_markers() -> list[Path]:
    files = (host.DATA / host.ARCHIVE_HOLD_FILE, host.DATA / SUSPENDED_JOBS_FILE)
    return [file for file in files if file.exists()]


def remove_inherited_markers() -> None:
    """Delete the restore markers that a replica copied from the primary with pg_rewind or a base backup.

    With them it would never archive, and keep all its WAL. A copy that waits for its cutover does not stream.
    """
    markers = restore_markers()
    if not markers:
        return
    status = cluster.local_status()  # queried now: the directory may just have been swapped
    if status and not status.primary and status.timeline:
        for file in markers:
            host.remove_durably(file)
            host.log(f"removed {file.name}, which this replica copied from the primary")


def describe_cutover(before: Path, timeline: int) -> Cutover | None:
    """Return the cutover from the data in `before` to `timeline`, and queue its remaining WAL for upload."""
    stanza = host.own_stanza()
    sources = WalSources(stanza)
    spool = Spool(stanza)
    segments = [
        each
        for each in before.glob("pg_wal/*")
        if is_segment(each.name) and contains_named_segment(each, stanza)
    ]
    if not segments:
        return None
    sources.add_files([*segments, *before.glob("pg_wal/*.history")])
    sources.catalog.segment_size = size = segments[0].stat().st_size
    history = sources.catalog.history(max(timeline_of(each.name) for each in segments))
    last = Position(history.timeline, 0, EPOCH)
    unarchived = set(ready_files(before))
    with suppress(AgentError):  # no commit is left in pg_wal
        last = sources.planner.last_commit(history)
        unarchived.add(before / "pg_wal" / history.segment(last.lsn // size, size))
    for path in sorted(unarchived):
        if path.exists() and host.free_bytes_above_reserve(before, 1, 64 << 20) > 0:
            spool.add(path)
    stopped = datetime.fromtimestamp(max(each.stat().st_mtime for each in segments), UTC)
    return Cutover(timeline, max(stopped, last.time), last) if history.timeline < timeline else None


def describe_cutover_without_primary(before: Path, timeline: int) -> Cutover:
    """Like `describe_cutover`, where `before` may lack the last commits: the end of that history is unknown."""
    describe_cutover(before, timeline)
    older = (timeline_of(each.name) for each in host.DATA.glob("pg_wal/*.history"))
    previous = max((each for each in older if each < timeline), default=1)
    started = datetime.fromtimestamp((host.DATA / "postmaster.opts").stat().st_mtime, UTC)
    return Cutover(timeline, started, Position(previous, 0, EPOCH))


def detach_from_source(copy: Instance, roles: Mapping[str, object]) -> None:
    """Turn a copy into a clone: nothing in it opens, feeds from or archives into the cluster it came from."""
    suspend_subscriptions_and_cron(copy)
    host.remove_durably(copy.path / SUSPENDED_JOBS_FILE)
    # Dropping a subscription would otherwise drop the source's slot on the publisher
    copy.execute("update pg_subscription set subslotname = null")
    with_password = copy.query_column("select rolname from pg_authid where rolpassword is not null")
    others = set(with_password) - set(roles)
    copy.execute("".join(f"alter role {quote_ident(name)} password null;" for name in others))
    copy.stop()
    _change_system_identifier(copy.path)
    for history in copy.path.glob("pg_wal/*.history"):  # pg_resetwal leaves their status as it is
        (history.parent / "archive_status" / f"{history.name}.done").unlink(missing_ok=True)
        (history.parent / "archive_status" / f"{history.name}.ready").touch()


def _change_system_identifier(directory: Path) -> None:
    """Give a cleanly stopped data directory a new identifier, as pg_createsubscriber does."""
    file = directory / "global" / "pg_control"
    content = bytearray(file.read_bytes())
    # The CRC is the last field; its offset depends on the version
    end = next(at for at in range(128, 512, 4) if content[at : at + 4] == _crc32c(content[:at]))
    seconds, microseconds = divmod(time.time_ns() // 1000, 1_000_000)
    content[:8] = struct.pack("=Q", seconds << 32 | microseconds << 12 | os.getpid() & 0xFFF)
    content[end : end + 4] = _crc32c(content[:end])
    file.write_bytes(content)
    done = subprocess.run(["pg_resetwal", str(directory)], capture_output=True, text=True, check=False)
    if done.returncode:
        raise AgentError(f"pg_resetwal failed: {done.stderr.strip()}")


def _crc32c(content: bytearray) -> bytes:
    crc = 0xFFFFFFFF
    for byte in content:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return struct.pack("=I", crc ^ 0xFFFFFFFF)
