"""Whether hosts hold backups that pgBackRest could not read, or that would be forgotten."""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from kbpg.backup.agent.catalog import OTHER_KEY
from kbpg.credentials.model import BACKUP_KEY
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, ShellFact
from kbpg.engine.model import Change, Resource, Site, Want
from kbpg.errors import Refused
from kbpg.hosts.host import Output
from kbpg.secret import Secret
from kbpg.services.files import NOTHING_THERE

PLAIN = b"[backrest]"
"""How each list of backups begins (`infoSave`, info/info.c), where it is not encrypted."""
SALTED = b"Salted__"
"""How it begins where it is: as OpenSSL does it, followed by 8 bytes of salt."""
HEAD = 32


def readable(head: bytes, key: Secret | None) -> bool:
    """Return whether a list of backups that begins so can be read with this key, or without one.

    pgBackRest makes key and vector of the passphrase as `openssl enc -aes-256-cbc -md sha1` does.
    """
    if key is None or not head.startswith(SALTED):
        return key is None and head.startswith(PLAIN)
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    salt, part, made = head[8:16], b"", b""
    while len(made) < 48:
        part = hashlib.sha1(part + key.reveal().encode() + salt).digest()  # noqa: S324 (pgBackRest's choice)
        made += part
    cipher = Cipher(algorithms.AES(made[:32]), modes.CBC(made[32:48]))
    return cipher.decryptor().update(head[16:HEAD]).startswith(PLAIN)


@dataclass(frozen=True)
class StanzasFact(ShellFact[Mapping[str, bytes]]):
    """How the lists of backups begin that the repository in `path` has of clusters called `cluster`, by stanza."""

    path: str
    cluster: str

    @property
    def script(self) -> str:
        """Return the fragment."""
        head = f"""$(od -An -v -tx1 -N{HEAD} "$stanza/$file" | tr -d ' \\n')"""
        return (
            f"cd {shlex.quote(f'{self.path}/backup')} 2>/dev/null || exit {NOTHING_THERE}; "
            f"for stanza in {shlex.quote(self.cluster)}-[0-9]*; do for file in backup.info backup.info.copy; do "
            f'if [ -s "$stanza/$file" ]; then echo "$stanza {head}"; break; fi; done; done'
        )

    def parse(self, output: Output) -> Mapping[str, bytes]:
        """Read the answer."""
        found = (line.split() for line in output.stdout.splitlines())
        return {
            words[0]: bytes.fromhex(words[1])
            for words in found
            if len(words) == 2 and words[0].removeprefix(f"{self.cluster}-").isdigit()
        }


class ReadableBackups(Resource):
    """The backups that a repository holds already can be read with the key of this run."""

    def __init__(self, context: Context, path: str) -> None:
        self.id = f"backups:{path}"
        self._path, self._credentials = path, context.inventory.credentials_path
        backup = context.inventory.backup
        self._key = context.credentials.backup.get(BACKUP_KEY) if backup and backup.encrypt else None
        self._there = StanzasFact(path, context.inventory.cluster.name)
        self.facts = (self._there,)

    def want(self, facts: Facts) -> Want:
        """Return that there are no others."""
        return {"backups that cannot be read": "none"}

    def have(self, facts: Facts) -> Want:
        """Return which there are."""
        return {"backups that cannot be read": ", ".join(self._others(facts)) or "none"}

    def _others(self, facts: Facts) -> list[str]:
        return [name for name, head in facts.get(self._there).items() if not readable(head, self._key)]

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return where they are, and what a person can do."""
        return [*(self._said(name, facts.get(self._there)[name]) for name in self._others(facts)), self._hint]

    def _said(self, name: str, head: bytes) -> str:
        if not head.startswith(SALTED):
            how = "are not encrypted, and those of this cluster are to be"
        elif self._key is None:
            how = "are encrypted, and backup.encrypt is false"
        else:
            how = f"{OTHER_KEY} in {self._credentials}"
        return f"{self._path}/backup/{name}: the backups of a cluster that was built before {how}"

    @property
    def _hint(self) -> str:
        return (
            f"hint: give their {BACKUP_KEY}, name another path in backup.repositories, or remove "
            f"{self._path} yourself; kbpg removes no backups"
        )

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("the repository holds backups that cannot be read")


class NoBackupsElsewhere(Resource):
    """No proxy has backups that would be forgotten: the inventory names none for them, and the last one has none yet.

    So it is where a proxy was added behind the one that has them.
    """

    id = "backups elsewhere"

    def __init__(self, context: Context, path: str, keeper: str) -> None:
        self._path, self._keeper, self._cluster = path, keeper, context.inventory.cluster.name
        self._proxies = context.proxy_names
        self._there = StanzasFact(path, self._cluster)
        self.facts = (self._there,)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask every proxy."""
        return [(name, self._there) for name in context.proxy_names]

    def want(self, facts: Facts) -> Want:
        """Return that none has."""
        return {"backups elsewhere": "none"}

    def have(self, facts: Facts) -> Want:
        """Return which proxies have; a host that is away is no reason to stop."""
        return {"backups elsewhere": ", ".join(self._others(facts)) or "none"}

    def _others(self, facts: Facts) -> list[str]:
        if facts.known(self._there, self._keeper) != {}:
            return []
        return [name for name in self._proxies if facts.known(self._there, name)]

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return where they are, and what a person can do."""
        others = self._others(facts)
        return [
            f"{', '.join(others)}: {self._path} has backups of {self._cluster}; now {self._keeper} is to have them",
            f"hint: write `host: {others[0]}` beside `type: host` in backup.repositories, and they go on there; with "
            f"`host: {self._keeper}` they begin anew",
        ]

    def fix(self, site: Site, change: Change) -> None:
        """Never: this is a requirement."""
        raise Refused("another proxy has the backups")
