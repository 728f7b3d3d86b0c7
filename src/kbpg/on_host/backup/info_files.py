"""Copies of each repository's archive.info and backup.info on this host.

These files hold the keys of the WAL and of the backups, encrypted with BACKUP_KEY. pgBackRest cannot recreate them.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from pathlib import Path

from kbpg.common.durable import replace_durably
from kbpg.on_host.backup import host
from kbpg.on_host.backup.messages import InfoKind, LostInfoFile
from kbpg.on_host.backup.repository import ArchivedFile, Repo, is_damage
from kbpg.on_host.protocol import AgentError

KINDS: tuple[InfoKind, ...] = ("archive", "backup")


def save_copies(repo: Repo) -> None:
    for kind in KINDS:
        intact = next((each for each in _list_versions(repo, kind) if _is_intact(repo, each)), None)
        if intact is None:
            continue
        content = repo.read(intact, raw=True)
        if len(content) != intact.size:  # pgBackRest rewrites it in place
            raise AgentError(f"{intact.path} has changed while it was read")
        copy = _copy_path(repo, kind)
        new = copy.with_suffix(".new")
        new.write_bytes(content)
        replace_durably(new, copy)


def find_lost(repo: Repo) -> Iterator[LostInfoFile]:
    if all(repo.is_empty(f"{kind}/{repo.stanza}") for kind in KINDS):
        return  # the primary creates the stanza again
    for kind in KINDS:
        versions = _list_versions(repo, kind)
        if any(_is_intact(repo, each) for each in versions):
            continue
        copy = _copy_path(repo, kind)
        content = copy.read_bytes() if copy.exists() else b""
        if content and any(repo.read(each, raw=True) == content for each in versions):
            continue  # the file is as it was, so BACKUP_KEY has changed
        yield LostInfoFile(repo.number, repo.stanza, kind, copy.name, base64.b64encode(content).decode())


def _copy_path(repo: Repo, kind: InfoKind) -> Path:
    """A repository's number changes with the inventory's order, but no two have the same type."""
    return host.STATE / f"{repo.stanza}.{repo.type}.{kind}.info"


def _list_versions(repo: Repo, kind: InfoKind) -> list[ArchivedFile]:
    files = repo.list_files(f"{kind}/{repo.stanza}")
    return [files[name] for name in (f"{kind}.info", f"{kind}.info.copy") if name in files]


def _is_intact(repo: Repo, file: ArchivedFile) -> bool:
    try:
        return any(line.startswith(b"backrest-checksum=") for line in repo.read_lines(file))
    except AgentError as error:
        if is_damage(error):
            return False
        raise
