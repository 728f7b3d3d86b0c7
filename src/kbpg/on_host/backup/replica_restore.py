"""`kbpg reinit --from-backup`: a delta restore into a replica's data directory. This runs in Patroni's container.

kbpg leaves a request there, and tells Patroni to reinitialize the replica. Patroni stops PostgreSQL and calls
`restore`, the first of its `create_replica_methods`. If that fails, it clones the primary. Otherwise it starts the
replica, and `catchup` supplies the WAL since the backup.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from kbpg.common.wait import Poll
from kbpg.common.wal import History, history_name, segment_number, timeline_of
from kbpg.on_host.backup import cluster, datadirs, host
from kbpg.on_host.backup.backup_choice import choose_intact_backup
from kbpg.on_host.backup.catalog import Catalog, SeenBackup
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.backup.messages import DONE, FAILED, REQUESTED, RUNNING, ReplicaRestore
from kbpg.on_host.backup.repository import Repo, repos, run_with_progress
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.codec import from_json, to_json
from kbpg.on_host.protocol import AgentError, describe_error

STATE_FILE = "replica-restore.json"
"""patroni.yml.j2 has this name too."""
REQUEST_TIMEOUT = 120.0
"""Seconds for Patroni to begin. The request of an interrupted kbpg must not affect a later clone."""
SYNCHRONOUS_TIMEOUT = 60.0
PROGRESS_INTERVAL = 5.0
NICENESS = 10
"""Patroni shares the container, and still votes."""
CURRENT_FILES = ("postgresql.auto.conf", "postgresql.base.conf", "patroni.dynamic.json")
"""No WAL brings these up to date, so they are copied from the primary, as in a clone."""


# --- The request and its state ---


def request() -> ReplicaRestore:
    """Return the restore that is running already, or else a new request."""
    if _read_state().status != RUNNING:
        _write_state(ReplicaRestore(REQUESTED))
    return _read_state()


def wait() -> ReplicaRestore:
    Poll(PROGRESS_INTERVAL, 0.2).until(lambda: _read_state().has_ended)
    return _read_state()


def _read_state() -> ReplicaRestore:
    path = host.TEMPORARY / STATE_FILE
    if not path.exists():
        return ReplicaRestore(FAILED, error="Patroni was restarted")
    state = from_json(ReplicaRestore, json.loads(path.read_bytes()))
    if state.status == REQUESTED and time.time() - path.stat().st_mtime > REQUEST_TIMEOUT:
        return ReplicaRestore(FAILED, error="Patroni did not begin the restore")
    if state.status == RUNNING and not Path(f"/proc/{state.pid}").exists():
        return ReplicaRestore(FAILED, error="the restore was killed")
    return state


def _write_state(state: ReplicaRestore) -> None:
    new = host.TEMPORARY / f"{STATE_FILE}.{os.getpid()}"
    new.write_text(json.dumps(to_json(state)), encoding="utf-8")
    new.replace(host.TEMPORARY / STATE_FILE)


def restore() -> None:
    if _read_state().status != REQUESTED:
        raise AgentError("no restore from a backup was requested")
    _write_state(ReplicaRestore(RUNNING, pid=os.getpid()))
    try:
        label = _restore_newest_backup()
    except Exception as error:
        _write_state(ReplicaRestore(FAILED, error=describe_error(error)))
        raise
    _write_state(ReplicaRestore(DONE, backup=label))


# --- Choosing the backup ---


@dataclass(frozen=True)
class Primary:
    """What the replica must follow. `tablespaces` are OIDs, and `files` the contents of `CURRENT_FILES`."""

    identifier: int
    history: History
    current_segment: str
    segments: frozenset[str]
    tablespaces: frozenset[int]
    files: Mapping[str, bytes]


_PRIMARY = """
select system_identifier, pg_walfile_name(pg_current_wal_lsn()),
       array(select name from pg_ls_waldir() where name ~ '^[0-9A-F]{24}$'),
       array(select oid from pg_tablespace where spcname !~ '^pg_')
  from pg_control_system()
"""
_FILES = """
select name, content from unnest(%s::text[]) as name, pg_read_binary_file(name, 0, 1 << 24, true) as content
 where content is not null
"""


def read_primary() -> Primary:
    member = cluster.primary()
    if member is None:
        raise AgentError("there is no primary")
    with cluster.connect(member["host"]) as connection:
        identifier, current, segments, tablespaces = connection.execute(_PRIMARY).fetchall()[0]
        history_path = f"pg_wal/{history_name(timeline_of(current))}"
        files = dict(connection.execute(_FILES, ([history_path, *CURRENT_FILES],)).fetchall())
    history = History.parse(timeline_of(current), files.pop(history_path, b"").decode())
    return Primary(identifier, history, current, frozenset(segments), frozenset(tablespaces), files)


def choose_backup(archive: Catalog, primary: Primary) -> SeenBackup:
    """Return the newest backup from which replay reaches the primary. Raises `AgentError`."""
    usable = [each for each in archive.backups_on(primary.history) if each.usable]
    if not usable:
        raise AgentError("there is no intact backup in the primary's timeline history")
    backup = max(usable, key=lambda each: each.stop_lsn)
    available = replace(archive, segments=archive.segments | primary.segments)
    missing = available.first_missing_segment(primary.history, backup.start_lsn)
    if missing < segment_number(primary.current_segment, archive.segment_size):
        name = primary.history.segment(missing, archive.segment_size)
        raise AgentError(f"backup {backup.label} needs WAL segment {name}, which is not in the archive")
    return backup


def _require_same_tablespaces(repo: Repo, backup: SeenBackup, primary: Primary) -> None:
    """pgBackRest would leave the old files in a tablespace that the backup does not have."""
    in_backup = {each["oid"] for each in repo.backup_details(backup.label).get("tablespace") or ()}
    if in_backup != primary.tablespaces:
        raise AgentError(f"a tablespace was created or dropped after backup {backup.label}")


# --- Restoring it ---


def _restore_newest_backup() -> str:
    primary = read_primary()
    # The name of a stanza includes the system identifier, so these can only be this cluster's backups
    sources = WalSources(f"{host.settings().cluster}-{primary.identifier}")
    sources.add_repositories(repos(sources.stanza))
    backup = choose_intact_backup(sources, lambda: choose_backup(sources.catalog, primary))
    repo = Repo(backup.repository, sources.stanza)
    _require_same_tablespaces(repo, backup, primary)
    await_leaving_synchronous_set()
    _restore_files(repo, backup)
    datadirs.add_history_files(host.DATA, primary.history.with_ancestors().values())
    for name, content in primary.files.items():
        host.write_durably(host.DATA / name, content)
    host.remove_durably(host.DATA / host.ARCHIVE_HOLD_FILE)
    return backup.label


def await_leaving_synchronous_set() -> None:
    """Patroni trusts a synchronous standby to have every commit, and could promote it with the backup's data."""

    def has_left() -> bool:
        name = cluster.local_node_name()
        return any(each["name"] == name and each.get("role") == "replica" for each in cluster.members())

    if not Poll(SYNCHRONOUS_TIMEOUT, 0.5).until(has_left):
        raise AgentError("Patroni still lists this replica as a synchronous standby")


def _restore_files(repo: Repo, backup: SeenBackup) -> None:
    """pgBackRest removes pg_control first and writes it last, so an interrupted restore cannot be started."""
    if Instance(host.DATA).is_running():
        raise AgentError("PostgreSQL is still running")
    (host.DATA / "postmaster.pid").unlink(missing_ok=True)

    def report(percent: float) -> None:
        remaining = int(backup.size * (100 - percent) / 100)
        _write_state(ReplicaRestore(RUNNING, pid=os.getpid(), backup=backup.label, remaining=remaining))

    options = [f"--pg1-path={host.DATA}", f"--set={backup.label}", "--delta"]
    # Patroni replaces the recovery settings. This one keeps pgBackRest from checking an abandoned timeline
    options += ["--type=standby", "--target-timeline=current"]
    with repo.long_command("restore", *options, level="detail") as argv:
        run_with_progress(["nice", f"-n{NICENESS}", *argv], report)
