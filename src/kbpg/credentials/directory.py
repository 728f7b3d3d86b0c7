"""Encrypt or decrypt a whole credentials directory, and prepare it for git.

Every file is read before the first is changed, and each is removed only after its replacement is on disk. So the
directory is usable after an interruption, and the same command finishes the work.
"""

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from kbpg.common.durable import fsync
from kbpg.common.errors import EncryptionError, LockHeld, describe_os_error
from kbpg.common.local import DIRECTORY_MODE, lock_directory, replace_file
from kbpg.credentials import age, members, rotation, storage
from kbpg.credentials.members import Member
from kbpg.credentials.storage import MEMBERS_FILE, encrypted_path, is_encrypted, plain_path
from kbpg.inventory.model import Inventory

GITIGNORE = f"""\
# Written by kbpg: only encrypted and public files may be committed.
*
!*/
!*{storage.SUFFIX}
!/pki/*.crt
!/{MEMBERS_FILE}
!/.gitignore
""".encode()
_PUBLIC_MODE = 0o644


class CredentialsDirectory:
    """The directory of an inventory's credentials file. Methods raise `EncryptionError`."""

    def __init__(self, inventory: Inventory) -> None:
        self._inventory = inventory
        self.path = inventory.credentials_path.parent.resolve()
        self._credentials = self.path / plain_path(inventory.credentials_path).name
        self._pki = self.path / inventory.pki_path.name

    def members(self) -> list[Member]:
        return members.load(self.path / MEMBERS_FILE) if storage.has_members(self.path) else []

    def encrypt(self, team: Sequence[Member], *, force: bool = False) -> list[Path]:
        """Encrypt every secret to `team`, and return the files that changed."""
        if self._inventory.directory.resolve().is_relative_to(self.path):
            raise EncryptionError(
                f"{self.path}: contains the inventory, but encrypted credentials need their own directory",
                hint=f"move {self._credentials.name} and pki into one, and set credentials: in the inventory",
            )
        keys = [member.key for member in team]
        before = self.members()
        force = force or set(team) != set(before)
        age.encrypt(self.path, b"", keys)
        changed = []
        with self._lock():
            contents = self._read_secrets()
            self._write_gitignore()
            if not before:  # first, so that no other command writes a plain file from now on
                self._write_members(team)
            for file, content in contents.items():
                outdated = force or not _is_encrypted_to(file, keys)
                if outdated:
                    storage.write_encrypted(file, content, keys)
                if outdated or file.exists():
                    changed.append(encrypted_path(file))
                file.with_name(f".{file.name}.new").unlink(missing_ok=True)  # left by an interrupted write
                file.unlink(missing_ok=True)
            if before and members.render(team) != members.render(before):
                self._write_members(team)  # last, so that a member is listed while a file has their key
        return changed

    def decrypt(self) -> list[Path]:
        """Replace the encrypted files with plain ones, and return those. `.gitignore` keeps them out of git."""
        with self._lock():
            contents = {f: text for f, text in self._read_secrets().items() if encrypted_path(f).exists()}
            if contents and storage.has_members(self.path):
                self._write_gitignore()
            for file, content in contents.items():
                file.parent.chmod(DIRECTORY_MODE)
                storage.write(file, content, ())
                fsync(file.parent)
                encrypted_path(file).unlink()
            (self.path / MEMBERS_FILE).unlink(missing_ok=True)
        return list(contents)

    def warnings(self) -> Iterator[str]:
        """Yield what is unencrypted, or would be missing from another checkout. Needs no private key."""
        keys = [member.key for member in self.members()]
        secrets = self._secret_files()
        for file in secrets:
            if file.exists():
                yield f"{file}: not encrypted; run kbpg credentials encrypt"
            elif not _is_encrypted_to(file, keys):
                yield f"{encrypted_path(file)}: not encrypted to the current members; run kbpg credentials encrypt"
        for file in self._named_secrets():
            if not file.is_relative_to(self.path) and file.exists():
                yield f"{file}: not encrypted, because it is outside {self.path}"
        for file in self._files():
            public = file.parent == self._pki and file.suffix == ".crt"
            if not public and plain_path(file) not in secrets:
                yield f"{file}: not encrypted; if it is public and others need it, use git add --force"
        if self._git("check-ignore", MEMBERS_FILE):
            yield f"{self.path}: ignored by git; remove the rule that git check-ignore -v shows for it"

    def was_committed_unencrypted(self) -> bool:
        files = [f":(literal){file.relative_to(self.path)}" for file in self._secret_files()]
        return bool(
            files
            and (self._git("ls-files", "--", *files) or self._git("rev-list", "-1", "--all", "--", *files))
        )

    def _git(self, *arguments: str) -> bytes:
        """Return git's output; empty without git or a repository."""
        try:
            return subprocess.run(["git", *arguments], cwd=self.path, capture_output=True, check=False).stdout
        except OSError:
            return b""

    def _files(self) -> Iterator[Path]:
        """Yield all files, except hidden ones, the members file, and those of a nested encrypted directory."""
        for parent, directories, names in os.walk(self.path):
            directories[:] = sorted(
                name for name in directories if name[0] != "." and not storage.has_members(Path(parent, name))
            )
            yield from (
                Path(parent, name) for name in sorted(names) if name[0] != "." and name != MEMBERS_FILE
            )

    def _named_secrets(self) -> list[Path]:
        """Return the secret files that the user supplies through the inventory."""
        inventory = self._inventory
        names = [each.key for each in inventory.backup.repositories] if inventory.backup else []
        names += [inventory.external_etcd.key] if inventory.external_etcd else []
        names += [inventory.log_shipping.key] if inventory.log_shipping else []
        names += (
            [inventory.monitoring.receivers, inventory.monitoring.heartbeat] if inventory.monitoring else []
        )
        files = [inventory.resolve_path(name) for name in names if name]
        if inventory.user_certificates_path:
            files += inventory.user_certificates_path.glob("*.key")
        return [plain_path(file.parent.resolve() / file.name) for file in files]

    def _secret_files(self) -> list[Path]:
        """Return the plain path of every secret, including copies such as `postgres.env.bak` and `pki.old`."""
        named = set(self._named_secrets())
        # The key that logs in to the hosts must stay readable for ssh, even if a repository also uses it
        logins = (self._inventory.ssh_settings_for(host).key for host in self._inventory.hosts)
        named -= {key.resolve() for key in logins if key}
        found = (
            plain_path(file)
            for file in self._files()
            if is_encrypted(file)
            or file in named
            or (file.parent == self.path and file.name.startswith(self._credentials.name))
            or (
                file.parent.parent == self.path
                and file.parent.name.startswith(self._pki.name)
                and ".key" in file.name
                and ".crt" not in file.name
            )
        )
        return list(dict.fromkeys(found))

    def _read_secrets(self) -> dict[Path, bytes]:
        contents = {}
        for file in self._secret_files():
            stored = encrypted_path(file) if os.path.lexists(encrypted_path(file)) else file
            if stored.is_symlink() or not stored.is_file():
                raise EncryptionError(
                    f"{stored}: is a symbolic link or a special file", hint="replace it with a regular file"
                )
            contents[file] = storage.decode(stored, stored.read_bytes())
        return contents

    def _write_members(self, team: Sequence[Member]) -> None:
        replace_file(self.path / MEMBERS_FILE, members.render(team).encode(), mode=_PUBLIC_MODE)

    def _write_gitignore(self) -> None:
        for certificate in self._pki.glob("*.crt"):
            if b"PRIVATE KEY" in certificate.read_bytes():
                raise EncryptionError(
                    f"{certificate}: contains a private key, and would be committed",
                    hint="remove the key from it",
                )
        file = self.path / ".gitignore"
        text = file.read_bytes().replace(b"\r\n", b"\n") if file.exists() else b""
        if GITIGNORE not in text:  # later rules take precedence
            replace_file(file, (text + b"\n" if text else b"") + GITIGNORE, mode=_PUBLIC_MODE)

    @contextmanager
    def _lock(self) -> Iterator[None]:
        try:
            with ExitStack() as stack:
                stack.enter_context(lock_directory(self.path))
                if self._pki.exists():
                    stack.enter_context(lock_directory(self._pki))
                if rotation.is_in_progress(self._credentials):
                    raise LockHeld("passwords are being rotated", hint="wait for the rotation to finish")
                yield
        except BlockingIOError as error:
            raise LockHeld(
                f"{self.path}: another kbpg process is writing to it", hint="try again when it has finished"
            ) from error
        except OSError as error:
            raise EncryptionError(
                f"{error.filename or self.path}: {describe_os_error(error)}",
                hint="fix the cause, then run the same command again",
            ) from error


def _is_encrypted_to(file: Path, keys: Sequence[str]) -> bool:
    try:
        return age.has_recipients(encrypted_path(file).read_bytes(), keys)
    except OSError:
        return False
