"""Keep unencrypted credentials out of git. `directory.py` has the rules for encrypted ones."""

import os
from contextlib import suppress
from pathlib import Path

from kbpg.common.local import create_private_directory, gitignore_pattern, ignore_in_git
from kbpg.credentials import storage
from kbpg.inventory.model import Inventory

_OWN_DIRECTORY = "credentials"
_ALL_FILES = ("*", "!*/")
"""Git still enters subdirectories, because one may have another site's encrypted credentials."""


def prepare_credentials_directory(inventory: Inventory) -> None:
    """Call before writing a secret. If the directory cannot be created, that write reports it."""
    with suppress(OSError):
        create_private_directory(inventory.credentials_path.parent)
    ignore_credentials(inventory)


def ignore_credentials(inventory: Inventory) -> None:
    """A directory that may have the user's other files, such as the inventory, ignores only kbpg's."""
    file = storage.plain_path(inventory.credentials_path)
    directory = Path(os.path.realpath(file.parent))
    if storage.has_members(directory):
        return
    if directory.name == _OWN_DIRECTORY and not inventory.directory.resolve().is_relative_to(directory):
        ignore_in_git(directory, _ALL_FILES)
    for path in (file, file.with_name(f"{file.name}.new"), inventory.pki_path):
        ignore_secret(path)


def ignore_secret(path: Path) -> None:
    """Ignore a file or directory, and the temporary file of an interrupted write. A link is followed."""
    real = Path(os.path.realpath(path))
    ignore_in_git(real.parent, map(gitignore_pattern, (real.name, f".{real.name}.new")))
