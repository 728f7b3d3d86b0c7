"""The inventory's keys for access rules: those of a role, the LDAP directory, and custom pg_hba.conf lines."""

from collections.abc import Iterable
from typing import Annotated, ClassVar, Literal

from pydantic import AfterValidator, Field, PrivateAttr

from kbpg.inventory.document import format_value
from kbpg.inventory.hba import parse_record
from kbpg.inventory.types import (
    STRING_SCHEMA,
    EmptyList,
    Endpoint,
    Identifier,
    IPv4Network,
    LocalPath,
    Section,
    SshPort,
    Text,
    matching,
)

ROLE_PLACEHOLDER = "{role}"


def _validate_user_dn(value: str) -> str:
    if value.count(ROLE_PLACEHOLDER) != 1 or '"' in value or len(value) > 500:
        raise ValueError(
            f"expected a name with {ROLE_PLACEHOLDER} once and no double quotes, such as "
            f"uid={ROLE_PLACEHOLDER},ou=people,dc=example,dc=com, got {format_value(value)}"
        )
    return value


def _validate_line(value: str) -> str:
    return str(parse_record(value))


UserDn = Annotated[Text, AfterValidator(_validate_user_dn), STRING_SCHEMA]
Server = Annotated[Endpoint, matching(r"[^:]+", "a host name or an IPv4 address"), STRING_SCHEMA]
HbaLine = Annotated[Text, AfterValidator(_validate_line), STRING_SCHEMA]


class RoleAccess(Section):
    """Where and how a role may log in, on every port. `access: ldap` is short for `access: {method: ldap}`."""

    word: ClassVar[str] = "method"

    method: Literal["scram", "cert", "ldap"] = Field(
        "scram",
        description="scram: the role's password; cert: a certificate from kbpg access issue, only through PgBouncer; "
        "ldap: the password in access.ldap's directory, not through PgBouncer",
    )
    databases: Annotated[tuple[Identifier, ...], Field(strict=False)] | None = Field(
        None, description="databases to which the role may connect (null: all)"
    )
    networks: Annotated[tuple[IPv4Network, ...], Field(strict=False)] | None = Field(
        None,
        description="networks and addresses from which the role may connect; ports.primary and ports.replicas then "
        "reject it, because they hide the client's address (null: all)",
    )

    @property
    def is_restricted(self) -> bool:
        return self.method != "scram" or self.databases is not None or self.networks is not None

    @property
    def allows_unpooled(self) -> bool:
        """Whether PostgreSQL can enforce the rule for a client of HAProxy."""
        return self.networks is None and self.method != "cert"


class Ldap(Section):
    """The directory that checks the passwords of LDAP roles, with a simple bind over verified TLS."""

    servers: Annotated[tuple[Server, ...], Field(strict=False, min_length=1)] = Field(
        description="names or addresses of the servers, as in their certificates; the first that accepts a "
        "connection is used"
    )
    user_dn: UserDn = Field(
        description='the name to bind as, such as "uid={role},ou=people,dc=example,dc=com" or "{role}@example.com"'
    )
    ca_file: LocalPath = Field(description="PEM file with the CA certificates that verify the servers")
    starttls: bool = Field(False, description="whether to use StartTLS instead of LDAPS")
    port: SshPort | None = Field(None, description="port of the servers (null: 636, or 389 with starttls)")

    @property
    def hba_options(self) -> str:
        prefix, _, suffix = self.user_dn.partition(ROLE_PLACEHOLDER)
        tls, port = ("ldaptls=1", 389) if self.starttls else ("ldapscheme=ldaps", 636)
        return (
            f'ldapserver="{" ".join(self.servers)}" ldapport={self.port or port} {tls} '
            f'ldapprefix="{prefix}" ldapsuffix="{suffix}"'
        )


class AccessSettings(Section):
    """What the access rules need besides each role's own `access`."""

    ldap: Ldap | None = Field(
        None, description="the LDAP directory; adding or removing it restarts the nodes"
    )
    pg_hba: Annotated[tuple[HbaLine, ...], Field(strict=False), EmptyList] = Field(
        (),
        description="custom lines for pg_hba.conf, for roles without an access rule; clients of a proxy have that "
        "proxy's address",
    )
    _locked_roles: tuple[str, ...] = PrivateAttr(())

    @property
    def locked_roles(self) -> tuple[str, ...]:
        """The roles that had an access rule when they left the inventory. They come from the hosts, not the file."""
        return self._locked_roles

    def with_locked_roles(self, names: Iterable[str]) -> AccessSettings:
        copy = self.model_copy()
        copy._locked_roles = tuple(sorted(names))
        return copy
