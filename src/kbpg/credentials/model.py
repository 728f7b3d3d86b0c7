"""What the credentials are, and where new passwords come from."""

from __future__ import annotations

import re
import secrets
import string
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import TYPE_CHECKING

from kbpg.secret import Secret

if TYPE_CHECKING:
    from kbpg.inventory.model import Inventory

USERS: Mapping[str, str] = MappingProxyType(
    {"POSTGRES_SUPERUSER": "superuser", "POSTGRES_APP_USER": "app_user"}
)
"""Names in the file of what is no secret, and the fields of `Credentials` they become."""
PASSWORDS: Mapping[str, str] = MappingProxyType(
    {
        "POSTGRES_SUPERPASS": "superuser_password",
        "POSTGRES_APP_PASS": "app_password",
        "POSTGRES_REPLICATION_PASS": "replication_password",
        "POSTGRES_REWIND_PASS": "rewind_password",
        "PGBOUNCER_AUTH_PASS": "pgbouncer_password",
        "RAFT_PASS": "raft_password",
        "PATRONI_REST_PASS": "rest_password",
    }
)
"""Names in the file of the passwords, and the fields of `Credentials` they become."""
REQUIRED = ("POSTGRES_SUPERUSER", "POSTGRES_SUPERPASS", "POSTGRES_APP_USER", "POSTGRES_APP_PASS")
"""A file has all of these; the others are added where they are missing."""
NAMES = (*REQUIRED, *(name for name in PASSWORDS if name not in REQUIRED))
"""All names, in the order they are written."""

ROLE = re.compile(r"POSTGRES_ROLE_[A-Z_][A-Z0-9_]*_PASS")
"""The names of the passwords of the inventory's own roles; those of roles that left it stay in the file."""

BACKUP_KEY = "BACKUP_KEY"
"""The name of the key that encrypts the repositories of backups."""
STORE_SECRETS: Mapping[str, tuple[str, ...]] = MappingProxyType(
    {"s3": ("BACKUP_S3_KEY", "BACKUP_S3_SECRET"), "azure": ("BACKUP_AZURE_KEY",)}
)
"""By the type of a repository, the names of what the owner of the store gives: nobody can make it up."""
BACKUP = (BACKUP_KEY, *(name for names in STORE_SECRETS.values() for name in names))
"""All names that are about backups. A file has those that its inventory wants; others are not looked at."""

ALPHABET = string.ascii_letters + string.digits
"""What generated passwords are made of: needs no quoting in a shell, URL, YAML, ini or SQL text."""
LENGTH = 32
"""Characters of a generated password: 32 of 62 kinds are 190 bits."""


@dataclass(frozen=True)
class Wanted:
    """What an inventory wants in the file besides `NAMES`: its own roles' passwords, and names of `BACKUP`."""

    roles: tuple[str, ...] = ()
    backup: tuple[str, ...] = ()

    @classmethod
    def of(cls, inventory: Inventory) -> Wanted:
        """Return what this inventory wants."""
        backup = inventory.backup
        if backup is None:
            return cls(inventory.login_roles)
        types = {repository.type for repository in backup.repositories}
        stores = [name for kind, names in STORE_SECRETS.items() if kind in types for name in names]
        return cls(inventory.login_roles, (*((BACKUP_KEY,) if backup.encrypt else ()), *stores))

    @property
    def names(self) -> tuple[str, ...]:
        """The names in the file, in the order they are written."""
        return (*map(role_password_name, self.roles), *self.backup)

    @property
    def given(self) -> tuple[str, ...]:
        """The names whose values only the user has."""
        return tuple(name for name in self.backup if name != BACKUP_KEY)


NO_MORE = Wanted()


@dataclass(frozen=True)
class Credentials:
    """Every user and password that kbpg sets.

    `roles` are the passwords of the inventory's own roles, `backup` the secrets of backups by their names in the
    file. `generated` are the names of the file whose passwords
    were made up just now: nobody has written them down yet.
    """

    superuser: str
    app_user: str
    superuser_password: Secret
    app_password: Secret
    replication_password: Secret
    rewind_password: Secret
    pgbouncer_password: Secret
    raft_password: Secret
    rest_password: Secret
    roles: Mapping[str, Secret] = field(default_factory=dict, hash=False)
    backup: Mapping[str, Secret] = field(default_factory=dict, hash=False)
    generated: frozenset[str] = field(default=frozenset(), compare=False)

    def values(self) -> dict[str, Secret]:
        """Return the value of every name of the file, in the order they are written."""
        fields = {**USERS, **PASSWORDS}
        found = {name: getattr(self, fields[name]) for name in NAMES}
        shown = {name: value if isinstance(value, Secret) else Secret(value) for name, value in found.items()}
        own = {role_password_name(role): value for role, value in self.roles.items()}
        return {**shown, **own, **self.backup}


def role_password_name(role: str) -> str:
    """Return the name in the file of a role's password. Roles' names are lower case, so no two get the same."""
    return f"POSTGRES_ROLE_{role.upper()}_PASS"


def generate_password() -> Secret:
    """Return a new random password of `LENGTH` characters from `ALPHABET`."""
    return Secret("".join(secrets.choice(ALPHABET) for _ in range(LENGTH)))


def generate(
    superuser: str,
    app_user: str,
    wanted: Wanted = NO_MORE,
    given: Mapping[str, Secret] = MappingProxyType({}),
) -> Credentials:
    """Return new credentials for these users and what the inventory wants, every password its own.

    `given` are secrets of backups that the user has, by their names in the file: all of `wanted.given`, or more.
    """
    passwords = {field_: generate_password() for field_ in PASSWORDS.values()}
    own = {role: generate_password() for role in wanted.roles}
    backup = backup_secrets(wanted, given)
    names = frozenset((*PASSWORDS, *wanted.names)) - given.keys() - {*wanted.given}
    return Credentials(superuser, app_user, **passwords, roles=own, backup=backup, generated=names)


def backup_secrets(wanted: Wanted, given: Mapping[str, Secret]) -> dict[str, Secret]:
    """Return the secrets of backups: those that are given, and a new key where it is missing."""
    return {
        name: generate_password() if name == BACKUP_KEY and name not in given else given[name]
        for name in wanted.backup
    }


def all_secrets(credentials: Credentials) -> tuple[Secret, ...]:
    """Return every password, for whoever removes secrets from what is shown."""
    passwords = (getattr(credentials, field_) for field_ in PASSWORDS.values())
    return (*passwords, *credentials.roles.values(), *credentials.backup.values())
