"""Turn a recorded revision into inventory files for a new directory.

One site's inventory is in that directory, and two sites get a subdirectory each. Paths on the former controller mean
nothing here, so every key that names a file is pointed into `credentials/`, or else becomes null.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kbpg.cluster.records.applied import SiteFiles
from kbpg.cluster.records.snapshot import COMMAND_KEYS, PERSONAL_KEYS, without_commands
from kbpg.common.errors import KbpgError
from kbpg.common.local import DEFAULT_INVENTORY
from kbpg.credentials.apt_keys import apt_key_file_name
from kbpg.inventory.document import Loc, Node, parse_yaml, validate_host_name
from kbpg.inventory.edit import replace_scalars, set_value
from kbpg.inventory.load import local_paths
from kbpg.inventory.sources import SHARED_KEY

CREDENTIALS_DIRECTORY = "credentials"
SHARED_FILE = "shared.yaml"
_FILE_NAMES: Mapping[Loc, str] = {
    ("credentials",): "postgres.env",
    ("tls", "certificates"): "certificates",
    ("access", "ldap", "ca_file"): "ldap-ca.crt",
}
_SITE_FILE_NAMES: Mapping[Loc, str] = {
    ("monitoring", "receivers"): "receivers.yaml",
    ("monitoring", "heartbeat"): "heartbeat.url",
    ("external_etcd", "ca"): "etcd-ca.crt",
    ("external_etcd", "certificate"): "etcd.crt",
    ("external_etcd", "key"): "etcd.key",
    ("log_shipping", "ca"): "syslog-ca.crt",
    ("log_shipping", "certificate"): "syslog.crt",
    ("log_shipping", "key"): "syslog.key",
}
"""Files that may differ between the sites."""


@dataclass
class RecoveredInventories:
    """`texts` has the files to write, and `own` is the reached site's inventory among them.

    `dropped` are the keys that named a file which no host has, with the recorded paths.
    """

    own: Path
    texts: dict[Path, str] = field(default_factory=dict)
    dropped: dict[Loc, str] = field(default_factory=dict)


def repository_file_name(kind: str, key: str) -> str:
    """Return the name that a repository's `key` or `ca` has in pgBackRest's directory on the hosts."""
    if key == "ca":
        return f"{kind}-ca.crt"
    return "gcs.json" if kind == "gcs" else f"{kind}.key"


def site_name_in(text: str) -> str | None:
    node = parse_yaml(text)[0].find(("site", "name"))[1]
    try:
        return validate_host_name(str(node.value)) if node else None
    except ValueError as error:
        raise KbpgError(f"the recorded inventory has an invalid site.name: {error}") from error


def arrange_files(
    inventory_path: Path, own: SiteFiles, peer: SiteFiles | None, ssh: Mapping[str, str]
) -> RecoveredInventories:
    """`ssh` has the values for `ssh:` that were given on the command line."""
    directory = inventory_path.parent
    name = site_name_in(own.text)
    if name is None:
        found = RecoveredInventories(inventory_path)
        _Site(directory, own, inventory_path).add_to(found, ssh)
        return found
    path = directory / name / DEFAULT_INVENTORY
    peer_name = site_name_in(peer.text) if peer else None
    peer_path = directory / (peer_name or f"peer-of-{name}") / DEFAULT_INVENTORY
    if name == peer_name:
        raise KbpgError(f"the recorded inventories of both sites have site.name {name}")
    for link in filter(Path.is_symlink, (path.parent, peer_path.parent)):
        raise KbpgError(f"{link} is a symbolic link", hint="run kbpg recover in an empty directory")
    found = RecoveredInventories(path)
    shared_path = directory / SHARED_FILE
    _Site(directory, own, path, peer_path, shared_path).add_to(found, ssh)
    if peer:
        if peer.shared_text != own.shared_text:
            shared_path = peer_path.with_name(SHARED_FILE)
        personal = {key: value for key, value in ssh.items() if ("ssh", key) in PERSONAL_KEYS}
        _Site(directory, peer, peer_path, path, shared_path).add_to(found, personal)
    return found


@dataclass(frozen=True)
class _Site:
    directory: Path
    files: SiteFiles
    path: Path
    peer_path: Path | None = None
    shared_path: Path | None = None

    def add_to(self, found: RecoveredInventories, ssh: Mapping[str, str]) -> None:
        texts = {self.path: self._relocate(self.files.text, self.path, found)}
        if self.shared_path and self.files.shared_text is not None:
            texts[self.shared_path] = self._relocate(self.files.shared_text, self.shared_path, found)
        for key, value in ssh.items():
            file = _file_that_sets(texts, ("ssh", key)) or self.path
            texts[file] = set_value(texts[file], ("ssh", key), value)
            found.dropped.pop(("ssh", key), None)
        if self.peer_path and not _file_that_sets(texts, ("credentials",)):
            credentials = f"../{CREDENTIALS_DIRECTORY}/{_FILE_NAMES['credentials',]}"
            texts[self.path] = set_value(texts[self.path], ("credentials",), credentials)
        found.texts |= texts

    def _relocate(self, text: str, file: Path, found: RecoveredInventories) -> str:
        root = parse_yaml(text)[0]
        values = dict[Loc, str | None]()
        for loc, old in local_paths(root).items():
            if target := self._new_location(loc, root, file):
                values[loc] = os.path.relpath(target, file.parent)
            else:
                values[loc] = None
                found.dropped[loc] = old
        return replace_scalars(without_commands(text), values | dict.fromkeys(COMMAND_KEYS))

    def _new_location(self, loc: Loc, root: Node, file: Path) -> Path | None:
        """Return None for a file that no host has, such as an SSH key."""
        credentials = self.directory / CREDENTIALS_DIRECTORY
        if loc[0] == "site":
            return self.shared_path if loc == SHARED_KEY else self.peer_path
        if loc[0] == "backup":
            kind = str(root.nearest((*loc[:-1], "type")).value).lower()
            return credentials / Path(repository_file_name(kind, str(loc[-1]))).name
        if loc[:2] == ("build", "apt_sources"):
            name = str(root.nearest((*loc[:-1], "name")).value)
            return credentials / apt_key_file_name(Path(name).name)
        if loc in _SITE_FILE_NAMES:
            prefix = f"{self.path.parent.name}-" if self.peer_path and file == self.path else ""
            return credentials / f"{prefix}{_SITE_FILE_NAMES[loc]}"
        return credentials / _FILE_NAMES[loc] if loc in _FILE_NAMES else None


def _file_that_sets(texts: Mapping[Path, str], loc: Loc) -> Path | None:
    return next((file for file, text in texts.items() if parse_yaml(text)[0].find(loc)[1]), None)
