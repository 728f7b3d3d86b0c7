"""Data directories on this host: copies, the swap at cutover, and what is kept for an undo.

PostgreSQL is stopped on every directory that is moved. All operations can be repeated after an interruption.
"""

from __future__ import annotations

import re
import shutil
import struct
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from kbpg.common.durable import fsync
from kbpg.common.wal import History, history_name
from kbpg.on_host.backup import cluster, host, tablespaces
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.protocol import AgentError

PREFIX = "copy-"
RESTORED, TESTED, VACATED = "restored", "proof", "vacated"
"""Names of copies: a restore's, a restore test's, and a replica's data that is being removed to free space."""


def copy_path(name: str) -> Path:
    """Return the directory of a copy, or of the data that is kept for an undo (`before-TIME`)."""
    if re.fullmatch(r"before-[0-9TZ]+", name):
        return host.DATA.parent / f"pgdata.{name}"
    if not name.isalnum():
        raise AgentError(f"{name!r} is not the name of a copy")
    return host.DATA.parent / f"{PREFIX}{name}"


def _replaced_replica_data_path(stamp: str) -> Path:
    return host.DATA.parent / f"pgdata.replica-{stamp}"


def has_control_file(directory: Path) -> bool:
    """Return whether a directory has pg_control, which a restore or clone writes last."""
    return (directory / "global" / "pg_control").exists()


def _move_data_directory(source: Path, destination: Path) -> None:
    tablespaces.move(source, destination)
    source.rename(destination)
    fsync(destination.parent)
    tablespaces.remove(source)


def _has_primary(directory: Path) -> bool:
    """Return whether the cluster that a directory belongs to has a running primary.

    A pg_control of zeros counts as this cluster's, as a missing one does.
    """
    identifier = str(host.control_data(directory).identifier)
    return cluster.primary() is not None and identifier in ("0", host.system_identifier_of(host.own_stanza()))


def force_delete_copy(directory: Path) -> None:
    if not directory.name.startswith(PREFIX):
        raise AgentError(f"{directory} is not a copy")
    copy = Instance(directory)
    copy.stop("immediate")
    for name in (directory.name, directory.name.removeprefix(PREFIX)):  # discarding adds the prefix
        tablespaces.remove(directory.with_name(name))
    if directory.exists():
        shutil.rmtree(directory)
    copy.log.unlink(missing_ok=True)


def delete_copy_if_primary_runs(directory: Path) -> None:
    """Delete a copy. Raises `AgentError` while there is no primary: it might be the only data left."""
    if has_control_file(directory) and not _has_primary(directory):
        Instance(directory).stop()
        raise AgentError(f"{directory} is kept: the cluster has no primary")
    force_delete_copy(directory)


def add_history_files(copy: Path, more: Iterable[History] = ()) -> None:
    """Give a copy the history files of the live data, and `more`.

    PostgreSQL picks the first timeline number without one. And a replica does not start unless the primary can send
    it the history of every timeline between theirs (`WalRcvFetchTimeLineHistoryFiles`).
    """
    texts = {history_name(each.timeline): each.text().encode() for each in more if each.lines}
    texts |= {file.name: file.read_bytes() for file in host.DATA.glob("pg_wal/*.history")}
    for name, text in texts.items():
        if not (file := copy / "pg_wal" / name).exists():
            host.write_durably(file, text)


# --- Cutover ---


def swap_copy_into_pgdata(name: str, stamp: str) -> None:
    """Make a copy this host's data directory, and keep the one it replaces."""
    copy = copy_path(name)
    replica = _replaced_replica_data_path(stamp)
    if copy.exists():
        host.write_durably(copy / host.ARCHIVE_HOLD_FILE)
        if not replica.exists():
            add_history_files(copy)
            host.DATA.mkdir(exist_ok=True)  # it is missing if the data was lost
            _move_data_directory(host.DATA, replica)
        _move_data_directory(copy, host.DATA)
        Instance(copy).log.unlink(missing_ok=True)
    elif not replica.exists():
        raise AgentError(f"{copy} does not exist")


def revert_copy_swap(name: str, stamp: str) -> None:
    """Reverse `swap_copy_into_pgdata`, however far it got."""
    copy = copy_path(name)
    replica = _replaced_replica_data_path(stamp)
    if replica.exists():
        if host.DATA.exists():
            _move_data_directory(host.DATA, copy)
        tablespaces.move(copy, copy)
        _move_data_directory(replica, host.DATA)
    tablespaces.move(host.DATA, host.DATA)


def keep_replaced_data_for_undo(stamp: str) -> Path:
    """Finish setting the replaced data aside, and return its directory.

    The old primary's directory was only renamed while clients waited. If there was no primary, the data that the
    copy replaced on this host is kept.
    """
    before = copy_path(f"before-{stamp}")
    if not before.exists():
        _move_data_directory(_replaced_replica_data_path(stamp), before)
    tablespaces.move(before, before)
    return before


def reinstate_old_primary_data(stamp: str) -> None:
    """Put the old primary's data back, unless a complete clone has replaced it."""
    before = copy_path(f"before-{stamp}")
    if before.exists() and not has_control_file(host.DATA):
        shutil.rmtree(host.DATA, ignore_errors=True)
        _move_data_directory(before, host.DATA)


def discard_set_aside_data(prefix: str) -> list[str]:
    """Delete the data that is kept aside, and return its names. Raises `AgentError` without a primary."""
    found = sorted(each for each in host.DATA.parent.glob(f"{prefix}-*") if each.is_dir())
    if found and cluster.primary() is None:
        raise AgentError("nothing was removed: the cluster has no primary")
    for each in found:
        if has_control_file(each) and not _has_primary(each):
            raise AgentError(f"{each.name} is kept: it belongs to another cluster")
        Instance(each).stop()
        Instance(each).log.unlink(missing_ok=True)
        # Renamed first, so that an undo never finds a half-deleted directory
        renamed = each.rename(each.with_name(f"{PREFIX}{each.name}"))
        fsync(renamed.parent)
        force_delete_copy(renamed)
    return [each.name for each in found]


def interrupted_discards() -> list[Path]:
    """Return what `discard_set_aside_data` was deleting when the container stopped. Only valid at startup."""
    return sorted(host.DATA.parent.glob(f"{PREFIX}{host.DATA.name}.*"))


# --- A placeholder keeps Patroni from cloning onto a disk that has no space for a second data directory ---


def is_placeholder() -> bool:
    """Return whether the data directory has pg_control and no PG_VERSION. Patroni leaves such a one alone."""
    return has_control_file(host.DATA) and not (host.DATA / "PG_VERSION").exists()


def add_placeholder(*, vacate: bool) -> None:
    """Stand in for data that was set aside or, with `vacate`, becomes the copy `VACATED`. Patroni is stopped."""
    if is_placeholder() or (host.DATA.exists() and not vacate):
        return
    if cluster.local_status() is not None:
        raise AgentError("PostgreSQL is still running")
    identifier = int(host.system_identifier_of(host.own_stanza()))
    new = copy_path("place")
    shutil.rmtree(new, ignore_errors=True)
    for directory in (new, new / "global"):
        directory.mkdir(mode=0o700)
    host.write_durably(new / "global" / "pg_control", struct.pack("=Q", identifier))
    fsync(new)
    if host.DATA.exists():
        _move_data_directory(host.DATA, copy_path(VACATED))
    new.rename(host.DATA)
    fsync(host.DATA.parent)


def remove_placeholder() -> None:
    """Let Patroni clone the data again."""
    vacated, old = copy_path(VACATED), copy_path("place")
    if vacated.exists() and not host.DATA.exists():
        _move_data_directory(vacated, host.DATA)
    for copy in (vacated, copy_path(RESTORED)):  # the clone needs their space
        delete_copy_if_primary_runs(copy)
    with suppress(FileNotFoundError):
        shutil.rmtree(old)
    if is_placeholder():
        shutil.rmtree(host.DATA.rename(old))
