"""Checks for existing backups that pgBackRest could not read, or that a change would leave behind."""

import hashlib
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

lazy from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from kbpg.common.secret import Secret
from kbpg.credentials.model import BACKUP_KEY
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, ShellFact
from kbpg.engine.model import Requirement
from kbpg.engine.transport.host import Output
from kbpg.on_host.backup.catalog import OTHER_KEY
from kbpg.services.files import NOT_FOUND_STATUS

PLAINTEXT_HEADER = b"[backrest]"
"""The first bytes of an unencrypted backup.info (`infoSave`, info/info.c)."""
ENCRYPTED_HEADER = b"Salted__"
"""The first bytes of an encrypted one, in OpenSSL's format; 8 bytes of salt follow."""
HEADER_BYTES = 32


def is_readable_with_key(head: bytes, key: Secret | None) -> bool:
    """Return whether a backup.info that starts with `head` can be read with this key (None: no encryption).

    pgBackRest derives the key and IV from the passphrase as `openssl enc -aes-256-cbc -md sha1` does.
    """
    if key is None or not head.startswith(ENCRYPTED_HEADER):
        return key is None and head.startswith(PLAINTEXT_HEADER)
    salt = head[8:16]
    part = b""
    made = b""
    while len(made) < 48:
        part = hashlib.sha1(part + key.reveal().encode() + salt).digest()  # noqa: S324 (pgBackRest's choice)
        made += part
    cipher = Cipher(algorithms.AES(made[:32]), modes.CBC(made[32:48]))
    return cipher.decryptor().update(head[16:HEADER_BYTES]).startswith(PLAINTEXT_HEADER)


@dataclass(frozen=True)
class StanzasFact(ShellFact[Mapping[str, bytes]]):
    """The first bytes of backup.info, by stanza, for clusters named `cluster` in the repository at `path`."""

    path: str
    cluster: str

    @property
    def script(self) -> str:
        head = f"""$(od -An -v -tx1 -N{HEADER_BYTES} "$stanza/$file" | tr -d ' \\n')"""
        return (
            f"cd {shlex.quote(f'{self.path}/backup')} 2>/dev/null || exit {NOT_FOUND_STATUS}; "
            f"for stanza in {shlex.quote(self.cluster)}-[0-9]*; do for file in backup.info backup.info.copy; do "
            f'if [ -s "$stanza/$file" ]; then echo "$stanza {head}"; break; fi; done; done'
        )

    def parse(self, output: Output) -> Mapping[str, bytes]:
        found = (line.split() for line in output.stdout.splitlines())
        return {
            words[0]: bytes.fromhex(words[1])
            for words in found
            if len(words) == 2 and words[0].removeprefix(f"{self.cluster}-").isdigit()
        }


class ReadableBackups(Requirement):
    def __init__(self, context: Context, path: str) -> None:
        self.id = f"backups:{path}"
        self._path = path
        self._credentials = context.inventory.credentials_path
        backup = context.inventory.backup
        self._key = context.credentials.external.get(BACKUP_KEY) if backup and backup.encrypt else None
        self._there = StanzasFact(path, context.inventory.cluster.name)
        self.facts = (self._there,)

    def problem(self, facts: Facts) -> list[str]:
        unreadable = [
            self._describe_unreadable_stanza(name, head)
            for name, head in facts.get(self._there).items()
            if not is_readable_with_key(head, self._key)
        ]
        hint = (
            f"hint: set {BACKUP_KEY} to their key, choose another path in backup.repositories, or remove "
            f"{self._path} yourself; kbpg does not delete these backups"
        )
        return [*unreadable, hint] if unreadable else []

    def _describe_unreadable_stanza(self, name: str, head: bytes) -> str:
        if not head.startswith(ENCRYPTED_HEADER):
            how = "are not encrypted, but backup.encrypt is true"
        elif self._key is None:
            how = "are encrypted, and backup.encrypt is false"
        else:
            how = f"{OTHER_KEY} in {self._credentials}"
        return f"{self._path}/backup/{name}: the backups of an earlier cluster {how}"


class NoBackupsElsewhere(Requirement):
    """No backups would be left behind on another proxy when the default repository host has none yet.

    That happens if the inventory names no repository host, and a proxy is added after the one with the backups.
    """

    id = "backups elsewhere"

    def __init__(self, context: Context, path: str, keeper: str) -> None:
        self._path = path
        self._keeper = keeper
        self._cluster = context.inventory.cluster.name
        self._proxies = context.proxy_names
        self._there = StanzasFact(path, self._cluster)
        self.facts = (self._there,)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        return [(name, self._there) for name in context.proxy_names]

    def problem(self, facts: Facts) -> list[str]:
        """Unreachable hosts are ignored."""
        others = [name for name in self._proxies if facts.get_or_none(self._there, name)]
        if not others or facts.get_or_none(self._there, self._keeper) != {}:
            return []
        return [
            f"{', '.join(others)}: {self._path} contains backups of {self._cluster}, but the repository host is now "
            f"{self._keeper}",
            f"hint: add `host: {others[0]}` next to `type: host` in backup.repositories to keep using them, or "
            f"`host: {self._keeper}` to start a new repository",
        ]
