"""The cluster's credentials, their variable names in the credentials file, and password generation."""

import re
import secrets
import string
from collections.abc import Mapping
from dataclasses import dataclass, field

from kbpg.common.secret import Secret
lazy from kbpg.inventory.model import Inventory

USERS: Mapping[str, str] = frozendict({"POSTGRES_SUPERUSER": "superuser", "POSTGRES_APP_USER": "app_user"})
"""Maps the file's variables for user names, which are not secret, to fields of `Credentials`."""
PASSWORDS: Mapping[str, str] = frozendict(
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
"""Maps the file's variables for passwords to fields of `Credentials`."""
REQUIRED = ("POSTGRES_SUPERUSER", "POSTGRES_SUPERPASS", "POSTGRES_APP_USER", "POSTGRES_APP_PASS")
"""The variables that a file must have; kbpg adds the others if they are missing."""
NAMES = (*REQUIRED, *(name for name in PASSWORDS if name not in REQUIRED))
"""The variables that every cluster has, in the order they are written."""

ROLE_PASSWORD_PATTERN = re.compile(r"POSTGRES_ROLE_[A-Z_][A-Z0-9_]*_PASS")
"""Matches the password variables of additional roles. They stay in the file when a role leaves the inventory."""

BACKUP_KEY = "BACKUP_KEY"
"""The variable for the key that encrypts the backup repositories."""
STORE_SECRETS: Mapping[str, tuple[str, ...]] = frozendict(
    {"s3": ("BACKUP_S3_KEY", "BACKUP_S3_SECRET"), "azure": ("BACKUP_AZURE_KEY",)}
)
"""The variables for storage credentials, by repository type. The user must supply them."""
ETCD_PASSWORD = "ETCD_PASS"  # noqa: S105 (a name)
"""The variable for the password of `external_etcd.user`. The user must supply it."""
EXTERNAL_SECRET_NAMES = (
    BACKUP_KEY,
    *(name for names in STORE_SECRETS.values() for name in names),
    ETCD_PASSWORD,
)
"""The variables for repositories and an external etcd. Those that the inventory does not need are ignored."""

NODE_SECRETS = frozenset({"POSTGRES_SUPERPASS", "PATRONI_REST_PASS", "RAFT_PASS", ETCD_PASSWORD})
"""The variables with which kbpg logs in to PostgreSQL, Patroni and the consensus store."""
SERVICE_SECRETS = NODE_SECRETS | {"PGBOUNCER_AUTH_PASS"}
"""The same, and PgBouncer's console."""

ALPHABET = string.ascii_letters + string.digits
"""The characters of generated passwords, which need no quoting in a shell, URL, YAML, ini or SQL text."""
LENGTH = 32
"""The length of a generated password: 32 characters out of 62 give 190 bits."""


@dataclass(frozen=True)
class ExtraSecrets:
    """The secrets that an inventory needs in addition to `NAMES`: role passwords and external secrets.

    `used` has the only variables that the command needs, if it does not need all. The others may be missing.
    """

    roles: tuple[str, ...] = ()
    external: tuple[str, ...] = ()
    used: frozenset[str] | None = None

    @classmethod
    def from_inventory(cls, inventory: Inventory) -> ExtraSecrets:
        backup = inventory.backup
        etcd = (ETCD_PASSWORD,) if inventory.external_etcd and inventory.external_etcd.user else ()
        if backup is None:
            return cls(inventory.login_roles, etcd)
        types = {repository.type for repository in backup.repositories}
        stores = [name for kind, names in STORE_SECRETS.items() if kind in types for name in names]
        return cls(inventory.login_roles, (*((BACKUP_KEY,) if backup.encrypt else ()), *stores, *etcd))

    @property
    def names(self) -> tuple[str, ...]:
        """The variable names, in the order they are written."""
        return (*map(role_password_name, self.roles), *self.external)

    @property
    def user_supplied_names(self) -> tuple[str, ...]:
        """The needed variables whose values kbpg cannot generate."""
        return tuple(name for name in self.external if name != BACKUP_KEY and self.is_needed(name))

    def is_needed(self, name: str) -> bool:
        return self.used is None or name in self.used or name in USERS


NO_EXTRA_SECRETS = ExtraSecrets()


@dataclass(frozen=True)
class Credentials:
    """Every user and password that kbpg sets.

    `roles` has the passwords of the additional roles, `external` those of `EXTERNAL_SECRET_NAMES`. `generated` lists
    the variables whose values were just generated and have not been saved yet. `previous` are the credentials that
    these replace, as long as a service may still know only those.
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
    external: Mapping[str, Secret] = field(default_factory=dict, hash=False)
    generated: frozenset[str] = field(default=frozenset(), compare=False)
    previous: Credentials | None = field(default=None, compare=False)

    def values(self) -> dict[str, Secret]:
        """Return the value of every variable, in the order they are written."""
        fields = {**USERS, **PASSWORDS}
        found = {name: getattr(self, fields[name]) for name in NAMES}
        shown = {name: value if isinstance(value, Secret) else Secret(value) for name, value in found.items()}
        own = {role_password_name(role): value for role, value in self.roles.items()}
        return {**shown, **own, **self.external}


def role_password_name(role: str) -> str:
    """Return the variable name for a role's password. Role names are lower case, so these cannot collide."""
    return f"POSTGRES_ROLE_{role.upper()}_PASS"


def generate_password() -> Secret:
    return Secret("".join(secrets.choice(ALPHABET) for _ in range(LENGTH)))


def generate(
    superuser: str,
    app_user: str,
    extra_secrets: ExtraSecrets = NO_EXTRA_SECRETS,
    given: Mapping[str, Secret] = frozendict(),
) -> Credentials:
    """Return credentials for these users, with a random value for each secret that is not `given`.

    `given` is indexed by variable name.
    """
    passwords = {field_: given.get(name) or generate_password() for name, field_ in PASSWORDS.items()}
    own = {role: given.get(role_password_name(role)) or generate_password() for role in extra_secrets.roles}
    external = {name: given.get(name) or generate_password() for name in extra_secrets.external}
    names = frozenset((*PASSWORDS, *extra_secrets.names)) - given.keys()
    return Credentials(
        superuser, app_user, **passwords, roles=own, external=external, generated=names, previous=None
    )


def all_secrets(credentials: Credentials) -> tuple[Secret, ...]:
    """Return every password and external secret, so that they can be masked in output."""
    passwords = (getattr(credentials, field_) for field_ in PASSWORDS.values())
    return (*passwords, *credentials.roles.values(), *credentials.external.values())
