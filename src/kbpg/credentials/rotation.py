"""Track a password rotation in a complete new credentials file, kept next to the old one until it is verified.

`postgres.env.new` is the rotation's only state: whatever differs from `postgres.env` is being rotated. While it
exists, the cluster has either the old or the new value of each such password, and the old file is untouched. Once the
new passwords are verified, a single rename replaces the old file. So whenever kbpg is killed, both files are intact
and every password in use is in one of them.
"""

import fcntl
import os
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from kbpg.common.errors import CredentialsError, LockHeld, UsageError, describe_os_error
from kbpg.common.local import is_locked
from kbpg.common.wait import Poll
from kbpg.credentials import storage
from kbpg.credentials.file import ParsedCredentialsFile, complete_credentials, load, render, write
from kbpg.credentials.model import (
    BACKUP_KEY,
    NO_EXTRA_SECRETS,
    ROLE_PASSWORD_PATTERN,
    ExtraSecrets,
    generate_password,
    role_password_name,
)

ROTATABLE_PASSWORDS = frozendict(
    {
        "app": "POSTGRES_APP_PASS",
        "superuser": "POSTGRES_SUPERPASS",
        "replication": "POSTGRES_REPLICATION_PASS",
        "rewind": "POSTGRES_REWIND_PASS",
        "pgbouncer": "PGBOUNCER_AUTH_PASS",
        "rest": "PATRONI_REST_PASS",
        "raft": "RAFT_PASS",
    }
)
"""Maps the command-line name of each password that can be rotated to its variable."""
ROTATED_SEPARATELY = "RAFT_PASS"
"""Rotated separately and last, because each node gets the new value just before it restarts."""
RESUME_COMMAND = "kbpg credentials resume-rotation"
LOCK_TIMEOUT = 1.0
"""Seconds to wait for the lock on the new file, which `is_in_progress` also takes briefly."""


def variables_for_arguments(words: Sequence[str], roles: Sequence[str]) -> tuple[str, ...]:
    """Return the variables that command-line arguments select; `roles` are the inventory's login roles.

    Raises `UsageError` for an unknown argument or role.
    """
    names: list[str] = []
    rest = iter(words)
    for word in rest:
        if word == "role":
            role = next(rest, "")
            if role not in roles:
                what = (
                    f"role {role}: not a login role in the inventory" if role else "role: missing role name"
                )
                raise UsageError(what, hint=f"login roles: {', '.join(roles) or 'none'}")
            names.append(role_password_name(role))
        elif word == "all":
            names += [*ROTATABLE_PASSWORDS.values(), *map(role_password_name, roles)]
        elif word in ROTATABLE_PASSWORDS:
            names.append(ROTATABLE_PASSWORDS[word])
        elif word.upper().replace("-", "_") in ("BACKUP", BACKUP_KEY):
            raise UsageError(
                f"{word}: {BACKUP_KEY} cannot be rotated: existing backups would become unreadable"
            )
        else:
            raise UsageError(
                f"{word}: not a password that can be rotated",
                hint=f"use one of {', '.join(ROTATABLE_PASSWORDS)}, role NAME, all",
            )
    return tuple(dict.fromkeys(names))


def split_into_batches(names: Collection[str]) -> list[tuple[str, ...]]:
    """Split `names` into batches that are rotated one after another, each with its own new file."""
    together = tuple(name for name in names if name != ROTATED_SEPARATELY)
    return [part for part in (together, (ROTATED_SEPARATELY,) if ROTATED_SEPARATELY in names else ()) if part]


def pending_file_path(path: str | os.PathLike[str]) -> Path:
    """Return the path of the new file: next to the old one, or next to its target if that is a symbolic link."""
    file = Path(os.path.realpath(storage.plain_path(Path(path))))
    return storage.locate(file.with_name(f"{file.name}.new"))


def start_rotation(found: ParsedCredentialsFile, names: Collection[str]) -> ParsedCredentialsFile:
    """Start a rotation: write the new file, with new passwords for `names`, and return its content.

    Every other byte is copied from the old file. Raises `CredentialsError`, and then leaves no new file behind.
    """
    values = {name: generate_password() if name in names else value for name, value in found.values.items()}
    text = render(complete_credentials(replace(found, values=values)), found)
    path = pending_file_path(found.path)
    write(path, text)
    try:
        return _verify_pending_file(path, found, names)
    except CredentialsError:
        # The file would count as a rotation in progress, and none of its passwords is in use yet
        storage.locate(path).unlink(missing_ok=True)
        raise


def _verify_pending_file(
    path: Path, found: ParsedCredentialsFile, names: Collection[str]
) -> ParsedCredentialsFile:
    """Read the new file back. Raises `CredentialsError` unless exactly the passwords in `names` changed."""
    written = load(path, found.extra_secrets)
    if written is None or changed_variables(found, written) != tuple(
        n for n in found.expected_names if n in names
    ):
        raise CredentialsError(f"{path}: content differs from what kbpg just wrote")
    return written


def load_unfinished_rotation(
    path: str | os.PathLike[str], extra_secrets: ExtraSecrets = NO_EXTRA_SECRETS
) -> ParsedCredentialsFile | None:
    """Return the new file of an unfinished rotation, if any.

    Raises `CredentialsError` if it cannot be read or lacks a variable.
    """
    new = load(pending_file_path(path), extra_secrets)
    if new is not None and new.missing_names:
        old = load(path, extra_secrets)
        if old is not None and set(new.missing_names) <= set(old.missing_names):
            raise CredentialsError(
                f"a password rotation was interrupted, and the inventory now needs additional secrets: "
                f"{', '.join(new.missing_names)}",
                hint=f"remove the new entries from the inventory until {RESUME_COMMAND} has finished",
            )
        raise CredentialsError(
            f"{new.path}: {', '.join(new.missing_names)} missing: this file was not written by a kbpg "
            "password rotation",
            hint="if you created it, move it elsewhere",
        )
    return new


def is_in_progress(path: str | os.PathLike[str]) -> bool:
    """Return whether a kbpg process on this controller is rotating passwords, without blocking it."""
    try:
        with pending_file_path(path).open("rb") as file:
            return is_locked(file.fileno())
    except OSError:
        return False


def acquire_rotation_lock(new: ParsedCredentialsFile) -> int:
    """Lock the new file to mark the rotation as in progress, until the returned descriptor is closed or kbpg exits.

    Raises `LockHeld` if another kbpg process holds the lock.
    """
    descriptor = os.open(new.path, os.O_RDONLY | os.O_CLOEXEC)
    lock = partial(fcntl.flock, descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    try:
        Poll(LOCK_TIMEOUT, LOCK_TIMEOUT / 20).retry(lock, BlockingIOError)
    except BlockingIOError:
        os.close(descriptor)
        raise LockHeld(
            "another kbpg process is rotating passwords",
            hint=f"wait for it to finish; if it is interrupted: {RESUME_COMMAND}",
        ) from None
    return descriptor


def changed_variables(old: ParsedCredentialsFile, new: ParsedCredentialsFile) -> tuple[str, ...]:
    """Return the variables that are being rotated: those whose values differ, in file order."""
    return tuple(name for name in new.expected_names if new.values.get(name) != old.values.get(name))


def finish_rotation(old: ParsedCredentialsFile, new: ParsedCredentialsFile) -> None:
    """Replace the old file with the new one. Raises `CredentialsError` if either was edited in the meantime."""
    for each in (old, new):
        now = load(each.path, each.extra_secrets)
        if now is None or now.text != each.text:
            raise CredentialsError(
                f"{each.path}: was modified during the password rotation",
                hint=f"check both files, then: {RESUME_COMMAND}",
            )
    try:
        storage.rename(new.path, old.path)
    except OSError as exc:
        raise CredentialsError(
            f"{old.path}: cannot be replaced by {new.path.name}: {describe_os_error(exc)}",
            hint=f"the new passwords are already in effect; fix the cause, then: {RESUME_COMMAND}",
        ) from exc


def arguments_for_variables(names: Collection[str]) -> list[str]:
    """Return the command-line names of the variables: `app`, `role reporting`."""
    kinds = {name: word for word, name in ROTATABLE_PASSWORDS.items()}
    return [kinds.get(name) or f"role {_role_name_from_variable(name)}" for name in names]


def _role_name_from_variable(name: str) -> str:
    return (
        name.removeprefix("POSTGRES_ROLE_").removesuffix("_PASS").lower()
        if ROLE_PASSWORD_PATTERN.fullmatch(name)
        else name
    )
