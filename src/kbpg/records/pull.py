"""The files that `kbpg inventory pull` writes: the recorded ones, adapted to this controller."""

from __future__ import annotations

import os
from pathlib import Path

from kbpg.inventory.document import Loc, decode_inventory, parse_yaml
from kbpg.inventory.edit import FileChange, remove_key, replace_scalars, set_string_value
from kbpg.inventory.load import local_paths, parse_site, read_inventory_bytes
from kbpg.inventory.model import Inventory
from kbpg.inventory.sources import SHARED_KEY
from kbpg.local import expand_tilde
from kbpg.records.applied import Revision, SiteFiles
from kbpg.records.snapshot import PERSONAL_KEYS, Snapshot


def pulled_files(inventory: Inventory, revision: Revision, local: Snapshot) -> list[FileChange]:
    """Return the changes to the inventory and its shared file, which may be new. Raises `InventoryError`."""
    text = local.reveal_in(revision.text)
    text = _with_working_paths(text, decode_inventory(inventory.sources.own), inventory.path)
    shared, peers_shared = _shared_file(inventory.path, text), inventory.sites[-1].shared_path
    if shared and peers_shared and not shared.exists():
        shared = peers_shared
        text = replace_scalars(text, {SHARED_KEY: os.path.relpath(shared, inventory.directory.resolve())})
    if (shared is None) == (inventory.shared_path is None):  # otherwise these keys may move between the files
        text = _with_personal_keys(text, decode_inventory(inventory.sources.own))
    changes = [FileChange(inventory.path, inventory.sources.own, text.encode())]
    if shared and revision.shared_text is not None:
        changes.append(_pulled_shared_file(shared, local.reveal_in(revision.shared_text)))
    parse_site(
        changes[0].after, inventory.path, {Path(os.path.realpath(each.path)): each.after for each in changes}
    )
    return changes


def _pulled_shared_file(file: Path, text: str) -> FileChange:
    if not file.exists():
        return FileChange(file, b"", text.encode())
    before = read_inventory_bytes(file)
    own = decode_inventory(before)
    return FileChange(file, before, _with_personal_keys(_with_working_paths(text, own, file), own).encode())


def pulled_peer_files(inventory: Inventory, peer: SiteFiles, local: Snapshot) -> dict[Path, str]:
    """Return the other site's missing inventory and its shared file, pointed at this site's key files."""
    file = inventory.sites[-1].path
    text = local.reveal_in(peer.text)
    values: dict[Loc, str | None] = {("site", "peer"): os.path.relpath(inventory.path.resolve(), file.parent)}
    own_paths = local_paths(inventory.sources.root)
    for loc, value in local_paths(parse_yaml(text)[0]).items():
        if loc in own_paths and loc not in values and (loc == ("credentials",) or not _exists(file, value)):
            values[loc] = os.path.relpath(
                os.path.realpath(inventory.resolve_path(own_paths[loc])), file.parent
            )
    text = replace_scalars(text, values)
    shared = _shared_file(file, text)
    if shared and peer.shared_text is not None:
        return {file: text, shared: local.reveal_in(peer.shared_text)}
    return {file: text}


def _shared_file(inventory: Path, text: str) -> Path | None:
    name = local_paths(parse_yaml(text)[0]).get(SHARED_KEY)
    return Path(os.path.realpath(inventory.parent / expand_tilde(name))) if name else None


def _exists(inventory: Path, path: str) -> bool:
    return os.path.lexists(os.path.realpath(inventory.parent / expand_tilde(path)))


def _with_personal_keys(pulled: str, local: str) -> str:
    for key in PERSONAL_KEYS:
        theirs, own = (
            node.value if (node := parse_yaml(each)[0].find(key)[1]) else None for each in (pulled, local)
        )
        if theirs != own:
            pulled = remove_key(pulled, key) if own is None else set_string_value(pulled, key, str(own))
    return pulled


def _with_working_paths(pulled: str, local: str, file: Path) -> str:
    """Keep this controller's path where the recorded one does not exist, as after `kbpg recover`."""
    own, theirs = (local_paths(parse_yaml(each)[0]) for each in (local, pulled))
    values = {loc: own[loc] for loc, path in theirs.items() if loc in own and not _exists(file, path)}
    return replace_scalars(pulled, values)
