"""Read and write a secret file on the controller, which is stored as `NAME` or, encrypted, as `NAME.age`.

A credentials directory with a members file is encrypted. Every function accepts either name of a file. Both exist
after an interrupted conversion, or in a checkout that had the plain one. They must then have the same content.
"""

import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from kbpg.common.durable import fsync
from kbpg.common.errors import CredentialsError, EncryptionError, describe_os_error
from kbpg.common.local import lock_directory, replace_file
lazy from kbpg.credentials import age, members

SUFFIX = ".age"
MEMBERS_FILE = "kbpg-members.txt"
FILE_MODE = 0o600


def is_encrypted(path: Path) -> bool:
    return path.suffix == SUFFIX


def plain_path(path: Path) -> Path:
    return path.with_suffix("") if is_encrypted(path) else path


def encrypted_path(path: Path) -> Path:
    return Path(f"{plain_path(path)}{SUFFIX}")


def has_members(directory: Path) -> bool:
    return os.path.lexists(directory / MEMBERS_FILE)


def locate(path: Path) -> Path:
    """Return the file to read. Without a members file, `NAME.age` next to `NAME` is just the user's own copy."""
    plain = plain_path(path)
    encrypted = encrypted_path(path)
    if os.path.lexists(encrypted) and (not os.path.lexists(plain) or any(map(has_members, path.parents))):
        return encrypted
    return plain


def read_with_stat(file: Path, limit: int | None, *, follow: bool = True) -> tuple[bytes, os.stat_result]:
    """Return up to `limit` bytes of a file (none if it is not a regular file), and its status. Raises OSError."""
    # O_NONBLOCK: opening a named pipe would wait for a writer.
    descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | (0 if follow else os.O_NOFOLLOW))
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            return b"", status
        with open(descriptor, "rb", closefd=False) as stream:
            return stream.read(limit), status
    finally:
        os.close(descriptor)


def decode(path: Path, data: bytes) -> bytes:
    """Return the plain content of the file `path`, from which `data` was read. Raises `EncryptionError`, OSError."""
    if re.search(rb"^<{7} ", data, re.MULTILINE):
        raise EncryptionError(
            f"{path}: unresolved merge conflict",
            hint="choose the version that was applied last, with git checkout --ours or --theirs, then run kbpg plan",
        )
    if not is_encrypted(path):
        return data
    content = age.decrypt(path, data)
    plain = plain_path(path)
    if plain.is_file() and plain.read_bytes() != content:
        raise EncryptionError(
            f"{plain}: differs from {path.name}, and kbpg cannot determine which is current",
            hint=f"move the outdated one out of {path.parent}, then run kbpg credentials encrypt",
        )
    return content


def read(path: Path) -> bytes:
    """Raises `EncryptionError` and OSError."""
    file = locate(path)
    return decode(file, file.read_bytes())


def recipients(directory: Path, *related: Path) -> list[str]:
    """Return the public keys for writing in a credentials directory; none if it is not encrypted.

    Raises `EncryptionError` if they are unknown although one of the `related` files is encrypted.
    """
    if has_members(directory):
        keys = [member.key for member in members.load(directory / MEMBERS_FILE)]
        age.encrypt(directory, b"", keys)  # fail before the first of several files is changed
        return keys
    for file in filter(is_encrypted, map(locate, related)):
        raise EncryptionError(
            f"{directory / MEMBERS_FILE}: no such file, although {file.name} is encrypted",
            hint="restore it from git, or run kbpg credentials encrypt with every member's public key",
        )
    return []


@contextmanager
def writing(directory: Path, shown: object) -> Iterator[None]:
    """Lock the directory. Raises `CredentialsError` about the path `shown`, also for an OSError in the block."""
    try:
        with lock_directory(directory):
            yield
    except BlockingIOError as error:
        hint = "try again when it has finished"
        raise CredentialsError(f"{shown}: another kbpg process is writing to it", hint=hint) from error
    except OSError as error:
        raise CredentialsError(f"{shown}: cannot be written: {describe_os_error(error)}") from error


def write(path: Path, content: bytes, keys: Sequence[str]) -> None:
    """Atomically replace a file, encrypted if there are `keys`. The caller locks the directory.

    Encryption is randomized, so a file whose content stays the same is not rewritten: git would see a change.
    """
    if not keys:
        replace_file(plain_path(path), content, mode=FILE_MODE)
        return
    _encrypt_if_plain(path, keys)
    if not encrypted_path(path).exists() or read(path) != content:
        write_encrypted(path, content, keys)


def write_encrypted(path: Path, content: bytes, keys: Sequence[str]) -> None:
    file = encrypted_path(path).resolve()
    replace_file(file, age.encrypt(file, content, keys), mode=FILE_MODE)
    fsync(file.parent)


def _encrypt_if_plain(path: Path, keys: Sequence[str]) -> None:
    """Convert a file before changing it, so that an interruption cannot leave two different versions."""
    if plain_path(path).exists():
        content = read(path)
        if not encrypted_path(path).exists():
            write_encrypted(path, content, keys)
        plain_path(path).unlink()


def rename(source: Path, target: Path) -> None:
    """Atomically replace `target` with `source`, in a credentials directory."""
    if keys := recipients(source.parent, source, target):
        _encrypt_if_plain(source, keys)
        _encrypt_if_plain(target, keys)
    locate(source).replace(locate(target).resolve())
    fsync(source.parent)
