"""Tablespaces of restored copies and of data directories that are set aside.

WAL replay creates a tablespace at its original path. So in this container each directory of `postgresql.mounts` is
covered by an empty tmpfs, and the real one is under `LIVE_MOUNTS`: a copy cannot write to a live tablespace.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from kbpg.common.durable import fsync
from kbpg.on_host.backup import host
from kbpg.on_host.protocol import AgentError

PRIVATE_DIRECTORY = ".kbpg"


def real_path(path: Path) -> Path:
    """Return where this container sees a path of `postgresql.mounts`."""
    return host.LIVE_MOUNTS / path.relative_to("/")


def storage_path(directory: Path, location: Path) -> Path:
    """Return where a data directory keeps the tablespace whose live path is `location`.

    That is on the same mount, so that a cutover only renames it. If the tablespace takes up the whole mount it is on
    the data disk instead: pg_basebackup needs the location empty, and Patroni deletes it for a re-clone.
    """
    mounts = [mount for mount in map(Path, host.settings().mounts) if location.is_relative_to(mount)]
    if not mounts:
        raise AgentError(f"the tablespace at {location} is not under a directory of postgresql.mounts")
    if directory == host.DATA:
        return real_path(location)
    root = host.DATA.parent if location in mounts else real_path(max(mounts))
    return root / PRIVATE_DIRECTORY / directory.name / location.relative_to("/")


def _tablespace_links(directory: Path) -> Iterator[tuple[Path, Path, Path]]:
    """Yield each link in pg_tblspc, the tablespace's live path, and where its files are now."""
    for link in [each for each in directory.glob("pg_tblspc/[0-9]*") if each.is_symlink()]:
        target = link.readlink()
        parts = target.parts
        if PRIVATE_DIRECTORY in parts:
            parts = parts[parts.index(PRIVATE_DIRECTORY) + 2 :]
        yield link, Path("/", *parts), _resolve_link_target(target)


def _resolve_link_target(target: Path) -> Path:
    return target if PRIVATE_DIRECTORY in target.parts else real_path(target)


def require_mounted() -> None:
    """Raise `AgentError` if a live tablespace is outside `postgresql.mounts`, where replay could reach it."""
    for _, location, _ in _tablespace_links(host.DATA):
        storage_path(host.DATA, location)


def _version_directory(directory: Path) -> str:
    version = (directory / "PG_VERSION").read_text(encoding="utf-8").strip()
    return f"PG_{version}_{host.control_data(directory).catalog_version}"


def live_directories() -> Iterator[tuple[str, Path, Path]]:
    """Yield each live tablespace's OID and location, and the directory with its files."""
    for link, location, now in _tablespace_links(host.DATA):
        yield link.name, location, now / _version_directory(host.DATA)


def _relink(link: Path, target: Path) -> None:
    link.unlink(missing_ok=True)
    link.symlink_to(target)
    fsync(link.parent)


def redirect_location_to_copy(copy: Path, location: Path) -> None:
    """Make the replay of CREATE TABLESPACE at `location` write to the copy's own storage."""
    own = storage_path(copy, location) / _version_directory(copy)
    own.mkdir(parents=True, exist_ok=True)
    location.mkdir(parents=True, exist_ok=True)
    _relink(location / own.name, own)


def prepare_replay(copy: Path) -> None:
    """Redirect the locations that exist already: the mounts themselves, and those of an earlier copy."""
    for mount in map(Path, host.settings().mounts):
        if not real_path(mount).is_dir():
            raise AgentError(f"the backup container does not have {mount} yet: run kbpg apply-all")
        for link in mount.rglob("PG_*"):
            if link.is_symlink():
                redirect_location_to_copy(copy, link.parent)
        redirect_location_to_copy(copy, mount)


def finish_replay(copy: Path) -> None:
    """Point tablespaces that replay created directly at the copy's storage."""
    for link, location, _ in _tablespace_links(copy):
        _relink(link, storage_path(copy, location))


def move(directory: Path, destination: Path) -> None:
    """Move the tablespaces of a stopped data directory to where `destination` keeps them.

    The new link is created first, as `new-OID`, so that an interrupted move is completed before the next one.
    """
    for link, location, _ in _tablespace_links(directory):
        pending = link.with_name(f"new-{link.name}")
        name = _version_directory(directory)
        if pending.is_symlink():
            _complete_move(link, pending, name)
        target = location if destination == host.DATA else storage_path(destination, location)
        if link.readlink() != target:
            if (_resolve_link_target(target) / name).exists():
                raise AgentError(f"cannot move a tablespace to {target}: it holds other data")
            pending.symlink_to(target)
            fsync(link.parent)
            _complete_move(link, pending, name)


def _complete_move(link: Path, pending: Path, name: str) -> None:
    source = _resolve_link_target(link.readlink()) / name
    target = _resolve_link_target(pending.readlink()) / name
    if source.exists() and not target.exists():
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            _rename_or_copy(source, target)
        except OSError:
            pending.unlink()
            raise
    if source.exists() and source != target:
        shutil.rmtree(source)
    pending.replace(link)
    fsync(link.parent)


def _rename_or_copy(source: Path, target: Path) -> None:
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        new = target.with_name(f"new-{target.name}")
        try:
            shutil.copytree(source, new, dirs_exist_ok=True)
        except OSError:
            shutil.rmtree(new, ignore_errors=True)
            raise
        os.sync()
        new.rename(target)


def writable_directories() -> list[Path]:
    return [host.DATA.parent, *(real_path(Path(mount)) for mount in host.settings().mounts)]


def remove(directory: Path) -> None:
    """Delete the private storage of a copy, or of data that was set aside."""
    for root in writable_directories():
        with suppress(FileNotFoundError):
            shutil.rmtree(root / PRIVATE_DIRECTORY / directory.name)
        with suppress(OSError):
            (root / PRIVATE_DIRECTORY).rmdir()


def bytes_on_mounts() -> int:
    """Return the size of the live tablespaces whose copies do not go to the data disk."""
    total = 0
    for _, location, now in _tablespace_links(host.DATA):
        for file in now.rglob("*") if str(location) not in host.settings().mounts else ():
            with suppress(FileNotFoundError):
                total += file.stat().st_size
    return total
