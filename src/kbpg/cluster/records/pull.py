"""The files that `kbpg inventory pull` writes: the recorded ones, with this controller's paths and commands."""

import os
from dataclasses import dataclass
from pathlib import Path

from kbpg.cluster.records.applied import SiteFiles
from kbpg.cluster.records.snapshot import (
    COMMAND_KEYS,
    PERSONAL_KEYS,
    Snapshot,
    command_placeholder,
    key_names,
    labelled_key,
    without_commands,
)
from kbpg.common.errors import KbpgError
from kbpg.common.local import expand_tilde
from kbpg.credentials import storage
from kbpg.inventory.document import Loc, parse_yaml
from kbpg.inventory.edit import FileChange, remove_key, replace_scalars, set_string_value
from kbpg.inventory.load import is_local_path, local_paths, parse_site, read_inventory_bytes
from kbpg.inventory.model import Inventory
from kbpg.inventory.sources import SHARED_KEY

_PEER_KEY = ("site", "peer")
_CREDENTIALS_KEY = ("credentials",)


@dataclass(frozen=True)
class ForeignPath:
    """A path on the controller that only the record names, and that the user must confirm."""

    key: str
    path: Path


class Pull:
    """Plans and validates the files, and writes none. `texts` still have placeholders for the secrets."""

    def __init__(self, inventory: Inventory, local: Snapshot) -> None:
        self.texts: dict[Path, str] = {}
        self.foreign_paths: list[ForeignPath] = []
        self.inventory = inventory
        """This site's inventory once the files are written."""
        self._before = inventory
        self._local = local

    def add_own_site(self, files: SiteFiles) -> None:
        """Raises `InventoryError`."""
        file = self._before.path
        text = self._with_own_paths(without_commands(files.text), file)
        shared = _shared_file(file, text)
        peers_shared = self._before.sites[-1].shared_path
        if shared and peers_shared and not os.path.lexists(shared):
            shared = peers_shared
            text = replace_scalars(text, {SHARED_KEY: _relative(shared, file)})
        self.texts[file] = text
        if shared and files.shared_text is not None:
            self._add_shared_file(shared, self._with_own_paths(without_commands(files.shared_text), shared))
        for key in (*PERSONAL_KEYS, *COMMAND_KEYS):
            self._keep_local_value(key)
        self.inventory = self._validate(file)

    def add_peer(self, files: SiteFiles, own: SiteFiles) -> None:
        """Add the other site's missing inventory. Raises `InventoryError`."""
        file = self.inventory.sites[-1].path
        self.texts[file] = self._for_peer(files.text, file)
        if self.inventory.shared_path and files.shared_text == own.shared_text:
            self.texts[file] = replace_scalars(
                self.texts[file], {SHARED_KEY: _relative(self.inventory.shared_path, file)}
            )
        shared = _shared_file(file, self.texts[file])
        if (
            shared
            and files.shared_text is not None
            and shared not in self.texts
            and not os.path.lexists(shared)
        ):
            self._add_shared_file(shared, self._for_peer(files.shared_text, shared))
        self._validate(file)

    def changes(self) -> list[FileChange]:
        return [
            FileChange(file, self._content_before(file), self._local.reveal_in(text).encode())
            for file, text in self.texts.items()
        ]

    def _content_before(self, file: Path) -> bytes:
        if file == self._before.path:
            return self._before.sources.own
        return read_inventory_bytes(file) if os.path.lexists(file) else b""

    def _add_shared_file(self, file: Path, text: str) -> None:
        if file.resolve() in map(Path.resolve, self.texts):
            raise KbpgError(f"the recorded site.shared names an inventory, {file}")
        self.texts[file] = text

    def _validate(self, file: Path) -> Inventory:
        """The paths are taken from the result, so that no way of writing a key escapes the check."""
        contents = {path.resolve(): self._local.reveal_in(text).encode() for path, text in self.texts.items()}
        site = parse_site(contents[file.resolve()], file, contents)
        root = site.sources.root
        for loc, value in local_paths(root).items():
            path = _locate(file, value).resolve()
            if not (self._is_in_use(loc, path) or self._is_new_in_working_directory(loc, path)):
                self.foreign_paths.append(ForeignPath(labelled_key(root, loc), path))
        return site

    def _is_in_use(self, loc: Loc, path: Path) -> bool:
        """Return whether the local files already name this path for the same purpose."""
        implied: dict[Loc, Path] = {
            _PEER_KEY: self._before.path,
            _CREDENTIALS_KEY: self._before.credentials_path,
        }
        if loc in implied and path == implied[loc].resolve():
            return True
        return any(
            key_names(own)[-2:] == key_names(loc)[-2:] and _locate(site.path, value).resolve() == path
            for site in self._before.sites
            for own, value in local_paths(site.sources.root).items()
        )

    def _is_new_in_working_directory(self, loc: Loc, path: Path) -> bool:
        """An existing file may be private, and other programs run hidden files. kbpg appends to `known_hosts`."""
        if os.path.lexists(path) or os.path.lexists(storage.encrypted_path(path)) or "ssh" in loc:
            return False
        if loc[0] == "site" and path.suffix not in (".yaml", ".yml"):
            return False
        directory = self._before.directory.resolve()
        if directory.parent.is_relative_to(Path.cwd()):  # the sites' directories are side by side
            directory = directory.parent
        return path.is_relative_to(directory) and not any(
            name.startswith(".") for name in path.relative_to(directory).parts
        )

    def _own_paths(self, file: Path) -> dict[str, str | None]:
        """Return this site's paths by key, as they are written in `file`.

        A null stays too where only the controller uses the file, as after `kbpg recover`.
        """
        root = self.inventory.sources.root
        found: dict[str, str | None] = {
            labelled_key(root, loc): None
            for loc, node in root.walk()
            if node.value is None and {"build", "ssh"} & set(loc) and is_local_path(loc)
        }
        for loc, value in local_paths(root).items():
            target = _locate(self.inventory.path, value)
            found[labelled_key(root, loc)] = (
                value if _locate(file, value) == target else _relative(target, file)
            )
        if file == self.inventory.shared_path and self.inventory.sources.shared:
            shared = parse_yaml(self.inventory.sources.shared)[0]
            found |= {labelled_key(shared, loc): value for loc, value in local_paths(shared).items()}
        return found

    def _with_own_paths(self, text: str, file: Path) -> str:
        root = parse_yaml(text)[0]
        own = self._own_paths(file)
        values = {}
        for loc, recorded in local_paths(root).items():
            kept = own.get(labelled_key(root, loc), recorded)
            if kept != recorded:
                values[loc] = kept
        return replace_scalars(text, values)

    def _for_peer(self, text: str, file: Path) -> str:
        """The other site may have key files of its own. Where they do not exist, it gets this site's."""
        root = parse_yaml(text)[0]
        own = self._own_paths(file)
        own.pop("monitoring.heartbeat", None)  # each site needs its own
        values = {
            loc: own.get(labelled_key(root, loc), None if loc in PERSONAL_KEYS else recorded)
            for loc, recorded in local_paths(root).items()
            if own.get(labelled_key(root, loc), recorded) is None
            or not os.path.lexists(_locate(file, recorded))
        }
        values[_PEER_KEY] = _relative(self.inventory.path.resolve(), file)
        values[_CREDENTIALS_KEY] = _relative(self.inventory.credentials_path.resolve(), file)
        return without_commands(replace_scalars(text, values))

    def _keep_local_value(self, key: tuple[str, ...]) -> None:
        """The record decides only whether the key is in the inventory or in the shared file."""
        sources = self._before.sources
        files = list(self.texts)
        usual = files[-1] if sources.shared_sets(key) else files[0]
        file = next((each for each in files if _value_in(self.texts[each], key) is not None), usual)
        value = self._local_value(key, file)
        text = self.texts[file]
        if value != _value_in(text, key):
            self.texts[file] = remove_key(text, key) if value is None else set_string_value(text, key, value)

    def _local_value(self, key: tuple[str, ...], file: Path) -> str | None:
        node = self._before.sources.root.find(key)[1]
        if node is None or node.value is None:
            is_for_both_sites = key == _CREDENTIALS_KEY and file != self._before.path
            return _relative(self._before.credentials_path.resolve(), file) if is_for_both_sites else None
        if key in COMMAND_KEYS:
            return command_placeholder(key)
        return self._own_paths(file)[".".join(key)] if is_local_path(key) else str(node.value)


def _value_in(text: str, key: Loc) -> object:
    node = parse_yaml(text)[0].find(key)[1]
    return node.value if node else None


def _shared_file(inventory: Path, text: str) -> Path | None:
    name = local_paths(parse_yaml(text)[0]).get(SHARED_KEY)
    return _locate(inventory, name) if name else None


def _locate(file: Path, value: str) -> Path:
    """The last name may be a symbolic link: other paths start from its directory, not from its target's."""
    if not value.isprintable():
        raise KbpgError(f"the recorded inventory has an invalid path: {value!a}")
    path = file.parent / expand_tilde(value)
    return path.parent.resolve() / path.name


def _relative(target: Path, file: Path) -> str:
    return os.path.relpath(target, file.parent.resolve())
